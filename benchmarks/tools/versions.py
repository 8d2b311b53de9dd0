"""Runs a benchmark with two installations in turns, and compares their figures."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from benchmarks.tools.report import Figure, Options, Spread, in_turns


def compare(
    measure: Callable[[Options], list[Figure]], options: Options, other: Path
) -> list[Figure]:
    """Each figure beside its own baseline, if it has one, and beside that of ``other``.

    ``options.runs`` is the number of turns, in each of which the benchmark has its default runs.
    """
    ours, theirs = in_turns(
        lambda: measure(replace(options, runs=None)),
        lambda: measure(replace(options, runs=None, installation=other)),
        options.runs or 1,
    )

    figures = []
    for index, first in enumerate(ours[0]):
        value = _joined([turn[index].value for turn in ours])
        overloaded = any(turn[index].overloaded for turn in (*ours, *theirs))
        figure = Figure(first.what, value, first.unit, overloaded=overloaded)

        if first.compared_with:
            baselines = [each for turn in ours if (each := turn[index].compared_value)]
            baseline = _joined(baselines) if baselines else None
            figures.append(
                replace(figure, compared_with=first.compared_with, compared_value=baseline)
            )

        other_value = _joined([turn[index].value for turn in theirs])
        figures.append(replace(figure, compared_with=str(other), compared_value=other_value))

    # A figure with several baselines is compared with ``other`` only once.
    return list(dict.fromkeys(figures))


def _joined(spreads: Sequence[Spread]) -> Spread:
    median = Spread.of([each.median for each in spreads]).median
    return Spread(median, min(each.min for each in spreads), max(each.max for each in spreads))
