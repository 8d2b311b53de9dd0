"""Each feature through each interface, on a small and a large input, beside doing it by hand.

``table.py`` has the features. ``--cases`` selects among them, among the sizes ``small`` and
``large``, and among two file servers:

- ``in_memory`` costs no time. The CPU time and the bytes read are those of all processes, until the
  daemons are idle again. Most figures are the median of three runs.
- ``slow_server`` takes 1 ms per operation (``testbed/slowfs.c``). The node has forgotten its names
  and attributes. The time is that of the command, from one run with at most 10,000 files.

``--cases main`` measures only the figures that the manual has. ``--files`` and ``--size-mib``
replace the large input. Each figure goes to stderr at once, as a row of the manual's table.
"""

from __future__ import annotations

import os
import shutil
import sys
from contextlib import ExitStack

from benchmarks.cases.features.site import Cost, Site
from benchmarks.cases.features.table import CPU, FEATURES, READ, SENT, TIME, Feature, Input
from benchmarks.tools.datasets import MIB
from benchmarks.tools.processes import adopting_orphans
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from testbed.loopback import only_loopback
from testbed.slow_server import unshare_mounts

SMALL, LARGE = SIZES = ("small", "large")
IN_MEMORY, SLOW_SERVER = SERVERS = ("in_memory", "slow_server")
MAIN = "main"
CASES = (*FEATURES, *SIZES, *SERVERS, MAIN)
_FIGURES = {IN_MEMORY: (CPU, READ, SENT), SLOW_SERVER: (TIME,)}
SLOW_FILES_MAX = 10_000  # by hand, each file takes 1 to 10 ms there
_UNITS = {CPU: "s", READ: "MB", SENT: "%", TIME: "s"}


def measure(options: Options) -> list[Figure]:
    """The figures of each selected feature, size and server."""
    if os.geteuid() != 0 or not shutil.which("rsync"):
        raise Skipped("needs root and rsync")

    unshare_mounts()
    with only_loopback(), adopting_orphans():
        return [
            figure
            for name in options.choose_cases(FEATURES)
            for size in _sizes(options)
            for server in options.choose_cases(SERVERS)
            for figure in _measure(name, size, server, options)
        ]


def _sizes(options: Options) -> list[str]:
    if options.files or options.size_mib or (MAIN in options.cases and not options.quick):
        return [LARGE]
    return [SMALL] if options.quick else options.choose_cases(SIZES)


def _input(feature: Feature, size: str, server: str, options: Options) -> Input:
    files, file_bytes, files_per_directory = feature.large if size == LARGE else feature.small
    if server == SLOW_SERVER:
        files = min(files, SLOW_FILES_MAX)
    if files > 1:
        files = options.files or files
    return Input(
        files, options.size_mib * MIB if options.size_mib else file_bytes, files_per_directory
    )


def _measure(name: str, size: str, server: str, options: Options) -> list[Figure]:
    feature = FEATURES[name]
    wanted = feature.main if MAIN in options.cases else feature.figures
    kinds = [kind for kind in _FIGURES[server] if kind in wanted]
    if not kinds:
        return []

    given = _input(feature, size, server, options)
    with ExitStack() as stack:
        site = Site(options.command, feature, given, stack, is_slow=server == SLOW_SERVER)
        runs = options.choose_runs(feature.runs if server == IN_MEMORY else 1)
        ours, theirs = _costs(site, feature, runs)

    figures = []
    described = f"{given.files:,} of {given.file_bytes / 1000:,.0f} kB"
    for kind in kinds:
        figure = _figure(f"{name}, {described}: {kind}", kind, feature, ours, theirs)
        print(f"| `{name}` | {described} | {kind} | {_cells(figure)} |", file=sys.stderr)
        has_target = size == LARGE and given.files == _input(feature, size, server, Options()).files
        figures.append(_with_target(figure, kind, feature) if has_target else figure)
    return figures


def _costs(site: Site, feature: Feature, runs: int) -> tuple[list[Cost], list[Cost]]:
    """The costs of each run with swarmcache, and by hand."""
    if feature.is_warm:
        site.run(feature.script)
        site.run(feature.by_hand.script.replace("$D/", "$ORIGINAL/"))  # to save time

    ours, theirs = [], []
    for _ in range(runs):
        site.prepare()
        theirs.append(site.cost(feature.by_hand.script, uses_daemons=False))
        ours.append(site.cost(feature.script, uses_daemons=True))
    site.run(feature.check)
    return ours, theirs


def _figure(what: str, kind: str, feature: Feature, ours: list[Cost], theirs: list[Cost]) -> Figure:
    value = Spread.of([cost[kind] for cost in ours])
    if kind == SENT:  # only daemons count it
        return Figure(what, value, _UNITS[kind])
    by_hand = Spread.of([cost[kind] for cost in theirs])
    return Figure(what, value, _UNITS[kind], feature.by_hand.name, by_hand)


def _with_target(figure: Figure, kind: str, feature: Feature) -> Figure:
    target = feature.main.get(kind)
    if target is None:
        return figure
    return figure.with_value_max(target) if kind == SENT else figure.with_ratio_max(target)


def _cells(figure: Figure) -> str:
    """The medians and their ratio, as cells of a Markdown table."""

    def median(spread: Spread) -> str:
        return Spread.of([spread.median]).text(figure.unit)

    if figure.compared_value is None or figure.ratio is None:
        return f"{median(figure.value)} | |"
    by_hand = f"`{figure.compared_with}`: {median(figure.compared_value)}"
    return f"{median(figure.value)} | {by_hand} | {figure.ratio:.{1 if figure.ratio >= 1 else 2}f}"
