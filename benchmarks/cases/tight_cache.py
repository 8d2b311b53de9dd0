"""What it costs the daemon if a directory of clips only just fits its cache.

One node gets 450 files of 2 MiB, which take 90 % of its empty cache. The figure is the CPU time of
the daemon and its file workers, beside that in a cache ten times as large. The source and the cache
are in memory.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from benchmarks.tools.datasets import MIB, SETTLE_S, Dataset
from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Spread, in_turns
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES

TMPFS = Path("/dev/shm")
RUNS = 3
FILES = 450
QUICK_FILES = 20
FILE_BYTES = 2 * MIB
TIGHT_SHARE = 0.9
LARGE_SHARE = 0.09
RATIO_MAX = 1.3


def measure(options: Options) -> list[Figure]:
    """The daemon's CPU time in a tight cache, beside that in a large one."""
    files = options.files or (QUICK_FILES if options.quick else FILES)
    with tempfile.TemporaryDirectory("", "swarmcache-", TMPFS) as memory:
        dataset = Dataset.of_classes(Path(memory, "clips"), files, FILE_BYTES)
        time.sleep(SETTLE_S)
        tight, large = in_turns(
            lambda: _cpu_s(dataset, TIGHT_SHARE, options.command),
            lambda: _cpu_s(dataset, LARGE_SHARE, options.command),
            options.choose_runs(RUNS),
        )

    what = f"{files} clips in {TIGHT_SHARE:.0%} of the cache: the daemon's CPU time"
    figure = Figure(what, Spread.of(tight), "s", "a large cache", Spread.of(large))
    return [figure.with_ratio_max(RATIO_MAX)]


def _cpu_s(dataset: Dataset, share: float, command: Path) -> float:
    """The CPU time of a new daemon for a dataset that takes this share of its cache."""
    limit_bytes = int(dataset.size_bytes / share) + UNCOUNTED_MAX_BYTES
    with tempfile.TemporaryDirectory("", "swarmcache-", TMPFS) as memory:
        cluster = LocalCluster(Path(memory), command=command, file_server=dataset.path)
        cluster.max_usage = f"{limit_bytes}B"
        with cluster:
            (node,) = cluster.nodes
            before_s = family_cpu_s(node.pid)
            copy, _ = node.get(dataset.path, "--strict")
            cpu_s = family_cpu_s(node.pid) - before_s
            dataset.check_copy(copy)
    return cpu_s
