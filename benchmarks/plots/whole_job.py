"""Draw ``whole_job --json``: ``python -m benchmarks.whole_job_plot PNG RESULTS.json...``.

It also draws the output of ``my_cluster --json``.
"""

from __future__ import annotations

import json
import re
import sys
from collections import defaultdict
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.tools.report import Spread
from benchmarks.tools.training import BASELINE, CORES_BUSY, UNITS

Panel = dict[str, dict[int, Spread]]  # by variant and number of nodes
_DRAWN = "|".join(what for what in UNITS if what != CORES_BUSY)
_FIGURE = re.compile(
    rf"(?P<nodes>\d+) nodes?(?P<rate> at [^,]+)?, (?P<variant>.+): (?P<what>{_DRAWN})"
)


def main(picture: str, *results: str) -> None:
    """One bar chart for each quantity. Bars are medians, and whiskers span all runs."""
    panels: defaultdict[tuple[str, str], Panel] = defaultdict(lambda: defaultdict(dict))
    for result in results:
        for figure in json.loads(Path(result).read_text())["figures"]:
            match = _FIGURE.fullmatch(figure["what"])
            if match and figure["compared_with"] == BASELINE:
                panel, nodes = panels[match["what"], match["rate"] or ""], int(match["nodes"])
                panel[BASELINE][nodes] = Spread(**figure["compared_value"])
                panel[match["variant"]][nodes] = Spread(**figure["value"])
    if not panels:
        sys.exit("no results of `python -m benchmarks whole_job --json` were given")
    rows = (len(panels) + 1) // 2
    plot = Figure(figsize=(9, 2.8 * rows), layout="constrained")
    for index, ((what, rate), panel) in enumerate(panels.items(), 1):
        axes = plot.add_subplot(rows, 2, index)
        axes.set(title=what + rate, xlabel="nodes", ylabel=UNITS[what])
        _draw(axes, panel)
    handles, labels = plot.axes[0].get_legend_handles_labels()
    plot.legend(handles, labels, loc="outside upper center", ncols=len(labels), frameon=False)
    plot.savefig(picture, dpi=110)


def _draw(axes: Axes, panel: Panel) -> None:
    counts, width = sorted(panel[BASELINE]), 0.9 / len(panel)
    for index, (variant, by_nodes) in enumerate(panel.items()):
        spreads, shift = by_nodes.values(), (index - (len(panel) - 1) / 2) * width
        bars = axes.bar(
            [counts.index(nodes) + shift for nodes in by_nodes],
            [each.median for each in spreads],
            width,
            yerr=[[x.median - x.min for x in spreads], [x.max - x.median for x in spreads]],
            color="silver" if variant == BASELINE else f"C{index - 1}",
            label=variant,
        )
        axes.bar_label(bars, [Spread.of([x.median]).text() for x in spreads], padding=2, size=7)
    axes.set_xticks(range(len(counts)), map(str, counts))
    axes.margins(y=0.12)
    axes.spines[["top", "right"]].set_visible(False)
