"""Draw the output of ``sizes --json``: ``python -m benchmarks.sizes_plot PNG RESULTS.json...``.

Each file of results is one line, named after the file.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.cases.sizes import GIB, KIB, MIB, PYTHON, TIME

_UNITS = {"KiB": KIB, "MiB": MIB}
_TICKS = {4 * KIB: "4 KiB", 64 * KIB: "64 KiB", MIB: "1 MiB", 32 * MIB: "32 MiB", GIB: "1 GiB"}
_TITLES = {TIME: "time over tar | tee | tar", PYTHON: "a daemon's Python, s per GB"}


def main(picture: str, *results: str) -> None:
    """The time and Python's cost by the size of the files."""
    plot = Figure(figsize=(9, 3.2), layout="constrained")
    for column, (what, title) in enumerate(_TITLES.items(), 1):
        axes = plot.add_subplot(1, len(_TITLES), column)
        for result in map(Path, results):
            axes.plot(*zip(*_points(result, what), strict=True), marker="o", label=result.stem)
        axes.set(title=title, xlabel="file size", xscale="log", ylim=(0, None))
        axes.set_xticks(list(_TICKS), list(_TICKS.values()))
        axes.minorticks_off()
        axes.grid(axis="y", color="gainsboro")
        axes.spines[["top", "right"]].set_visible(False)
        if len(results) > 1:
            axes.legend(frameon=False)
    plot.savefig(picture, dpi=110)


def _points(result: Path, what: str) -> list[tuple[float, float]]:
    points = [
        (float(match[1]) * _UNITS[match[2]], figure["ratio"] or figure["value"]["median"])
        for figure in json.loads(result.read_text())["figures"]
        if (match := re.fullmatch(rf"\d+ x (\S+) (\w+): {what}", figure["what"]))
    ]
    return sorted(points) or sys.exit(f"{result}: not from `python -m benchmarks sizes --json`")
