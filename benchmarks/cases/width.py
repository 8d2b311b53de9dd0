"""How the CPU time of a daemon and of the tracker grows with the number of nodes.

All nodes get one cold dataset at once, on loopback and tmpfs. Times are per GB delivered, which is
the dataset's size times the number of nodes. The baseline is the smallest cluster of the same run.
Many daemons on few cores evict each other from the CPU's caches, which inflates their times.

The settings are the defaults, but for the limits of the cache's space.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from benchmarks.tools.datasets import MIB, SHAPES, Dataset
from benchmarks.tools.local_cluster import (
    LocalCluster,
    children_cpu_s,
    process_user_s,
)
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.used_memory import leave_memory

TMPFS = Path("/dev/shm")
NODE_COUNTS = (4, 16, 32)
SIZE_MIB = 128
QUICK_SIZE_MIB = 16  # enough for several clock ticks of user time
RUNS = 1

DAEMON_USER = "a daemon's user time"
TRACKER = "the tracker's CPU time"
GROWTH_MAX = 2
TRACKER_MAX_S_PER_GB = 0.04

Costs = dict[str, float]  # by the name of the figure


def measure(options: Options) -> list[Figure]:
    """The costs for each shape of the data and each number of nodes."""
    node_counts = sorted(options.nodes or ([2] if options.quick else NODE_COUNTS))
    size_bytes = (options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)) * MIB
    shapes = options.choose_cases(SHAPES) * options.choose_runs(RUNS)

    needed_bytes = (node_counts[-1] + len(shapes) + 1) * size_bytes
    if not TMPFS.is_dir() or shutil.disk_usage(TMPFS).free < needed_bytes:
        raise Skipped(f"needs {needed_bytes // MIB} MiB in {TMPFS}")

    runs: dict[str, dict[int, list[Costs]]] = {shape: defaultdict(list) for shape in shapes}
    with tempfile.TemporaryDirectory(prefix="swarmcache-", dir=TMPFS) as sources:
        datasets = [
            (shape, Dataset.create(Path(sources, str(number)), size_bytes, SHAPES[shape]))
            for number, shape in enumerate(shapes)
        ]
        for nodes in node_counts:
            with (
                tempfile.TemporaryDirectory(prefix="swarmcache-", dir=TMPFS) as caches,
                LocalCluster(Path(caches), nodes, command=options.command) as cluster,
            ):
                for shape, dataset in datasets:
                    print(f"  {shape}, {nodes} nodes", file=sys.stderr, flush=True)
                    leave_memory(Path(caches), nodes * size_bytes)
                    runs[shape][nodes].append(_costs_per_gb(cluster, dataset))
    return [figure for shape in runs for figure in _figures(shape, runs[shape])]


def _costs_per_gb(cluster: LocalCluster, dataset: Dataset) -> Costs:
    """Get the dataset on all nodes at once; then check and remove the copies."""
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        before = _cpu_times_s(cluster)
        copies = list(pool.map(lambda node: node.get(dataset.path)[0], cluster.nodes))
        after = _cpu_times_s(cluster)

        list(pool.map(dataset.check_copy, copies))
        list(pool.map(lambda node: node.remove(dataset.path), cluster.nodes))

    delivered_gb = len(copies) * dataset.size_bytes / 1e9
    return {name: (after[name] - before[name]) / delivered_gb for name in after}


def _cpu_times_s(cluster: LocalCluster) -> Costs:
    """The times so far, each summed over all processes of its kind."""
    return {
        DAEMON_USER: sum(process_user_s(node.pid) for node in cluster.nodes),
        "a daemon's CPU time": sum(family_cpu_s(node.pid) for node in cluster.nodes),
        "a client's CPU time": children_cpu_s(),
        TRACKER: family_cpu_s(cluster.tracker_pid),
    }


def _figures(shape: str, runs_by_nodes: dict[int, list[Costs]]) -> list[Figure]:
    fewest = min(runs_by_nodes)
    figures = []
    for name in runs_by_nodes[fewest][0]:
        baseline = Spread.of([costs[name] for costs in runs_by_nodes[fewest]])
        for nodes, runs in runs_by_nodes.items():
            cost = Spread.of([costs[name] for costs in runs])
            figure = Figure(f"{shape}, {nodes} nodes: {name}", cost, "s/GB")
            if nodes > fewest:
                figure = replace(figure, compared_with=f"{fewest} nodes", compared_value=baseline)
                if name == DAEMON_USER:
                    figure = figure.with_ratio_max(GROWTH_MAX)
            if name == TRACKER and nodes >= max(NODE_COUNTS):
                met = cost.median <= TRACKER_MAX_S_PER_GB
                figure = replace(figure, target=f"<= {TRACKER_MAX_S_PER_GB}", met=met)
            figures.append(figure)
    return figures
