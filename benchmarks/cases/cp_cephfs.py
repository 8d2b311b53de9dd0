"""``swarmcache cp -r`` of small results to real CephFS, beside ``cp -r`` and ``sync``.

The servers keep their data in memory and the links have no delay, so CPU time is the limit. A
second node compares each copy with the results.
"""

from __future__ import annotations

import tempfile
import time
import uuid
from functools import partial
from pathlib import Path

from benchmarks.tools.box_cluster import TRANSFER_MAX_S, start_swarmcache
from benchmarks.tools.datasets import Dataset
from benchmarks.tools.report import Figure, Options, Skipped, Spread, in_turns
from testbed.box import Box, Cluster, missing
from testbed.file_systems import MOUNT_POINT, start_cephfs

FILES, QUICK_FILES = 600, 10
FILE_BYTES = 8000
RUNS = 3
# Each copies the directory "$1" to the new directory "$2". "$0" is the swarmcache command.
_BY_SWARMCACHE = '"$0" cp -r "$1" "$2"'
_BY_HAND = 'cp -r "$1" "$2" && find "$2" -exec sync {} +'


def measure(options: Options) -> list[Figure]:
    """The time until the files are durable on the file server."""
    if lacks := missing():
        raise Skipped(f"no test cluster: {'; '.join(lacks)}")

    files = options.files or (QUICK_FILES if options.quick else FILES)
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory,
        Box(hosts=2, rate_mbit=None, directory=Path(directory)) as box,
    ):
        start_cephfs(box)
        start_swarmcache(box, options.command)
        results = Dataset.of_classes(box.directory / "results", files, FILE_BYTES).path

        ours, theirs = in_turns(
            partial(_copy_s, box, _BY_SWARMCACHE, options.command, results),
            partial(_copy_s, box, _BY_HAND, options.command, results),
            options.choose_runs(RUNS),
        )

    what = f"cp -r of {files} files to CephFS"
    return [Figure(what, Spread.of(ours), "s", "cp -r and sync", Spread.of(theirs))]


def _copy_s(box: Box, script: str, command: Path, results: Path) -> float:
    """The time of one copy. Raises ChildProcessError, also if the copy differs."""
    writer, reader = box.nodes
    target = Path(MOUNT_POINT, uuid.uuid4().hex)
    env = {"SWARMCACHE_SOCKET": str(Cluster.SOCKET)}

    began_s = time.monotonic()
    writer.run(["sh", "-c", script, command, results, target], env=env, timeout_s=TRANSFER_MAX_S)
    copy_s = time.monotonic() - began_s

    reader.run(["diff", "-r", results, target], timeout_s=TRANSFER_MAX_S)
    return copy_s
