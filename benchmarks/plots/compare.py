"""Draw time against nodes: ``python -m benchmarks.plot SVG RESULTS.json...``.

The results are from ``compare --json`` or ``my_cluster --case one_file --json``. The picture has
its own background, and follows the reader's light or dark theme.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.tools.one_file import LAST_NODE, NO_CACHE, OURS
from benchmarks.tools.report import Spread

Times = Mapping[str, Mapping[int, float]]  # median seconds, by tool and number of nodes

_FIGURE = re.compile(
    r"(?P<size>\d+ MiB)(?: at (?P<rate>\d+ Mbit/s) and \S+ ms)?,"
    rf" (?P<nodes>\d+) nodes?, (?P<tool>\w+): {LAST_NODE}"
)
_LABELS = {NO_CACHE: "no cache", OURS: "swarmcache get", "pipeline": "socket pipeline"}
_CLASSES = {NO_CACHE: "load", OURS: "ours", "pipeline": "rival dashed"}

# In pixels.
WIDTH, HEIGHT = 880, 400
LEFT, RIGHT, TOP, BOTTOM = 76, 650, 66, 336  # the edges of the axes
LINE_HEIGHT = 20
TICK_DISTANCE_MIN = 24

_STYLE = """<style>
  svg { --panel: #f4f6f9; --grid: #d5dae2; --ink: #1c2430;
        --load: #c93c2c; --ours: #0b7a5b; --rival: #5b6777 }
  @media (prefers-color-scheme: dark) {
    svg { --panel: #262c37; --grid: #414a59; --ink: #e8ecf2;
          --load: #ff8574; --ours: #4fd1a5; --rival: #aab4c2 }
  }
  svg { color: var(--ink, #1c2430) }
  text, circle { fill: currentColor }
  polyline { fill: none; stroke: currentColor; stroke-width: 2 }
  line { stroke: var(--grid, #d5dae2) }
  rect { fill: var(--panel, #f4f6f9) }
  .heading { font-size: 19px; font-weight: 600 }
  .load { color: var(--load, #c93c2c) }
  .rival { color: var(--rival, #5b6777) }
  .dashed polyline { stroke-dasharray: 6 4 }
  .ours { color: var(--ours, #0b7a5b); font-weight: 600 }
  .ours polyline { stroke-width: 3.5 }
</style>"""


@dataclass(frozen=True, slots=True)
class _Axes:
    """Two linear scales that begin at zero, with the values of their ticks."""

    node_counts: Sequence[int]
    ticks_s: Sequence[float]

    def x(self, nodes: int) -> float:
        return round(LEFT + (RIGHT - LEFT) * nodes / self.node_counts[-1], 1)

    def y(self, time_s: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * time_s / self.ticks_s[-1], 1)


def main(picture: str, *results: str) -> None:
    """Write one line for each tool. Raises OSError, and ValueError for unsuitable arguments."""
    if not picture.endswith(".svg"):
        raise ValueError(f"{picture}: expected the name of an SVG file")

    title, times = _read(results)
    Path(picture).write_text("\n".join(_picture(title, times)) + "\n")


def _read(results: Sequence[str]) -> tuple[str, Times]:
    """The title and the times of results that differ only in their tools and numbers of nodes."""
    titles = set()
    times: defaultdict[str, dict[int, float]] = defaultdict(dict)
    for result in results:
        for figure in json.loads(Path(result).read_text())["figures"]:
            if not (match := _FIGURE.fullmatch(figure["what"])):
                continue
            if figure.get("overloaded"):
                raise ValueError(f"{result}: {figure['what']} is no result: the cores were full")

            by_nodes, nodes = times[match["tool"]], int(match["nodes"])
            if nodes in by_nodes:
                raise ValueError(f"{result}: a second time for {match['tool']} on {nodes} nodes")
            by_nodes[nodes] = figure["value"]["median"]

            links = f", on links of {match['rate']}" if match["rate"] else ""
            titles.add(f"Time until all nodes have one file of {match['size']}{links}")

    if len(titles) != 1:
        raise ValueError(f"expected results for one file size and link rate, not {len(titles)}")
    return titles.pop(), times


def _picture(title: str, times: Times) -> Iterator[str]:
    node_counts = sorted({nodes for by_nodes in times.values() for nodes in by_nodes})
    longest_s = max(max(by_nodes.values()) for by_nodes in times.values())
    axes = _Axes(node_counts, _round_ticks(longest_s))

    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}"'
        f' viewBox="0 0 {WIDTH} {HEIGHT}" role="img"'
        ' font-family="system-ui, Helvetica, Arial, sans-serif" font-size="15">'
    )
    yield f"<title>{title}</title>"
    yield _STYLE
    yield f'<rect width="{WIDTH}" height="{HEIGHT}" rx="10"/>'
    yield f'<text class="heading" x="{WIDTH // 2}" y="36" text-anchor="middle">{title}</text>'
    yield from _scales(axes)
    yield from _lines(axes, times)
    yield "</svg>"


def _round_ticks(highest: float) -> list[float]:
    """At most six steps of a round size, from zero to at least ``highest``."""
    power = 10.0 ** math.floor(math.log10(highest / 6))
    step = next(each * power for each in (1, 2, 5, 10) if 6 * each * power >= highest)
    return [index * step for index in range(math.ceil(highest / step) + 1)]


def _scales(axes: _Axes) -> Iterator[str]:
    for time_s in axes.ticks_s:
        y = axes.y(time_s)
        yield f'<line x1="{LEFT}" y1="{y}" x2="{RIGHT}" y2="{y}"/>'
        yield f'<text x="{LEFT - 10}" y="{y}" dy="5" text-anchor="end">{time_s:g} s</text>'

    previous_x = -math.inf
    for nodes in axes.node_counts:
        x = axes.x(nodes)
        if x - previous_x >= TICK_DISTANCE_MIN:
            yield f'<text x="{x}" y="{BOTTOM + 22}" text-anchor="middle">{nodes}</text>'
            previous_x = x
    yield f'<text x="{(LEFT + RIGHT) // 2}" y="{BOTTOM + 46}" text-anchor="middle">nodes</text>'


def _lines(axes: _Axes, times: Times) -> Iterator[str]:
    """Each line has its name and last time at its end. The slowest tool is drawn last."""
    last_s = {tool: by_nodes[max(by_nodes)] for tool, by_nodes in times.items()}
    label_ys = _label_ys(axes, last_s)
    for tool in sorted(times, key=last_s.__getitem__):
        points = [(axes.x(nodes), axes.y(time_s)) for nodes, time_s in sorted(times[tool].items())]
        last_x, label_y = points[-1][0], label_ys[tool]
        label = f"{_LABELS.get(tool, tool)}: {Spread.of([last_s[tool]]).text('s')}"
        path = " ".join(f"{x},{y}" for x, y in points)

        yield f'<g class="{_CLASSES.get(tool, "rival")}">'
        yield f'  <polyline points="{path}"/>'
        yield from (f'  <circle cx="{x}" cy="{y}" r="3.5"/>' for x, y in points)
        yield f'  <text x="{last_x:g}" y="{label_y:g}" dx="12" dy="5">{label}</text>'
        yield "</g>"


def _label_ys(axes: _Axes, last_s: Mapping[str, float]) -> dict[str, float]:
    """The height of each tool's label. It moves down if that of a slower tool is too near."""
    label_ys = {}
    y = -math.inf
    for tool in sorted(last_s, key=last_s.__getitem__, reverse=True):
        y = max(axes.y(last_s[tool]), y + LINE_HEIGHT)
        label_ys[tool] = y
    return label_ys
