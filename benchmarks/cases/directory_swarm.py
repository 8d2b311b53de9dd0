"""Eight nodes get a cold directory: its time over that of one file of the same size.

The links are slow, so that the ratio shows how well the swarm uses them, not what a file costs in
CPU time. ``width.py`` and ``sizes.py`` measure that.
"""

from __future__ import annotations

import sys
from itertools import product

from benchmarks.tools import broadcasts
from benchmarks.tools.box_cluster import ROUND_TRIP_MS, delayed_box, start_swarmcache
from benchmarks.tools.broadcasts import ATTRIBUTE_CACHE_S, Broadcast, last_node_s, load_figures
from benchmarks.tools.datasets import MIB, ONE_FILE, SHAPES, Dataset
from benchmarks.tools.report import Figure, Options, Spread
from testbed.box import Box

NODES = 8
RATE_MBIT = 80
SIZE_MIB = 160
RUNS = 1
RATIO_MAX = 1.15


def measure(options: Options) -> list[Figure]:
    """The time of the last node for one file, and for each selected directory."""
    node_counts = options.nodes or [2 if options.quick else NODES]
    rate_mbit = options.rate_mbit or RATE_MBIT
    size_bytes = (options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB
    bound_s = size_bytes * 8 / (rate_mbit * 1e6)

    figures = []
    for nodes, round_trip_ms in product(node_counts, options.round_trips_ms or [ROUND_TRIP_MS]):
        with delayed_box(nodes, rate_mbit, round_trip_ms, ATTRIBUTE_CACHE_S) as box:
            runs_by_shape = _run(box, size_bytes, options)
        label = f"{nodes} nodes at {rate_mbit} Mbit/s and {round_trip_ms:g} ms"
        figures += _figures(label, runs_by_shape, bound_s)
    return figures


def _run(box: Box, size_bytes: int, options: Options) -> dict[str, list[Broadcast]]:
    cluster = start_swarmcache(box, options.command)
    shapes = [ONE_FILE, *options.choose_cases(SHAPES)]
    runs_by_shape: dict[str, list[Broadcast]] = {shape: [] for shape in shapes}
    for number in range(options.choose_runs(RUNS)):
        for shape, runs in runs_by_shape.items():
            print(f"  {shape}", file=sys.stderr, flush=True)
            dataset = Dataset.create(box.export / f"{shape}{number}", size_bytes, SHAPES[shape])
            runs.append(broadcasts.by_swarmcache(cluster, dataset))
    return runs_by_shape


def _figures(label: str, runs_by_shape: dict[str, list[Broadcast]], bound_s: float) -> list[Figure]:
    one_file = last_node_s(runs_by_shape[ONE_FILE])
    figures = []
    for shape, runs in runs_by_shape.items():
        what = f"{label}, {shape}: last node"
        last = last_node_s(runs)
        if shape == ONE_FILE:
            figures.append(Figure(what, last, "s", "fluid bound", Spread.of([bound_s])))
        else:
            figures.append(Figure(what, last, "s", ONE_FILE, one_file).with_ratio_max(RATIO_MAX))
        figures += load_figures(f"{label}, {shape}", runs)
    return figures
