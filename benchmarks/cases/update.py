"""What an update costs after 1 % of a directory's small files were rewritten, evenly spread.

One node has the copy. The baseline is ``rsync -a`` onto a plain copy on the same disk. The source
is in memory, so the file server's bytes are counted but cost no time.

- ``update_in_memory``: 60,000 files of 20 kB, with the cache in memory. CPU time is that of the
  daemon and its file workers, and memory is the daemon's own.
- ``update_on_hard_disk``: 5,000 files of 110 kB on a modelled disk (``testbed/slow_disk.py``). The
  update begins with the copy's metadata in memory, but none of its content. Each time runs until
  the data is on the disk.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.tools.datasets import IMAGE_BYTES, MIB, SETTLE_S, Dataset
from benchmarks.tools.local_cluster import LocalCluster, Node, run_timed
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from swarmcache.daemon.pack_memory import RECENT_S
from testbed.slow_disk import HARD_DISK, SlowDisk, slow_disk

TMPFS = Path("/dev/shm")
RUNS = 1
REWRITE_EVERY = 100
QUICK_FILES = 300
MEMORY_FILES = 60_000
MEMORY_FILE_BYTES = 20_000
DISK_FILES = 5000
SENT_MAX_PERCENT = 1.1
DISK_RATIO_MAX = 1.5


class MemoryRun(NamedTuple):
    """The figures of one run in memory. ``first_*``: those of the first copy."""

    sent_percent: float
    rsync_sent_percent: float
    elapsed_s: float
    rsync_s: float
    cpu_s: float
    first_cpu_s: float
    peak_mib: float
    first_peak_mib: float


class GetCost(NamedTuple):
    """What one ``get`` has cost."""

    sent_bytes: int
    elapsed_s: float
    cpu_s: float
    peak_mib: float


class DiskCost(NamedTuple):
    """What one action on the modelled disk has cost."""

    elapsed_s: float
    busy_s: float


def measure(options: Options) -> list[Figure]:
    """The figures of each case. What the modelled disk has done goes to stderr."""
    if not shutil.which("rsync"):
        raise Skipped("not installed: rsync")
    return [figure for name in options.choose_cases(CASES) for figure in CASES[name](options)]


def _measure_in_memory(options: Options) -> list[Figure]:
    files = options.files or (QUICK_FILES if options.quick else MEMORY_FILES)
    runs = [_run_in_memory(files, options.command) for _ in range(options.choose_runs(RUNS))]
    sent, rsync_sent, elapsed, rsync, cpu, first_cpu, peak, first_peak = _spreads(runs)

    name = "update_in_memory"
    by_server = Figure(f"{name}: the server sends", sent, "%", "rsync", rsync_sent)
    return [
        by_server.with_value_max(SENT_MAX_PERCENT),
        Figure(f"{name}: time", elapsed, "s", "rsync", rsync),
        Figure(f"{name}: the daemon's CPU time", cpu, "s", "the first copy", first_cpu),
        Figure(f"{name}: the daemon's peak memory", peak, "MiB", "the first copy", first_peak),
    ]


def _measure_on_hard_disk(options: Options) -> list[Figure]:
    files = options.files or (QUICK_FILES if options.quick else DISK_FILES)
    runs = [_run_on_hard_disk(files, options.command) for _ in range(options.choose_runs(RUNS))]
    first, update, rsync = zip(*runs, strict=True)
    (first_elapsed, first_busy), (elapsed, busy) = _spreads(first), _spreads(update)
    rsync_elapsed, _ = _spreads(rsync)

    name = "update_on_hard_disk"
    beside_first = Figure(f"{name}: time", elapsed, "s", "the first copy", first_elapsed)
    return [
        beside_first.with_ratio_max(DISK_RATIO_MAX),
        Figure(f"{name}: the disk's busy time", busy, "s", "the first copy", first_busy),
        Figure(f"{name}: time", elapsed, "s", "rsync", rsync_elapsed),
    ]


CASES = {"update_in_memory": _measure_in_memory, "update_on_hard_disk": _measure_on_hard_disk}


def _spreads(runs: Sequence[Sequence[float]]) -> list[Spread]:
    """The spread of each figure of some runs."""
    return [Spread.of(values) for values in zip(*runs, strict=True)]


def _run_in_memory(files: int, command: Path) -> MemoryRun:
    with _node_and_dataset(files, MEMORY_FILE_BYTES, command) as (node, dataset):
        plain = dataset.path.with_name("plain")
        first = _get(node, dataset)
        _rsync(dataset, plain)

        _change(dataset)
        update = _get(node, dataset)
        rsync_bytes, rsync_s = _rsync(dataset, plain)

        dataset.check_copy(node.get(dataset.path, "--strict")[0])
        dataset.check_copy(plain)

    return MemoryRun(
        100 * update.sent_bytes / dataset.size_bytes,
        100 * rsync_bytes / dataset.size_bytes,
        update.elapsed_s,
        rsync_s,
        update.cpu_s,
        first.cpu_s,
        update.peak_mib,
        first.peak_mib,
    )


def _run_on_hard_disk(files: int, command: Path) -> tuple[DiskCost, DiskCost, DiskCost]:
    """The costs of the first copy, of its update, and of the update by ``rsync``."""
    with (
        slow_disk(Path(tempfile.gettempdir()), "ext4", HARD_DISK) as disk,
        _node_and_dataset(files, IMAGE_BYTES, command, disk.path / "cache") as (node, dataset),
    ):
        plain = disk.path / "plain"
        first = _cold(disk, "first copy", lambda: _get(node, dataset))
        _rsync(dataset, plain)

        _change(dataset)
        update = _cold(disk, "update", lambda: _get(node, dataset))
        rsync = _cold(disk, "rsync", lambda: _rsync(dataset, plain))

        dataset.check_copy(node.get(dataset.path, "--strict")[0])
        dataset.check_copy(plain)
    return first, update, rsync


@contextmanager
def _node_and_dataset(
    files: int, file_bytes: int, command: Path, cache_dir: Path | None = None
) -> Iterator[tuple[Node, Dataset]]:
    """A node with an empty cache, by default in memory, and a dataset on its file server."""
    with tempfile.TemporaryDirectory("", "swarmcache-", TMPFS) as memory:
        dataset = Dataset.of_classes(Path(memory, "dataset"), files, file_bytes)
        cluster = LocalCluster(Path(memory), command=command, file_server=dataset.path)
        if cache_dir is not None:
            cluster.cache_dirs[1] = cache_dir

        with cluster:
            time.sleep(SETTLE_S)
            yield cluster.nodes[0], dataset


def _change(dataset: Dataset) -> None:
    """Rewrite files, and wait until the daemon has dropped the first copy's packs from memory."""
    dataset.rewrite(REWRITE_EVERY)
    time.sleep(max(SETTLE_S, RECENT_S + 1))


def _get(node: Node, dataset: Dataset) -> GetCost:
    node.reset_peak_rss()
    before_bytes, before_s = node.read_bytes(), family_cpu_s(node.pid)
    _, elapsed_s = node.get(dataset.path, "--strict")

    cpu_s = family_cpu_s(node.pid) - before_s
    return GetCost(node.read_bytes() - before_bytes, elapsed_s, cpu_s, node.peak_rss_bytes() / MIB)


def _rsync(dataset: Dataset, copy: Path) -> tuple[int, float]:
    """Make or update a plain copy. Returns the bytes that were read, and the seconds."""
    command = ["rsync", "-a", "--stats", "--no-human-readable", f"{dataset.path}/", str(copy)]
    output, elapsed_s = run_timed(command)
    (sent_bytes,) = re.findall(r"^Total transferred file size: (\d+)", output, re.M)
    return int(sent_bytes), elapsed_s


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
