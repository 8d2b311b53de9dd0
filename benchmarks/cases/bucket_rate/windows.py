"""The rate that a client's requests in flight allow, if the server limits each connection.

Time is dilated, but no quota limits the clients, so their CPU time hardly counts. This process
times each whole command in real time, and divides by the factor. So s5cmd is measured like the
others, although the dilation does not reach the clocks of a Go program.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from benchmarks.cases.bucket_rate.clients import (
    Rival,
    Words,
    choose_rivals,
    room_for,
    started_swarmcache,
)
from benchmarks.cases.bucket_rate.data import ONE_OBJECT, SHARDS, SMALL_OBJECTS, Data
from benchmarks.tools.report import Figure, Options, Spread
from benchmarks.tools.stopwatch import Stopwatch, Timing
from benchmarks.tools.used_memory import MIB
from testbed.dilation import Dilation, dilated
from testbed.paced_bucket import Objects, Pace, PacedBucket

# The figures that are commonly given for AWS's S3.
PACE = Pace(first_byte_s=0.030, bytes_per_s=85e6)
RUNS = 1
QUICK_FACTOR = 2


@dataclass(frozen=True, slots=True)
class Case:
    """``rate_min``: the target, in the data's unit. Faster clients need a higher factor."""

    data: Data
    rate_min: float
    factor: int
    rivals_factor: int


CASES = {
    "paced_object": Case(ONE_OBJECT, rate_min=2.5, factor=12, rivals_factor=12),
    "paced_shards": Case(SHARDS, rate_min=3.5, factor=48, rivals_factor=24),
    "paced_small": Case(SMALL_OBJECTS, rate_min=2500, factor=25, rivals_factor=25),
}


@dataclass(frozen=True, slots=True)
class Run:
    """One copy. ``daemon_peak_bytes``: of resident memory; a rival has no daemon."""

    timing: Timing
    in_flight_max: int
    daemon_peak_bytes: int = 0


def measure_case(case: Case, options: Options) -> list[Figure]:
    """swarmcache's rate beside the target and each rival, and what it takes for that rate."""
    if options.quick:
        case = Case(case.data.tiny(), case.rate_min, QUICK_FACTOR, QUICK_FACTOR)
    if options.dilation:
        case = replace(case, factor=options.dilation, rivals_factor=options.dilation)

    ours: list[Run] = []
    theirs: dict[Rival, list[Run]] = {rival: [] for rival in choose_rivals(options)}
    for _ in range(options.choose_runs(RUNS)):
        ours.append(_run_swarmcache(case, options))
        _show_progress(case.data, "swarmcache", ours[-1])

        for rival, runs in theirs.items():
            if rival.is_installed:
                runs.append(_run_rival(case, rival))
                _show_progress(case.data, rival.name, runs[-1])

    return _figures(case, ours, theirs)


def _run_swarmcache(case: Case, options: Options) -> Run:
    objects = case.data.objects
    with (
        _dilated_bucket(objects, case.factor) as (dilation, bucket),
        room_for(objects) as directory,
        started_swarmcache(directory, options.command, _launcher(dilation)) as swarmcache,
    ):
        stopwatch = Stopwatch(dilation)
        copy = swarmcache.get(bucket, objects)
        timing = stopwatch.stop()

        objects.check_copy(copy)
        return Run(timing, bucket.traffic.in_flight_max, swarmcache.node.peak_rss_bytes())


def _run_rival(case: Case, rival: Rival) -> Run:
    objects = case.data.objects
    with (
        _dilated_bucket(objects, case.rivals_factor) as (dilation, bucket),
        room_for(objects) as directory,
    ):
        launcher = _launcher(dilation)
        stopwatch = Stopwatch(dilation)
        rival.copy(bucket, objects, directory / "copy", launcher)
        timing = stopwatch.stop()

        objects.check_copy(directory / "copy")
        return Run(timing, bucket.traffic.in_flight_max)


@contextmanager
def _dilated_bucket(objects: Objects, factor: int) -> Iterator[tuple[Dilation, PacedBucket]]:
    with dilated(factor) as dilation, PacedBucket([objects], PACE.slowed(factor)) as bucket:
        yield dilation, bucket


def _launcher(dilation: Dilation) -> Words:
    """The words before a command that is to run in dilated time."""
    script = "\n".join([*dilation.mount_lines(), 'exec "$@"'])
    return [*dilation.add_host("node"), "unshare", "--mount", "sh", "-euc", script, "sh"]


def _show_progress(data: Data, client: str, run: Run) -> None:
    took = f"{run.timing.elapsed_s:.2f} s, at most {run.in_flight_max} requests in flight"
    load = f"cores {run.timing.cores_busy_percent:.0f} % busy"
    print(f"{data.label}, {client}: {took}, {load}", file=sys.stderr, flush=True)


def _figures(case: Case, ours: Sequence[Run], theirs: dict[Rival, list[Run]]) -> list[Figure]:
    data = case.data

    def rates(runs: Sequence[Run]) -> Spread:
        return Spread.of([data.amount / run.timing.elapsed_s for run in runs])

    def loads(runs: Sequence[Run]) -> list[float]:
        return [run.timing.cores_busy_percent for run in runs]

    rate = Figure(f"{data.label}: rate", rates(ours), data.rate_unit).with_loads(loads(ours))
    figures = [rate.with_value_min(case.rate_min)]
    for rival, runs in theirs.items():
        if runs:
            beside = replace(rate, compared_with=rival.name, compared_value=rates(runs))
            figures.append(beside.with_loads(loads([*ours, *runs])))
        else:
            figures.append(rival.skipped(rate))

    in_flight = Spread.of([run.in_flight_max for run in ours])
    memory = Spread.of([run.daemon_peak_bytes / MIB for run in ours])
    return [
        *figures,
        Figure(f"{data.label}: peak of requests in flight", in_flight).with_loads(loads(ours)),
        Figure(f"{data.label}: the daemon's peak memory", memory, "MiB").with_loads(loads(ours)),
    ]
