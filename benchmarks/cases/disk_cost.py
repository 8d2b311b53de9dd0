"""What serving a copy costs its holder's disk, if the copy is no longer in memory.

The holder's cache is on a modelled disk (``testbed/slow_disk.py``), and the source and the other
nodes' caches are in memory. The figure is the disk's busy time while the peers get the copy. The
baseline is that time for one sequential read of as many bytes from a single file.

If the holder's own job keeps the disk busy, the figure is the time that the peers wait, beside the
time of that read under the same load.

The settings are the defaults, but for the limits of the cache's space.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from benchmarks.tools.datasets import IMAGE_BYTES, MIB, Dataset
from benchmarks.tools.local_cluster import LocalCluster, Node, run_timed
from benchmarks.tools.report import Figure, Options, Spread
from swarmcache.directories.daemon.pack_memory import RECENT_S
from testbed.slow_disk import HARD_DISK, SSD, DiskModel, DiskWork, SlowDisk, slow_disk

TMPFS = Path("/dev/shm")
RUNS = 1
QUICK_SCALE = 0.05
JOB_READERS = 8
JOB_FILE_BYTES = 256 * MIB


@dataclass(frozen=True, slots=True)
class Case:
    """What is served, from which disk, and to whom.

    ``is_list``: ``get`` is given the files, not their directory. ``datasets``: so many are served
    at once, each to its own ``peers``. ``ratio_max``: the target, if there is one. A second
    holder has its copy in memory.
    """

    files: int
    file_bytes: int
    ratio_max: float | None = None
    is_list: bool = False
    file_system: str = "ext4"
    model: DiskModel = HARD_DISK
    peers: int = 1
    datasets: int = 1
    encryption: str = "off"
    is_busy: bool = False
    has_second_holder: bool = False

    def scaled(self, factor: float) -> Case:
        if self.files == 1:
            return replace(self, file_bytes=int(self.file_bytes * factor))
        return replace(self, files=int(self.files * factor))


FILE = Case(1, 512_000_000, 1.5)
IMAGES = Case(2500, IMAGE_BYTES, 2)
BUSY_FILE = Case(1, 256_000_000, is_busy=True)
BUSY_IMAGES = Case(1250, IMAGE_BYTES, is_busy=True)
INPUTS = {
    "file": FILE,
    "images": IMAGES,
    "shards": Case(80, 4_000_000, 2),
    "list": Case(2500, 20_000, 4, is_list=True),  # travels in packs, like a directory
    "short_list": Case(900, 20_000, 4, is_list=True),  # travels in batches
}
CASES = {
    **{f"ext4_{name}": case for name, case in INPUTS.items()},
    **{f"xfs_{name}": replace(case, file_system="xfs") for name, case in INPUTS.items()},
    **{f"ssd_{name}": replace(case, model=SSD) for name, case in INPUTS.items()},
    "three_peers_file": replace(FILE, peers=3),
    "three_peers_images": replace(IMAGES, peers=3),
    "two_files": replace(FILE, file_bytes=FILE.file_bytes // 2, datasets=2),
    "encrypted_file": replace(FILE, encryption="require"),
    "busy_file": BUSY_FILE,
    "busy_images": BUSY_IMAGES,
    "two_holders_file": replace(BUSY_FILE, has_second_holder=True),
    "two_holders_images": replace(BUSY_IMAGES, has_second_holder=True),
}


@dataclass(frozen=True, slots=True)
class Costs:
    """The figures of one run. ``percent_sent``: of the data, by the holder with the slow disk."""

    serving_s: float
    reading_s: float
    percent_sent: float


def measure(options: Options) -> list[Figure]:
    """The cost of each case. What the disk has done goes to stderr."""
    figures = []
    for name in options.choose_cases(CASES):
        case = CASES[name].scaled(QUICK_SCALE if options.quick else 1)
        runs = [_run(name, case, options.command) for _ in range(options.choose_runs(RUNS))]
        serving = Spread.of([run.serving_s for run in runs])
        reading = Spread.of([run.reading_s for run in runs])

        what = "time to get it" if case.is_busy else "the disk's busy time"
        figure = Figure(f"{name}: {what}", serving, "s", "one read", reading)
        figures.append(figure.with_ratio_max(case.ratio_max) if case.ratio_max else figure)
        if case.has_second_holder:
            sent = Spread.of([run.percent_sent for run in runs])
            figures.append(Figure(f"{name}: from the slow holder", sent, "%").with_value_max(50))
    return figures


def _run(name: str, case: Case, command: Path) -> Costs:
    with ExitStack() as stack:
        memory = Path(stack.enter_context(tempfile.TemporaryDirectory("", "swarmcache-", TMPFS)))
        above = Path(tempfile.gettempdir())
        disk = stack.enter_context(slow_disk(above, case.file_system, case.model))
        datasets = [
            Dataset.of_classes(memory / f"dataset{number}", case.files, case.file_bytes)
            for number in range(case.datasets)
        ]
        size_bytes = sum(dataset.size_bytes for dataset in datasets)

        _write_zeros(disk.path / "job", JOB_FILE_BYTES if case.is_busy else 0)
        _write_zeros(disk.path / "plain", size_bytes)
        reading_s, _ = _cold(disk, case, lambda: _read(disk.path / "plain"))

        holder_count = 1 + case.has_second_holder
        nodes = holder_count + case.datasets * case.peers
        cluster = LocalCluster(memory, nodes, encryption=case.encryption, command=command)
        cluster.cache_dirs[1] = disk.path / "cache"
        stack.enter_context(cluster)
        holders, peers = cluster.nodes[:holder_count], cluster.nodes[holder_count:]
        for holder, dataset in product(holders, datasets):
            _get(command, holder, dataset, case)
        time.sleep(RECENT_S + 1)  # until the holders have dropped their packs from memory

        requests = list(zip(peers, datasets * case.peers, strict=True))

        def get_all() -> None:
            with ThreadPoolExecutor(len(requests)) as threads:
                gets = [threads.submit(_get, command, peer, each, case) for peer, each in requests]
            for get in gets:
                get.result()

        sent_before_bytes = holders[0].uploaded_bytes()
        serving_s, work = _cold(disk, case, get_all)
        sent_bytes = holders[0].uploaded_bytes() - sent_before_bytes
        source_bytes = sum(peer.read_bytes() for peer in peers)
        print(f"  {name}: {work}, {source_bytes} bytes from the source", file=sys.stderr)
        if work.read_bytes < min(sent_bytes, size_bytes):
            raise ChildProcessError("some of the data was still in memory")

        for peer, dataset in requests:
            dataset.check_copy(_get(command, peer, dataset, case))
        return Costs(serving_s, reading_s, 100 * sent_bytes / size_bytes)


def _cold(disk: SlowDisk, case: Case, action: Callable[[], None]) -> tuple[float, DiskWork]:
    """The figure for an action that begins with no data in memory, and the disk's work."""
    disk.drop_pages()
    with disk.modelled() as work, ExitStack() as load:
        if case.is_busy:
            load.enter_context(disk.read_at_random(disk.path / "job", JOB_READERS))
        began_s = time.monotonic()
        action()
        elapsed_s = time.monotonic() - began_s
    return elapsed_s if case.is_busy else work.busy_s, work


def _write_zeros(file: Path, size_bytes: int) -> None:
    with file.open("wb") as output:
        subprocess.run(["head", f"--bytes={size_bytes}", "/dev/zero"], stdout=output, check=True)


def _read(file: Path) -> None:
    with file.open("rb", buffering=0) as opened:
        while opened.read(MIB):
            pass


def _get(command: Path, node: Node, dataset: Dataset, case: Case) -> Path:
    """Get a dataset, as a directory or as its files. Returns the copy's directory."""
    if case.files > 1 and not case.is_list:
        return node.get(dataset.path, "--strict")[0]

    files = sorted(dataset.path.glob("*/*"))
    output, _ = run_timed([command, "get", "--strict", *files], node.socket)
    return Path(output.partition("\n")[0]).parents[1]
