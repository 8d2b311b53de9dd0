"""A model of 145 GB on real daemons, whose hardware and bulk bytes are modelled.

Each wait of ``get`` is compared with the formula. No content is checked, and the daemons' CPU time
leaves out the kernel's copies and the hashing; see ``testbed/modelled_bytes``. ``serial_cost`` has
the cost with real bytes, for which ``--size-mib`` gives the counterpart.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from benchmarks.tools.datasets import MIB
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.stopwatch import Stopwatch
from simulations.formula import wait_with_swarmcache_s
from simulations.model.settings import ClusterSettings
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


@dataclass(frozen=True, slots=True)
class Case:
    """The form of the model, and whether a further node has it already."""

    has_shards: bool
    has_holder: bool


CASES = {
    "cold_shards": Case(has_shards=True, has_holder=False),
    "cold_file": Case(has_shards=False, has_holder=False),
    "held_shards": Case(has_shards=True, has_holder=True),
    "held_file": Case(has_shards=False, has_holder=True),
}


@dataclass(frozen=True, slots=True)
class Run:
    """One transfer. ``cpu_s_per_gb``: of the mean daemon that receives."""

    wait_s: float
    server_gb: float
    cores_busy_percent: float
    cpu_s_per_gb: float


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
        runs = [_run(case, size_bytes, nodes, link) for _ in range(options.choose_runs(1))]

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
    return [
        Figure(f"{what}: last node", waits_s, "s", "formula", Spread.of([predicted_s])),
        Figure(f"{what}: server sends", Spread.of([run.server_gb for run in runs]), "GB"),
        Figure(f"{what}: cores busy", Spread.of([run.cores_busy_percent for run in runs]), "%"),
        Figure(f"{what}: daemon's CPU", Spread.of([run.cpu_s_per_gb for run in runs]), "s/GB"),
    ]


def _run(case: Case, size_bytes: int, node_count: int, link: float) -> Run:
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-") as directory,
        ModelledCluster(Path(directory)) as cluster,
    ):
        model = cluster.export / "model"
        if case.has_shards:
            make_shards(model, SHARDS, size_bytes // SHARDS)
        else:
            make_file(model, size_bytes)

        if case.has_holder:
            _get(model, cluster.start_nodes(1))
        nodes = cluster.start_nodes(node_count)
        cluster.set_hardware(replace(HARDWARE, link=link))
        cluster.set_server(SERVER_BYTES_PER_S, SERVER_LATENCY_S)

        cpu_before_s = sum(node.cpu_s for node in nodes)
        stopwatch = Stopwatch()
        _get(model, nodes)
        timing = stopwatch.stop()
        cpu_s = sum(node.cpu_s for node in nodes) - cpu_before_s

        server_gb = sum(node.read_bytes for node in nodes) / GB
        received_gb = node_count * size_bytes / GB
        return Run(timing.elapsed_s, server_gb, timing.cores_busy_percent, cpu_s / received_gb)


def _get(model: Path, nodes: Sequence[Node]) -> None:
    """Get the model on all these nodes at once. Raises ChildProcessError after a fallback."""
    commands = [node.get(model) for node in nodes]
    for command in commands:
        if command.wait(WAIT_MAX_S) != 0:
            raise ChildProcessError(command.stderr)
