"""The CPU time of a copy, in real time from a server without limits, and the rate that it allows.

Client and daemon work side by side, so the one with the longer serial time bounds a node's rate,
however many cores it has. ``tools/gil_meter.py`` has the method and its limits. Each client first
copies two tiny objects, and the cost of that copy is subtracted as its start.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.cases.bucket_rate.clients import (
    Rival,
    Swarmcache,
    choose_rivals,
    room_for,
    started_swarmcache,
)
from benchmarks.cases.bucket_rate.data import ONE_OBJECT, SHARDS, SMALL_OBJECTS, Data
from benchmarks.tools.gil_meter import GilMeter, serial_s
from benchmarks.tools.processes import children_cpu_s, family_cpu_s
from benchmarks.tools.report import Figure, Options, Spread
from testbed.paced_bucket import UNLIMITED, Objects, PacedBucket

RUNS = 1
CASES = {"cpu_object": ONE_OBJECT, "cpu_shards": SHARDS, "cpu_small": SMALL_OBJECTS}
# The first makes the daemon import what it needs, and the second gives the client's start.
WARM_UP, START = Objects("warm-up", 2, 1), Objects("start", 2, 1)


@dataclass(frozen=True, slots=True)
class Cost:
    """The CPU time of a process and its children, and the part that further cores cannot share."""

    cpu_s: float
    serial_s: float

    def without(self, start: Cost) -> Cost:
        return Cost(max(0.0, self.cpu_s - start.cpu_s), max(0.0, self.serial_s - start.serial_s))


@dataclass(frozen=True, slots=True)
class Run:
    """One copy by swarmcache."""

    client: Cost
    daemon: Cost


def measure_case(data: Data, options: Options) -> list[Figure]:
    """The CPU time of client and daemon, their sum beside each rival's, and the allowed rate."""
    if options.quick:
        data = data.tiny()

    ours: list[Run] = []
    theirs_s: dict[Rival, list[float]] = {rival: [] for rival in choose_rivals(options)}
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as disk,  # tmpfs may be noexec
        PacedBucket([WARM_UP, START, data.objects], UNLIMITED) as bucket,
    ):
        meter = GilMeter(Path(disk), options.command.with_name("python"))
        for _ in range(options.choose_runs(RUNS)):
            ours.append(_run_swarmcache(meter, options.command, bucket, data.objects))
            _show_progress(data, ours[-1])

            for rival, times_s in theirs_s.items():
                if rival.is_installed:
                    start_s = _rival_cpu_s(rival, bucket, START)
                    times_s.append(max(0.0, _rival_cpu_s(rival, bucket, data.objects) - start_s))

    return _figures(data, ours, theirs_s)


def _run_swarmcache(meter: GilMeter, command: Path, bucket: PacedBucket, objects: Objects) -> Run:
    with (
        room_for(objects) as directory,
        meter.applied(),
        started_swarmcache(directory, command) as swarmcache,
    ):
        swarmcache.get(bucket, WARM_UP)
        start = _get(meter, swarmcache, bucket, START)
        run = _get(meter, swarmcache, bucket, objects)
    return replace(run, client=run.client.without(start.client))


def _get(meter: GilMeter, swarmcache: Swarmcache, bucket: PacedBucket, objects: Objects) -> Run:
    daemon = swarmcache.node.pid
    before = meter.usages()
    client_before_s, daemon_before_s = children_cpu_s(), family_cpu_s(daemon)

    copy = swarmcache.get(bucket, objects)

    client_s, daemon_s = children_cpu_s() - client_before_s, family_cpu_s(daemon) - daemon_before_s
    usages = meter.usages(since=before)
    objects.check_copy(copy)

    (client,) = (pid for pid in usages.keys() - before.keys() if usages[pid].parent == os.getpid())
    return Run(Cost(client_s, serial_s(usages, client)), Cost(daemon_s, serial_s(usages, daemon)))


def _rival_cpu_s(rival: Rival, bucket: PacedBucket, objects: Objects) -> float:
    # The meter keeps swarmcache on this core too. Threads cost more if they are spread over cores.
    one_core = ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0)))]
    with room_for(objects) as directory:
        before_s = children_cpu_s()
        rival.copy(bucket, objects, directory / "copy", one_core)
        cpu_s = children_cpu_s() - before_s

        objects.check_copy(directory / "copy")
    return cpu_s


def _show_progress(data: Data, run: Run) -> None:
    client, daemon = data.cost(run.client.serial_s), data.cost(run.daemon.serial_s)
    parts = f"client {client:.3g}, daemon {daemon:.3g}"
    print(f"{data.label}, serial {data.cost_unit}: {parts}", file=sys.stderr, flush=True)


def _figures(data: Data, ours: Sequence[Run], theirs_s: dict[Rival, list[float]]) -> list[Figure]:
    def costs(times_s: Sequence[float]) -> Spread:
        return Spread.of([data.cost(each) for each in times_s])

    def cpu_time(whose: str, times_s: Sequence[float]) -> Figure:
        return Figure(f"{data.label}: CPU time of {whose}", costs(times_s), data.cost_unit)

    figures = [
        cpu_time("the client", [run.client.cpu_s for run in ours]),
        cpu_time("the daemon", [run.daemon.cpu_s for run in ours]),
    ]

    both = cpu_time("both", [run.client.cpu_s + run.daemon.cpu_s for run in ours])
    for rival, times_s in theirs_s.items():
        if times_s:
            figures.append(replace(both, compared_with=rival.name, compared_value=costs(times_s)))
        else:
            figures.append(rival.skipped(both))

    rates = [data.amount / max(run.client.serial_s, run.daemon.serial_s) for run in ours]
    what = f"{data.label}: rate that the CPU time allows"
    return [*figures, Figure(what, Spread.of(rates), data.rate_unit)]
