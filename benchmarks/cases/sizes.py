"""A directory of files of one size goes cold to four nodes at once, on loopback and tmpfs.

Neither a link nor a disk is the limit, so this shows what the program costs per byte and per file.
The baseline is ``tar c | tee | tar x`` to four copies. "Python" is a daemon's user time less one
pass of BLAKE3 over the data: roughly what the GIL serialises, however many cores a node has.
It leaves out the daemon's workers, which the CPU time includes.

Each size has a new cluster, with the default settings but for the limits of the cache's space.
"""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3

from benchmarks.tools.datasets import make_files
from benchmarks.tools.local_cluster import (
    LocalCluster,
    Node,
    children_cpu_s,
    process_user_s,
    run_timed,
)
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread, in_turns

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
TMPFS = Path("/dev/shm")
NODES = 4
RUNS = 1  # all sizes take minutes even so
# A chunk has at least 256 KiB, a file in a pack at most 1 MiB, and a chunk at most 16 MiB.
SIZES_BYTES = (
    *(kib * KIB for kib in (4, 16, 110, 250, 260, 1024, 1028, 1536)),
    *(mib * MIB for mib in (8, 15, 17, 64, 512, 1024)),
)
QUICK_SIZES_BYTES = (16 * KIB, 1536 * KIB)
DIRECTORY_BYTES = 256 * MIB  # unless one file is larger, or it would take more than FILES_MAX
FILES_MAX = 10_000
QUICK_DIRECTORY_BYTES = 3 * MIB
HASHED_BYTES = 4 * MIB

TAR_RATIO_MAX = 1.5
MEMORY_MAX_MIB = 300
# From each size on, in seconds per GB.
PYTHON_MAX = {16 * KIB: 2.0, 110 * KIB: 0.6, 8 * MIB: 0.3}

TIME, PYTHON = "last node", "Python"
# $0 is the source. Each further argument is a target, with a FIFO beside it. Without -i, tar
# exits before the padding of the archive, and the writer gets SIGPIPE.
_TAR = """set -e -o pipefail
for each; do tar -C "$each" -ixf "$each.fifo" & readers+=($!); done
fifos=("${@/%/.fifo}")
tar -C "$0" -c . | tee "${fifos[@]:1}" >"${fifos[0]}"
for each in "${readers[@]}"; do wait "$each"; done"""


@dataclass(frozen=True, slots=True)
class _Sample:
    """``cpu_s``: of all processes. ``user_s``: of one daemon, the mean."""

    elapsed_s: float
    cpu_s: float
    user_s: float = 0.0
    read_bytes: int = 0
    peak_bytes: int = 0


def measure(options: Options) -> list[Figure]:
    figures = []
    for size_bytes in options.file_sizes_bytes or (
        QUICK_SIZES_BYTES if options.quick else SIZES_BYTES
    ):
        wanted_bytes = QUICK_DIRECTORY_BYTES if options.quick else DIRECTORY_BYTES
        count = options.files or max(1, min(FILES_MAX, wanted_bytes // size_bytes))
        needed_bytes = (NODES + 2) * count * size_bytes
        if not TMPFS.is_dir() or shutil.disk_usage(TMPFS).free < needed_bytes:
            raise Skipped(f"needs {needed_bytes // MIB} MiB in {TMPFS}")
        print(f"  {_label(count, size_bytes)}", file=sys.stderr, flush=True)
        figures += _measure_size(count, size_bytes, options.choose_runs(RUNS), options.command)
    return figures


def _measure_size(count: int, size_bytes: int, runs: int, command: Path) -> list[Figure]:
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-", dir=TMPFS) as name,
        LocalCluster(directory := Path(name), nodes=NODES, command=command) as cluster,
    ):
        source = directory / "source"
        make_files(source, count, size_bytes)

        def get() -> _Sample:
            nonlocal source
            # No node knows the files under their new path.
            source = source.rename(tempfile.mkdtemp(prefix="source-", dir=directory))
            return _get(cluster.nodes, source)

        ours, theirs = in_turns(get, lambda: _tar(source), runs)
    return _figures(count, size_bytes, ours, theirs)


def _get(nodes: Sequence[Node], source: Path) -> _Sample:
    def counters() -> tuple[float, float, int]:
        return (
            children_cpu_s() + sum(family_cpu_s(node.pid) for node in nodes),
            statistics.mean(process_user_s(node.pid) for node in nodes),
            sum(node.read_bytes() for node in nodes),
        )

    for node in nodes:
        node.reset_peak_rss()
    before, began_s = counters(), time.perf_counter()
    with ThreadPoolExecutor(len(nodes)) as pool:
        copies = [copy for copy, _ in pool.map(lambda node: node.get(source), nodes)]
    elapsed_s, after = time.perf_counter() - began_s, counters()
    peak_bytes = max(node.peak_rss_bytes() for node in nodes)
    for node, copy in zip(nodes, copies, strict=True):
        subprocess.run(["diff", "-rq", "--no-dereference", source, copy], check=True, stdout=2)
        node.remove(source)
    cpu_s, user_s = after[0] - before[0], after[1] - before[1]
    return _Sample(elapsed_s, cpu_s, user_s, after[2] - before[2], peak_bytes)


def _tar(source: Path) -> _Sample:
    with tempfile.TemporaryDirectory(dir=source.parent) as name:
        targets = [Path(name, str(number)) for number in range(NODES)]
        for target in targets:
            target.mkdir()
            os.mkfifo(f"{target}.fifo")
        before_s = children_cpu_s()
        _, elapsed_s = run_timed(["bash", "-c", _TAR, source, *targets])
        return _Sample(elapsed_s, children_cpu_s() - before_s)


def _hashing_s_per_gb() -> float:
    """The best of several passes, so that a disturbed one does not flatter "Python"."""
    data, passes_s = os.urandom(HASHED_BYTES), []
    for _ in range(20):
        began_s = time.thread_time()
        blake3(data).digest()
        passes_s.append(time.thread_time() - began_s)
    return min(passes_s) / HASHED_BYTES * 1e9


def _label(count: int, size_bytes: int) -> str:
    unit, name = (MIB, "MiB") if size_bytes % (MIB // 2) == 0 else (KIB, "KiB")
    return f"{count} x {size_bytes / unit:g} {name}"


def _figures(
    count: int, size_bytes: int, ours: Sequence[_Sample], theirs: Sequence[_Sample]
) -> list[Figure]:
    def bounded(what: str, values: list[float], unit: str, most: float | None) -> Figure:
        spread = Spread.of(values)
        target, met = ("", None) if most is None else (f"<= {most}", spread.median <= most)
        return Figure(f"{label}: {what}", spread, unit, target=target, met=met)

    label, total_bytes = _label(count, size_bytes), count * size_bytes
    elapsed, tar = (Spread.of([each.elapsed_s for each in side]) for side in (ours, theirs))
    cpu, tar_cpu = (Spread.of([each.cpu_s for each in side]) for side in (ours, theirs))
    met, hashing = elapsed.median <= TAR_RATIO_MAX * tar.median, _hashing_s_per_gb()
    python = [each.user_s / total_bytes * 1e9 - hashing for each in ours]
    python_max = min((most for at, most in PYTHON_MAX.items() if at <= size_bytes), default=None)
    return [
        Figure(f"{label}: {TIME}", elapsed, "s", "tar", tar, f"ratio <= {TAR_RATIO_MAX}", met),
        Figure(f"{label}: CPU of daemons and clients", cpu, "s", "tar", tar_cpu),
        bounded(PYTHON, python, "s/GB", python_max),
        bounded("peak memory", [each.peak_bytes / MIB for each in ours], "MiB", MEMORY_MAX_MIB),
        bounded("source read", [each.read_bytes / total_bytes for each in ours], "copies", 1.0),
    ]
