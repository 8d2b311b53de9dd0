"""One timed and checked delivery of a dataset to all nodes of a box, by swarmcache or by tar."""

from __future__ import annotations

import os
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from benchmarks.tools.box_cluster import wait_for_all
from benchmarks.tools.datasets import Dataset
from benchmarks.tools.report import Figure, Spread
from benchmarks.tools.rivals import LOCAL, from_outside, start_pipeline
from benchmarks.tools.used_memory import leave_memory
from testbed.box import Box, Cluster, Gate, Process

ATTRIBUTE_CACHE_S = 3.0  # the default of NFS for files
COPIES_MAX = 1.01


@dataclass(frozen=True, slots=True)
class Broadcast:
    """The measurements of one delivery."""

    node_times_s: Sequence[float]  # in the order of the box's nodes
    server_copies: float
    busy_cores: float  # of the whole machine; if nearly all are, the links were not the limit


def by_swarmcache(cluster: Cluster, dataset: Dataset) -> Broadcast:
    """Run ``swarmcache get`` on all nodes at once."""
    box = cluster.box
    with Gate(box.directory) as gate:
        gets = [cluster.get(node, dataset.path, gate=gate) for node in box.nodes]
        broadcast = _measure(box, dataset, gets, lambda: gate.open(gets))

    for get in gets:
        dataset.check_copy(cluster.paths(get, 0)[0])
    wait_for_all([cluster.command(node, "rm", dataset.path) for node in box.nodes])
    return broadcast


def by_tar(box: Box, dataset: Dataset) -> Broadcast:
    """Send the first node's ``tar -c`` through the socket pipeline to each node's ``tar -x``."""
    copies = [from_outside(node, LOCAL / dataset.path.name) for node in box.nodes]
    for copy in copies:
        copy.mkdir()

    stages = start_pipeline(box.nodes, dataset.path)
    broadcast = _measure(box, dataset, stages, lambda: stages[0].signal(signal.SIGUSR1))

    for copy in copies:
        dataset.check_copy(copy)
        shutil.rmtree(copy)
    return broadcast


def last_node_s(runs: Sequence[Broadcast]) -> Spread:
    """The time until all nodes had their copies."""
    return Spread.of([max(run.node_times_s) for run in runs])


def load_figures(label: str, runs: Sequence[Broadcast]) -> list[Figure]:
    """The load on the file server and on this machine."""
    copies = Spread.of([run.server_copies for run in runs])
    read_once = copies.max <= COPIES_MAX
    busy = Spread.of([run.busy_cores for run in runs])
    cores = Spread.of([os.cpu_count() or 1])
    return [
        Figure(
            f"{label}: server sends", copies, "copies", target=f"<= {COPIES_MAX}", met=read_once
        ),
        Figure(f"{label}: busy", busy, "cores", "machine", cores),
    ]


def _measure(
    box: Box, dataset: Dataset, processes: Sequence[Process], release: Callable[[], object]
) -> Broadcast:
    """Release the waiting ``processes``, one on each node, and time them."""
    leave_memory(box.directory, len(box.nodes) * dataset.size_bytes)
    read_before_bytes = box.file_server.bytes_read()
    busy_before_s = _machine_busy_s()

    release()
    began_s = time.monotonic()

    def time_to_exit_s(process: Process) -> float:
        wait_for_all([process])
        return time.monotonic() - began_s

    with ThreadPoolExecutor(len(processes)) as pool:
        times_s = list(pool.map(time_to_exit_s, processes))

    busy_s = _machine_busy_s() - busy_before_s
    read_bytes = box.file_server.bytes_read() - read_before_bytes
    return Broadcast(times_s, read_bytes / dataset.size_bytes, busy_s / max(times_s))


def _machine_busy_s() -> float:
    """The CPU time of all cores since boot; see proc(5)."""
    ticks = map(int, Path("/proc/stat").read_text().split()[1:8])
    user, nice, system, _idle, _iowait, irq, softirq = ticks
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")
