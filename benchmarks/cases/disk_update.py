"""What an update costs a hard disk after 1 % of a directory's small files were rewritten.

One node has the copy of 5,000 files of 110 kB on a modelled disk (``testbed/slow_disk.py``). The
baseline is ``rsync -a`` onto a plain copy on the same disk. The source is in memory. The update
begins with the copy's metadata in memory, but none of its content. Each time runs until the data
is on the disk.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.tools.datasets import IMAGE_BYTES, SETTLE_S, Dataset
from benchmarks.tools.local_cluster import LocalCluster, Node
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from swarmcache.directories.daemon.pack_memory import RECENT_S
from testbed.slow_disk import HARD_DISK, SlowDisk, slow_disk

TMPFS = Path("/dev/shm")
RUNS = 1
REWRITE_EVERY = 100
QUICK_FILES = 300
DISK_FILES = 5000
DISK_RATIO_MAX = 1.5


class DiskCost(NamedTuple):
    """What one action on the modelled disk has cost."""

    elapsed_s: float
    busy_s: float


def measure(options: Options) -> list[Figure]:
    """The times of the update. What the modelled disk has done goes to stderr."""
    if not shutil.which("rsync"):
        raise Skipped("not installed: rsync")

    files = options.files or (QUICK_FILES if options.quick else DISK_FILES)
    runs = [_run_on_hard_disk(files, options.command) for _ in range(options.choose_runs(RUNS))]
    first, update, rsync = zip(*runs, strict=True)
    (first_elapsed, first_busy), (elapsed, busy) = _spreads(first), _spreads(update)
    rsync_elapsed, _ = _spreads(rsync)

    name = "update on a hard disk"
    beside_first = Figure(f"{name}: time", elapsed, "s", "the first copy", first_elapsed)
    return [
        beside_first.with_ratio_max(DISK_RATIO_MAX),
        Figure(f"{name}: the disk's busy time", busy, "s", "the first copy", first_busy),
        Figure(f"{name}: time", elapsed, "s", "rsync", rsync_elapsed),
    ]


def _spreads(runs: Sequence[Sequence[float]]) -> list[Spread]:
    """The spread of each figure of some runs."""
    return [Spread.of(values) for values in zip(*runs, strict=True)]


def _run_on_hard_disk(files: int, command: Path) -> tuple[DiskCost, DiskCost, DiskCost]:
    """The costs of the first copy, of its update, and of the update by ``rsync``."""
    with (
        slow_disk(Path(tempfile.gettempdir()), "ext4", HARD_DISK) as disk,
        _node_and_dataset(files, command, disk.path / "cache") as (node, dataset),
    ):
        plain = disk.path / "plain"
        first = _cold(disk, "first copy", lambda: node.get(dataset.path, "--strict"))
        _rsync(dataset, plain)

        _change(dataset)
        update = _cold(disk, "update", lambda: node.get(dataset.path, "--strict"))
        rsync = _cold(disk, "rsync", lambda: _rsync(dataset, plain))

        dataset.check_copy(node.get(dataset.path, "--strict")[0])
        dataset.check_copy(plain)
    return first, update, rsync


@contextmanager
def _node_and_dataset(files: int, command: Path, cache_dir: Path) -> Iterator[tuple[Node, Dataset]]:
    """A node with an empty cache, and a dataset on its file server."""
    with tempfile.TemporaryDirectory("", "swarmcache-", TMPFS) as memory:
        dataset = Dataset.of_classes(Path(memory, "dataset"), files, IMAGE_BYTES)
        cluster = LocalCluster(Path(memory), command=command, file_server=dataset.path)
        cluster.cache_dirs[1] = cache_dir

        with cluster:
            time.sleep(SETTLE_S)
            yield cluster.nodes[0], dataset


def _change(dataset: Dataset) -> None:
    """Rewrite files, and wait until the daemon has dropped the first copy's packs from memory."""
    dataset.rewrite(REWRITE_EVERY)
    time.sleep(max(SETTLE_S, RECENT_S + 1))


def _rsync(dataset: Dataset, copy: Path) -> None:
    subprocess.run(["rsync", "-a", f"{dataset.path}/", copy], check=True)


def _cold(disk: SlowDisk, what: str, action: Callable[[], object]) -> DiskCost:
    """The cost of an action that begins with no data in memory, until its writes are done."""
    disk.drop_pages()
    with disk.modelled() as work:
        began_s = time.monotonic()
        action()
        subprocess.run(["sync", "--file-system", disk.path], check=True)
        elapsed_s = time.monotonic() - began_s

    print(f"  {what}: {work}", file=sys.stderr)
    return DiskCost(elapsed_s, work.busy_s)
