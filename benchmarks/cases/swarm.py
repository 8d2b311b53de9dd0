"""Eight nodes get one cold file: distance from the fluid bound, CPU time, and the cost of a crash.

The fluid bound is the time that one copy takes over one link. In the second transfer of a run, a
daemon is killed when half of the file has left the server. All nodes hold leases then, so the swarm
loses a lease and the chunks that only this daemon had. ``compare.py`` has the other tools.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from benchmarks.tools.box_cluster import (
    ROUND_TRIP_MS,
    TRANSFER_MAX_S,
    check_copy,
    delayed_box,
    start_swarmcache,
    wait_for_all,
)
from benchmarks.tools.local_cluster import process_user_s
from benchmarks.tools.report import Figure, Options, Spread
from benchmarks.tools.used_memory import leave_memory
from testbed.box import Box, Cluster, Gate, wait_until

MIB = 1 << 20
GIB = 1 << 30
RUNS = 3
NODES = 8
QUICK_NODES = 2
SIZE_MIB = 256
RATE_MBIT = 200
RATE_MIN_MBIT = 25
SLOTS_MAX = 8  # the default
EFFICIENCY_MIN = 0.90


@dataclass(frozen=True, slots=True)
class Run:
    """The results from one test cluster."""

    last_s: float
    readers_peak: int
    cpu_s: float
    user_s: float
    last_survivor_s: float


def measure(options: Options) -> list[Figure]:
    """The figures for each number of nodes and round trip."""
    node_counts = options.nodes or [QUICK_NODES if options.quick else NODES]
    size_bytes = (options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB
    rate_mbit = options.rate_mbit or RATE_MBIT
    bound_s = size_bytes * 8 / (rate_mbit * 1e6)
    figures = []
    for nodes, round_trip_ms in product(node_counts, options.round_trips_ms or [ROUND_TRIP_MS]):
        runs = []
        for _ in range(options.choose_runs(RUNS)):
            with delayed_box(nodes, rate_mbit, round_trip_ms) as box:
                runs.append(_run(box, options.command, os.urandom(size_bytes)))
        name = f"swarm of {nodes} at {round_trip_ms:g} ms"
        figures += _figures(name, runs, bound_s, nodes * size_bytes)
    return figures


def _figures(name: str, runs: Sequence[Run], bound_s: float, total_bytes: int) -> list[Figure]:
    last = Spread.of([run.last_s for run in runs])
    survivor = Spread.of([run.last_survivor_s for run in runs])
    readers = Spread.of([run.readers_peak for run in runs])
    cpu = Spread.of([run.cpu_s * GIB / total_bytes for run in runs])
    user = Spread.of([run.user_s * GIB / total_bytes for run in runs])
    efficient = f"ratio <= {1 / EFFICIENCY_MIN:.2f}", bound_s / last.median >= EFFICIENCY_MIN
    limited = f"<= {SLOTS_MAX}", readers.max <= SLOTS_MAX
    return [
        Figure(f"{name}: last node", last, "s", "fluid bound", Spread.of([bound_s]), *efficient),
        Figure(f"{name}: concurrent readers", readers, "", "", None, *limited),
        Figure(f"{name}: CPU of all daemons", cpu, "s per GiB delivered"),
        Figure(f"{name}: their user time", user, "s per GiB delivered"),
        Figure(f"{name}: last survivor of a crash", survivor, "s", "no crash", last),
    ]


def _run(box: Box, command: Path, data: bytes) -> Run:
    cluster = start_swarmcache(box, command)
    file = box.put("first", data)
    before_s, user_before_s = _cpu_s(cluster), _user_s(cluster)
    last_s = _transfer_s(cluster, file, crash=False)
    cpu_s, user_s = _cpu_s(cluster) - before_s, _user_s(cluster) - user_before_s
    last_survivor_s = _transfer_s(cluster, box.put("second", data), crash=True)
    return Run(last_s, box.file_server.readers_peak(file), cpu_s, user_s, last_survivor_s)


def _transfer_s(cluster: Cluster, file: Path, *, crash: bool) -> float:
    """Seconds until the last surviving node has ``file``. ``crash`` kills the last daemon."""
    box, size_bytes = cluster.box, file.stat().st_size
    leave_memory(box.directory, len(box.nodes) * size_bytes)
    half_bytes = box.fs.bytes_sent_so_far() + size_bytes // 2
    with Gate(box.directory) as gate:
        gets = [cluster.get(node, file, gate=gate) for node in box.nodes]
        began_s = gate.open(gets)
        if crash:
            wait_until(
                lambda: box.fs.bytes_sent_so_far() >= half_bytes,
                TRANSFER_MAX_S,
                "half",
                pause_max_s=0.01,
            )
            victim = box.nodes[-1]
            victim.kill(cluster.daemons.pop(victim.name))
            gets.pop()
        wait_for_all(gets)
        elapsed_s = time.monotonic() - began_s
    for get in gets:
        check_copy(cluster.paths(get, 0)[0], file)
    return elapsed_s


def _cpu_s(cluster: Cluster) -> float:
    """The CPU seconds of all daemons so far."""
    ticks = 0
    for daemon in cluster.daemons.values():
        fields = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])  # utime and stime, see proc(5)
    return ticks / os.sysconf("SC_CLK_TCK")


def _user_s(cluster: Cluster) -> float:
    """The part of ``_cpu_s`` outside the kernel."""
    return sum(process_user_s(daemon.pid) for daemon in cluster.daemons.values())
