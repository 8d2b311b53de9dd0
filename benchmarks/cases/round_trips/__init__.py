"""The round trips to the file server that a job waits for in series, by how it names its files.

The server counts the longest chain of operations in which each began after the previous one had
ended. ``ways.py`` has the command for each *way* of naming the files. In the states ``cold``,
``peer`` and ``cached``, no node, another node or this node has them. Only a cold ``run`` starts its
own daemon. The ways ``end_*`` count only from the end of the job's command.

The file server is ``testbed/slowfs.c``. Each node has its own mount, whose cached names and
attributes are dropped before a measurement. The method has these errors:

- The chain is exact for a serial loop. It is too long if operations could overlap but the client
  lacks the CPU time to issue them, so use an idle machine or a higher ``--round-trip-ms``.
- ``--round-trip-ms 0 10`` adds a second estimate: the difference of the two wall times, divided by
  that of the latencies. It is noisy, and misses the waits that overlap with computing.
- The kernel caches attributes for 3 s. A further pass over the files costs operations only if it
  comes later than that, so the counts can grow with the latency and the number of files.
- Unlike on NFSv4, a close is free, and a listing brings no attributes. FUSE also fetches a
  directory's attributes again after each change in it, which adds to the counts for writes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace

from benchmarks.cases.round_trips.site import Sample, Site
from benchmarks.cases.round_trips.ways import STATES, WAYS, Way
from benchmarks.tools.datasets import MIB
from benchmarks.tools.report import Figure, Options, Spread

CASES = (*WAYS, *STATES)
FEW_FILES, MANY_FILES, QUICK_FILES = 400, 4000, 8
FILE_BYTES = 20_000
LATENCY_MS = 10.0  # well above the CPU time per file, which would otherwise lengthen the chain


def measure(options: Options) -> list[Figure]:
    """Round trips and operations per file, for each selected size, way and state."""
    file_bytes = options.size_mib * MIB if options.size_mib else FILE_BYTES
    figures = []
    for files, names in _ways_by_size(options).items():
        with ExitStack() as stack:
            site = Site(options.command, files, file_bytes, stack)
            for name in names:
                figures += _measure_way(site, f"{name} of {files}", WAYS[name], files, options)
    return figures


def _ways_by_size(options: Options) -> dict[int, list[str]]:
    """The selected ways. To save time, the serial ones get many files only with ``--files``."""
    names = options.choose_cases(WAYS)
    if options.files or options.quick:
        return {options.files or QUICK_FILES: names}
    return {FEW_FILES: names, MANY_FILES: [name for name in names if not WAYS[name].serial]}


def _states(way: Way, files: int, options: Options) -> list[str]:
    """The selected states of a way. By default, many files have only the first, to save time."""
    if files >= MANY_FILES and set(STATES).isdisjoint(options.cases):
        return [way.states[0]]
    return [state for state in options.choose_cases(STATES) if state in way.states]


def _measure_way(site: Site, label: str, way: Way, files: int, options: Options) -> list[Figure]:
    """The counts at the highest latency. A lower one adds the round trips that the times imply."""
    states = _states(way, files, options)
    latencies_ms = options.round_trips_ms or [LATENCY_MS]
    low_ms, high_ms = min(latencies_ms), max(latencies_ms)

    slow_runs, fast_runs = [], []
    for _ in range(options.choose_runs(1)):
        slow_runs.append(site.samples(way, states, high_ms))
        if low_ms < high_ms:
            fast_runs.append(site.samples(way, states, low_ms))

    figures = []
    for state in states:
        slow = [run[state] for run in slow_runs]
        trips, operations = _figures(f"{label}, {state}", way, slow, files)

        if fast_runs:
            fast = [run[state] for run in fast_runs]
            by_time = _round_trips_by_time(slow, fast, high_ms - low_ms, files)
            trips = replace(trips, compared_with="by time", compared_value=by_time)

        progress = f"{trips.value.text()} and {operations.value.text()}, {slow[0].elapsed_s:.1f} s"
        print(f"  {label}, {state}: {progress}", file=sys.stderr, flush=True)
        figures += [trips, operations]
    return figures


def _figures(label: str, way: Way, samples: Sequence[Sample], files: int) -> tuple[Figure, Figure]:
    def per_file(what: str, counts: list[int], target: float | None) -> Figure:
        figure = Figure(f"{label}: {what} per file", Spread.of([each / files for each in counts]))
        return figure if target is None else figure.with_value_max(target)

    return (
        per_file("round trips", [each.round_trips for each in samples], way.round_trips_max),
        per_file("operations", [each.operations for each in samples], way.operations_max),
    )


def _round_trips_by_time(
    slow: Sequence[Sample], fast: Sequence[Sample], added_ms: float, files: int
) -> Spread:
    """The time that ``added_ms`` of latency adds per file, in units of that latency."""
    added_s = [one.elapsed_s - other.elapsed_s for one, other in zip(slow, fast, strict=True)]
    return Spread.of([each * 1000 / added_ms / files for each in added_s])
