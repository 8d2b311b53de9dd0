"""The error of predicted waits, on six emulated clusters: two for each of server, link and disk.

All nodes get one cold file with ``swarmcache get``, and read another into memory with no cache. The
time of the last node is compared with the formula (``simulations/formula.py``) and the simulator.
Both are given only the nominal rates, as a user would know them.
"""

from __future__ import annotations

import math
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.tools.box_cluster import delayed_box
from benchmarks.tools.datasets import MIB
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.rivals import Cp, Swarmcache, Tool
from benchmarks.tools.stopwatch import Timing
from benchmarks.tools.used_memory import leave_memory
from simulations.formula import wait_with_swarmcache_s, wait_without_cache_s
from simulations.model.settings import ClusterSettings
from simulations.scenarios.baselines import run_method
from simulations.scenarios.basic import bound_s, flash_crowd
from testbed.box import Host
from testbed.slow_disk import SSD, SlowDisk, slow_disk

RUNS = 1
QUICK_SIZE_MIB = 4
ERROR_MAX = 0.2
MBIT_BYTES = 1e6 / 8
# A node holds this much unwritten data. Like a large model, a file then far exceeds it; otherwise
# the page cache would take the whole file, and the disk would not matter.
DIRTY_MAX_BYTES = 8 * MIB
SWARMCACHE, NO_CACHE = "swarmcache", "no cache"


@dataclass(frozen=True, slots=True)
class Case:
    """All nodes need one cold file at once. Without a disk rate, the caches are in memory."""

    nodes: int
    size_mib: int
    server_mbit: int
    link_mbit: int
    disk_bytes_per_s: float = math.inf

    @property
    def size_bytes(self) -> int:
        return self.size_mib * MIB


# These were chosen before the first run. Fit nothing to them, and keep those that miss. All nodes
# together receive at most 50 MB/s, so that two cores are not the limit.
CASES = {
    "server_4": Case(nodes=4, size_mib=96, server_mbit=50, link_mbit=400),
    "server_10": Case(nodes=10, size_mib=32, server_mbit=25, link_mbit=100),
    "link_3": Case(nodes=3, size_mib=256, server_mbit=1000, link_mbit=100),
    "link_8": Case(nodes=8, size_mib=128, server_mbit=200, link_mbit=50),
    "disk_2": Case(nodes=2, size_mib=512, server_mbit=400, link_mbit=400, disk_bytes_per_s=20e6),
    "disk_4": Case(nodes=4, size_mib=256, server_mbit=200, link_mbit=400, disk_bytes_per_s=10e6),
}


def measure(options: Options) -> list[Figure]:
    """Each prediction beside its measurement. The errors and the cores' load go to stderr."""
    figures = []
    for name in options.choose_cases(CASES):
        case = replace(CASES[name], size_mib=QUICK_SIZE_MIB) if options.quick else CASES[name]
        runs = [_run(case) for _ in range(options.choose_runs(RUNS))]
        for way, predictions in _predict(case).items():
            figures += _figures(f"{name}, {way}", predictions, [run[way] for run in runs])
    return figures


def _predict(case: Case) -> dict[str, dict[str, float]]:
    """The predicted seconds, by the way to get the file and by the source of the prediction."""
    size_bytes = case.size_bytes
    settings = ClusterSettings(
        case.nodes,
        seed=1,
        node_rate=case.link_mbit * MBIT_BYTES,
        file_server_rate=case.server_mbit * MBIT_BYTES,
        disk_rate=case.disk_bytes_per_s,
        cpu_cost=1,
    )
    unstored = replace(settings, disk_rate=math.inf)
    reading = run_method("cp", unstored, size_bytes, bound_s(size_bytes, unstored))
    return {
        SWARMCACHE: {
            "formula": wait_with_swarmcache_s(size_bytes, settings),
            "simulator": flash_crowd(settings, size_bytes).last_node_s,
        },
        NO_CACHE: {
            "formula": wait_without_cache_s(size_bytes, settings),
            "simulator": reading.last_node_s,
        },
    }


def _figures(label: str, predictions: dict[str, float], timings: list[Timing]) -> list[Figure]:
    measured = Spread.of([timing.elapsed_s for timing in timings])
    busy = Spread.of([timing.cores_busy_percent for timing in timings])
    summary = [f"measured {measured.text('s')} with the cores {busy.text('%')} busy"]
    target = f"ratio {1 - ERROR_MAX:g} to {1 + ERROR_MAX:g}"

    figures = []
    for source, predicted_s in predictions.items():
        error = predicted_s / measured.median - 1
        predicted, met = Spread.of([predicted_s]), abs(error) <= ERROR_MAX
        figures.append(
            Figure(f"{label}: {source}", predicted, "s", "measured", measured, target, met)
        )
        summary.append(f"{source} {predicted.text('s')} (error {error:+.0%})")

    print(f"  {label}: {', '.join(summary)}", file=sys.stderr, flush=True)
    return figures


def _run(case: Case) -> dict[str, Timing]:
    """Build the cluster, and measure both ways to get a file."""
    data = os.urandom(case.size_bytes)
    with ExitStack() as stack:
        disk_count = case.nodes if math.isfinite(case.disk_bytes_per_s) else 0
        disks = [stack.enter_context(_disk(case.disk_bytes_per_s)) for _ in range(disk_count)]
        box = stack.enter_context(delayed_box(case.nodes, case.link_mbit, round_trip_ms=0))
        box.fs.shape(up_mbit=case.server_mbit, down_mbit=case.server_mbit)
        for disk, node in zip(disks, box.nodes, strict=False):
            _mount_as_cache(disk, node)

        return {
            NO_CACHE: _time(Cp(box, box.nodes), box.put("uncached", data), disks),
            SWARMCACHE: _time(Swarmcache(box, box.nodes), box.put("cached", data), disks),
        }


def _time(tool: Tool, file: Path, disks: list[SlowDisk]) -> Timing:
    """Bring a file to all nodes while the disks are slow. Then check and remove the copies."""
    leave_memory(tool.box.directory, len(tool.nodes) * file.stat().st_size)
    with ExitStack() as slowed:
        for disk in disks:
            slowed.enter_context(disk.modelled())
        timing = tool.distribute(file)

    tool.check_and_remove(file)
    return timing


@contextmanager
def _disk(bytes_per_s: float) -> Iterator[SlowDisk]:
    """An SSD of this rate, whose writers wait at ``DIRTY_MAX_BYTES``. Raises Skipped."""
    model = replace(SSD, bytes_per_s=bytes_per_s)
    with slow_disk(Path(tempfile.gettempdir()), "ext4", model) as disk, ExitStack() as restore:
        writeback = _device_of(disk) / "bdi"
        if not (writeback / "max_bytes").exists():
            raise Skipped("needs Linux 6.2, to limit a disk's unwritten data")

        for name in ("max_ratio_fine", "strict_limit"):  # the first also undoes max_bytes
            restore.callback((writeback / name).write_text, (writeback / name).read_text())
        (writeback / "max_bytes").write_text(str(DIRTY_MAX_BYTES))
        (writeback / "strict_limit").write_text("1")
        yield disk


def _mount_as_cache(disk: SlowDisk, node: Host) -> None:
    cache = node.disk / "cache"
    cache.mkdir()
    node.run(["mount", f"/dev/{_device_of(disk).name}", cache])


def _device_of(disk: SlowDisk) -> Path:
    """The directory of a disk's block device in sysfs."""
    device = disk.path.stat().st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
