"""Results with their baselines and targets, and the table that shows them.

A missed target is reported but is not an error. A measurement and its baseline alternate, so that a
temporary slowdown of the machine affects both.
"""

from __future__ import annotations

import os
import platform
import statistics
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

Result = TypeVar("Result")

# Above this mean load, a run measures this machine instead of the emulated cluster.
CORES_BUSY_MAX_PERCENT = 85


class Skipped(Exception):
    """This machine cannot run a benchmark; the message says why."""


@dataclass(frozen=True, slots=True)
class Options:
    """The command-line options. ``quick`` selects tiny sizes, whose results mean nothing."""

    runs: int | None = None
    quick: bool = False
    files: int | None = None
    rate_mbit: int | None = None
    size_mib: int | None = None
    round_trips_ms: Sequence[float] = ()
    tools: Sequence[str] = ()
    nodes: Sequence[int] = ()
    cases: Sequence[str] = ()
    installation: Path | None = None
    server_rates_mbit: Sequence[int] = ()
    no_wait: bool = False
    no_rsync: bool = False
    minutes: float | None = None
    seed: int = 1
    dilation: int | None = None

    @property
    def command(self) -> Path:
        """The ``swarmcache`` command of the virtual environment under test."""
        return (self.installation or Path(sys.prefix)).absolute() / "bin" / "swarmcache"

    def choose_cases(self, known: Collection[str]) -> list[str]:
        """The selected cases of a benchmark; all, if none of them is selected."""
        return [case for case in known if case in self.cases] or list(known)

    def choose_runs(self, usual: int) -> int:
        """The number of repetitions, given the benchmark's default."""
        return self.runs or (1 if self.quick else usual)


@dataclass(frozen=True, slots=True)
class Spread:
    """Median, smallest and largest value of several runs."""

    median: float
    min: float
    max: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Summarize one or more values."""
        return cls(statistics.median(values), min(values), max(values))

    def text(self, unit: str = "") -> str:
        """For the table, such as ``12.1 (11.8..13.0) ms``; one value is shown alone."""
        shown = _number(self.median)
        if self.min != self.max:
            shown += f" ({_number(self.min)}..{_number(self.max)})"
        return f"{shown} {unit}".rstrip()


@dataclass(frozen=True, slots=True)
class Figure:
    """One line of the table.

    ``unit`` is that of ``value`` and ``compared_value``; ``ratio`` is their quotient.
    ``met`` is None where there is no target. An ``overloaded`` figure is no result.
    """

    what: str
    value: Spread
    unit: str = ""
    compared_with: str = ""
    compared_value: Spread | None = None
    target: str = ""
    met: bool | None = None
    overloaded: bool = False

    @property
    def ratio(self) -> float | None:
        """The ratio of the medians; None without a baseline, or if it is zero."""
        if self.compared_value is None or self.compared_value.median == 0:
            return None
        return self.value.median / self.compared_value.median

    def with_ratio_max(self, ratio_max: float) -> Figure:
        """This figure, with the target that its ratio is at most ``ratio_max``."""
        met = self.ratio is not None and self.ratio <= ratio_max
        return replace(self, target=f"ratio <= {ratio_max}", met=met)

    def with_value_max(self, value_max: float) -> Figure:
        """This figure, with the target that its median is at most ``value_max``."""
        target = f"<= {value_max} {self.unit}".rstrip()
        return replace(self, target=target, met=self.value.median <= value_max)

    def with_value_min(self, value_min: float) -> Figure:
        """This figure, with the target that its median is at least ``value_min``."""
        target = f">= {value_min} {self.unit}".rstrip()
        return replace(self, target=target, met=self.value.median >= value_min)

    def with_loads(self, cores_busy_percents: Iterable[float]) -> Figure:
        """This figure, marked as no result if one of its runs has overloaded the cores."""
        busiest_percent = max(cores_busy_percents, default=0)
        return replace(self, overloaded=busiest_percent > CORES_BUSY_MAX_PERCENT)

    def verdict(self) -> str:
        """Whether the target is met, as text."""
        if self.overloaded:
            return f"NO RESULT: cores over {CORES_BUSY_MAX_PERCENT} % busy"
        return "" if self.met is None else "met" if self.met else "NOT MET"

    def as_dict(self) -> dict[str, Any]:
        """For ``--json``."""
        compared = self.compared_value
        return {
            "what": self.what,
            "unit": self.unit,
            "value": _spread_dict(self.value),
            "compared_with": self.compared_with,
            "compared_value": _spread_dict(compared) if compared is not None else None,
            "ratio": self.ratio,
            "target": self.target,
            "met": None if self.overloaded else self.met,
            "overloaded": self.overloaded,
        }


def in_turns(
    first: Callable[[], Result], second: Callable[[], Result], pairs: int
) -> tuple[list[Result], list[Result]]:
    """Measure both ``pairs`` times; they take turns at going first. The results of each."""
    results: tuple[list[Result], list[Result]] = ([], [])
    for pair in range(pairs):
        order = (0, 1) if pair % 2 == 0 else (1, 0)
        for index in order:
            results[index].append((first, second)[index]())
    return results


def machine() -> dict[str, Any]:
    """Describe this machine. The load average shows whether it was otherwise busy."""
    return {
        "cores": os.cpu_count(),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load_1min": round(os.getloadavg()[0], 2),
    }


HEADINGS = ("what", "value", "compared with", "ratio", "target", "met?")


def table(figures: Sequence[Figure]) -> str:
    """The figures as lines of text, a column as wide as its widest cell."""
    rows = [HEADINGS, *(_cells(figure) for figure in figures)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(HEADINGS))]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]
    return "\n".join([lines[0], "-" * len(lines[0]), *lines[1:]])


def _cells(figure: Figure) -> tuple[str, ...]:
    compared = figure.compared_with
    if figure.compared_value is not None:
        compared = f"{compared}: {figure.compared_value.text(figure.unit)}"
    ratio = "" if figure.ratio is None else f"{figure.ratio:.2f}"
    value = figure.value.text(figure.unit)
    return (figure.what, value, compared, ratio, figure.target, figure.verdict())


def _number(value: float) -> str:
    """Format with about three significant digits, keeping all before the decimal point."""
    digits = 0 if abs(value) >= 100 else 1 if abs(value) >= 10 else 2 if abs(value) >= 0.1 else 3
    return f"{value:.{digits}f}"


def _spread_dict(spread: Spread) -> dict[str, float]:
    return {"median": spread.median, "min": spread.min, "max": spread.max}
