"""A model of 145 GB on real daemons, whose hardware and bulk bytes are modelled.

An ordinary user asks root's daemons, which read as from a network file system. Each wait of ``get``
is compared with the formula. No content is checked, and the daemons' CPU time
leaves out the kernel's copies and the hashing; see ``testbed/modelled_bytes``. ``serial_cost`` has
the cost with real bytes, for which ``--size-mib`` gives the counterpart.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from benchmarks.tools.datasets import MIB
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.stopwatch import Stopwatch
from simulations.formula import wait_with_swarmcache_s
from simulations.model.settings import ClusterSettings
from testbed.box import Process
from testbed.modelled_bytes.cluster import ModelledCluster, Node, make_file, make_shards
from testbed.modelled_bytes.hardware import GB, Hardware

SIZE_BYTES, QUICK_SIZE_BYTES = 145 * GB, 6 * GB
SHARDS = 30
NODE_COUNTS = (1, 4)
LINKS_MBIT = (10_000, 100_000)
# A node with NVMe disks, and a parallel file system.
HARDWARE = Hardware(stream=2.5 * GB, disk=10 * GB, hash=3 * GB)
SERVER_BYTES_PER_S = 10 * GB
SERVER_LATENCY_S = 0.001
WAIT_MAX_S = 3600.0
USER_ID = 25_001
MEDIUM_FILE_BYTES = 48 * MIB
# A server that slows down does so after this part of the model, by this factor and for this long.
SLOW_AFTER = 1 / 3
SLOW_FACTOR = 100
SLOW_S = 10.0
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Case:
    """The form of the model, whether a further node has it already, and the kind of server.

    ``files``: their number; None for files of ``MEDIUM_FILE_BYTES``. ``request_bytes``: as in
    ``ServerRecord``.
    """

    files: int | None
    has_holder: bool = False
    request_bytes: int = 0
    slows_down: bool = False


CASES = {
    "cold_shards": Case(SHARDS),
    "cold_file": Case(1),
    "cold_medium_files": Case(None),
    "held_shards": Case(SHARDS, has_holder=True),
    "held_file": Case(1, has_holder=True),
    "serial_client": Case(1, request_bytes=MIB),
    "slowing_server": Case(SHARDS, slows_down=True),
}


@dataclass(frozen=True, slots=True)
class Run:
    """One transfer. ``cpu_s_per_gb``: of the mean daemon that receives.

    ``queue_max_s``: the longest queue at a server that slows down; otherwise None.
    """

    wait_s: float
    server_gb: float
    cores_busy_percent: float
    cpu_s_per_gb: float
    queue_max_s: float | None


def measure(options: Options) -> list[Figure]:
    """For each link, case and number of nodes: the wait, the server's bytes and the CPU time."""
    if os.geteuid() != 0 or not shutil.which("mkfs.xfs"):
        raise Skipped("needs root and mkfs.xfs")

    usual_bytes = QUICK_SIZE_BYTES if options.quick else SIZE_BYTES
    size_bytes = options.size_mib * MIB if options.size_mib else usual_bytes
    links_mbit = [options.rate_mbit] if options.rate_mbit else LINKS_MBIT
    node_counts = options.nodes or ([1] if options.quick else NODE_COUNTS)

    figures = []
    for link_mbit, name, nodes in product(links_mbit, options.choose_cases(CASES), node_counts):
        case, link = CASES[name], link_mbit * 1e6 / 8
        python = str(options.command.with_name("python"))
        runs = [_run(python, case, size_bytes, nodes, link) for _ in range(options.choose_runs(1))]

        what = f"modelled {name}, {nodes} nodes, {link_mbit / 1000:g} Gbit/s"
        print(f"  {what}: {runs}", file=sys.stderr, flush=True)
        figures += _figures(what, runs, _predicted_s(size_bytes, nodes, link))
    return figures


def _predicted_s(size_bytes: int, nodes: int, link: float) -> float:
    """The formula's wait. A holder's disk is as fast as the file server."""
    settings = ClusterSettings(
        nodes, seed=0, node_rate=link, file_server_rate=SERVER_BYTES_PER_S, disk_rate=HARDWARE.disk
    )
    return wait_with_swarmcache_s(size_bytes, settings)


def _figures(what: str, runs: Sequence[Run], predicted_s: float) -> list[Figure]:
    waits_s = Spread.of([run.wait_s for run in runs])
    figures = [
        Figure(f"{what}: last node", waits_s, "s", "formula", Spread.of([predicted_s])),
        Figure(f"{what}: server sends", Spread.of([run.server_gb for run in runs]), "GB"),
        Figure(f"{what}: cores busy", Spread.of([run.cores_busy_percent for run in runs]), "%"),
        Figure(f"{what}: daemon's CPU", Spread.of([run.cpu_s_per_gb for run in runs]), "s/GB"),
    ]
    if queues_s := [run.queue_max_s for run in runs if run.queue_max_s is not None]:
        figures.append(Figure(f"{what}: longest queue", Spread.of(queues_s), "s"))
    return figures


def _run(python: str, case: Case, size_bytes: int, node_count: int, link: float) -> Run:
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-") as directory,
        ModelledCluster(Path(directory), python) as cluster,
    ):
        model = cluster.export / "model"
        if case.files == 1:
            make_file(model, size_bytes)
        else:
            files = case.files or size_bytes // MEDIUM_FILE_BYTES
            make_shards(model, files, size_bytes // files)

        if case.has_holder:
            _await_success(_start_gets(model, cluster.start_nodes(1)))
        nodes = cluster.start_nodes(node_count)
        cluster.set_hardware(replace(HARDWARE, link=link))
        cluster.set_server(SERVER_BYTES_PER_S, SERVER_LATENCY_S, case.request_bytes)

        cpu_before_s = sum(node.cpu_s for node in nodes)
        stopwatch = Stopwatch()
        gets = _start_gets(model, nodes)
        queue_max_s = _slow_down(cluster, size_bytes) if case.slows_down else None
        _await_success(gets)
        timing = stopwatch.stop()
        cpu_s = sum(node.cpu_s for node in nodes) - cpu_before_s

        server_gb = sum(node.read_bytes for node in nodes) / GB
        received_gb = node_count * size_bytes / GB
        cpu_s_per_gb = cpu_s / received_gb
        return Run(
            timing.elapsed_s, server_gb, timing.cores_busy_percent, cpu_s_per_gb, queue_max_s
        )


def _slow_down(cluster: ModelledCluster, size_bytes: int) -> float:
    """Make the server slow for a while in the middle of a transfer. Returns its longest queue."""
    end_s = time.monotonic() + WAIT_MAX_S
    while cluster.read_bytes < SLOW_AFTER * size_bytes:
        if time.monotonic() > end_s:
            raise TimeoutError("the nodes do not read from the file server")
        time.sleep(POLL_S)

    cluster.set_server(SERVER_BYTES_PER_S / SLOW_FACTOR, SERVER_LATENCY_S)
    queue_max_s, end_s = 0.0, time.monotonic() + SLOW_S
    while time.monotonic() < end_s:
        time.sleep(POLL_S)
        queue_max_s = max(queue_max_s, cluster.server_queue_s)

    cluster.set_server(SERVER_BYTES_PER_S, SERVER_LATENCY_S)
    return queue_max_s


def _start_gets(model: Path, nodes: Sequence[Node]) -> list[Process]:
    return [node.get(model, uid=USER_ID) for node in nodes]


def _await_success(gets: Sequence[Process]) -> None:
    """Wait for these commands. Raises ChildProcessError after a fallback."""
    for get in gets:
        if get.wait(WAIT_MAX_S) != 0:
            raise ChildProcessError(get.stderr)
