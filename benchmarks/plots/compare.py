"""Draw the output of ``compare --json``: ``python -m benchmarks.plot PNG RESULTS.json...``."""

from __future__ import annotations

import json
import re
import sys
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure


def main(picture: str, *results: str) -> None:
    """One bar chart for each cluster, with the fastest tool on top."""
    cases: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for result in results:
        for figure in json.loads(Path(result).read_text())["figures"]:
            if match := re.fullmatch(r"(.+), (\w+): last node", figure["what"]):
                cases[match[1]][match[2]] = figure["value"]["median"]
    if not cases:
        sys.exit("no results of `python -m benchmarks compare --json` were given")
    plot = Figure(figsize=(4.5 * len(cases), 2.8), layout="constrained")
    for column, (case, seconds) in enumerate(cases.items(), 1):
        axes = plot.add_subplot(1, len(cases), column)
        tools = sorted(seconds, key=seconds.__getitem__, reverse=True)
        colors = ["tab:blue" if tool == "swarmcache" else "silver" for tool in tools]
        bars = axes.barh(tools, [seconds[tool] for tool in tools], color=colors)
        axes.bar_label(bars, fmt="%.1f", padding=3)
        axes.set(title=case, xlabel="seconds until the last node has the file")
        axes.margins(x=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    plot.savefig(picture, dpi=110)
