"""The work per file of ``swarmcache get DIR``.

The source is on the local disk, because a file server's latency would hide that work. CPU time is
counted until the answer, so neither the daemon's nor that of ``tar`` includes a sync. The user is
the daemon's, who could have edited the copy, so a hit with ``--max-stale`` examines every file.

Nothing is removed before the end, because ext4 creates files slowly while it has recently freed
inodes.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.tools.datasets import make_files
from benchmarks.tools.local_cluster import (
    LocalCluster,
    Node,
    children_cpu_s,
    run_timed,
)
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Spread, in_turns

FILES = 5000
QUICK_FILES = 32
FILE_BYTES = 16 << 10
LARGE_FACTOR = 20  # the large directory has so many times the files
LARGE_FILE_BYTES = 64
RUNS = 5
TAR_RATIO_MAX = 2
ADDED_RATIO_MAX = 1.25


def measure(options: Options) -> list[Figure]:
    count, runs = file_count(options), options.choose_runs(RUNS)
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-") as name,
        LocalCluster(directory := Path(name), nodes=2) as cluster,
    ):
        return [
            _from_a_peer(directory, cluster.nodes, count, runs),
            *_large(directory / "large", cluster.nodes[0], count * LARGE_FACTOR, runs),
        ]


def file_count(options: Options) -> int:
    return options.files or (QUICK_FILES if options.quick else FILES)


def _from_a_peer(directory: Path, nodes: Sequence[Node], count: int, runs: int) -> Figure:
    holder, receiver = nodes
    sources = [directory / f"run{run}" for run in range(runs)]
    for source in sources:
        make_files(source, count, FILE_BYTES)
        subprocess.run(["tar", "-C", source, "-cf", f"{source}.tar", "."], check=True)
        holder.get(source)
    archives = [f"{source}.tar" for source in sources]

    def get() -> float:
        os.sync()
        before_s = family_cpu_s(receiver.pid)
        receiver.get(sources.pop())
        return family_cpu_s(receiver.pid) - before_s

    def unpack() -> float:
        os.sync()
        before_s = children_cpu_s()
        run_timed(["tar", "-C", tempfile.mkdtemp(dir=directory), "-xf", archives.pop()])
        return children_cpu_s() - before_s

    ours, theirs = map(Spread.of, in_turns(get, unpack, runs))
    _require_only_peers(receiver)
    what = f"{count} files from a peer: CPU of the daemon"
    return _limited(what, ours, "tar -x", theirs, TAR_RATIO_MAX)


def _require_only_peers(node: Node) -> None:
    if node.read_bytes():
        raise ChildProcessError("the second node has read the source")


def _large(source: Path, node: Node, count: int, runs: int) -> list[Figure]:
    beside = make_files(source, count, LARGE_FILE_BYTES)
    copy, _ = node.get(source)
    hits, additions, stale_hits, finds = [], [], [], []
    for run in range(runs):
        os.sync()
        hits.append(node.get(source)[1])
        stale_hits.append(node.get(source, "--max-stale", "1h")[1])
        finds.append(run_timed(["find", copy, "-size", "+1G"])[1])
        Path(f"{beside}-{run}").write_bytes(os.urandom(LARGE_FILE_BYTES))
        additions.append(node.get(source)[1])
    added, stale = f"1 file added to {count}", f"{count} files cached, --max-stale, own daemon"
    return [
        _limited(added, Spread.of(additions), "an exact hit", Spread.of(hits), ADDED_RATIO_MAX),
        Figure(stale, Spread.of(stale_hits), "s", "find with a stat of each", Spread.of(finds)),
    ]


def _limited(what: str, ours: Spread, baseline: str, theirs: Spread, ratio_max: float) -> Figure:
    met = ours.median <= ratio_max * theirs.median
    return Figure(what, ours, "s", baseline, theirs, f"ratio <= {ratio_max}", met)
