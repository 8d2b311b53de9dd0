"""All nodes need one cold directory at once: swarmcache beside tar through the socket pipeline.

The two take turns in one test cluster, each run with a new directory. The pipeline's stages are
connected before the clock starts, whereas swarmcache's time includes the start of each ``get``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count, product

from benchmarks.tools import broadcasts
from benchmarks.tools.box_cluster import ROUND_TRIP_MS, delayed_box, start_swarmcache
from benchmarks.tools.broadcasts import ATTRIBUTE_CACHE_S, Broadcast, last_node_s, load_figures
from benchmarks.tools.datasets import KIB, MIB, SMALL_FILE_BYTES, Dataset
from benchmarks.tools.report import Figure, Options, Spread, in_turns

NODE_COUNTS = (8, 16)
ALL_LINKS_MBIT = 320  # divided among the nodes, so that two cores can fill all links
SIZE_MIB = 64
RUNS = 1
RIVAL = "tar pipeline"


@dataclass(frozen=True, slots=True)
class Condition:
    """How a cluster differs from one with equal links."""

    server_latency_ms: float = 0.0  # added to each round trip to the file server
    middle_node_speed: float = 1.0  # the rate of one node's link, relative to the others


CONDITIONS = {
    "plain": Condition(),
    "slow_server": Condition(server_latency_ms=2.0),
    "slow_node": Condition(middle_node_speed=0.5),
}
# A case with 16 nodes takes over a minute, so --nodes or --cases must select the other two.
DEFAULT_CLUSTERS = [(8, "plain"), (8, "slow_server"), (8, "slow_node"), (16, "plain")]


def measure(options: Options) -> list[Figure]:
    """The time of the last node, for each number of nodes and each condition."""
    round_trips_ms = options.round_trips_ms or [ROUND_TRIP_MS]
    file_sizes_bytes = options.file_sizes_bytes or [SMALL_FILE_BYTES]

    figures = []
    for nodes, condition_name in _clusters(options):
        for round_trip_ms, file_bytes in product(round_trips_ms, file_sizes_bytes):
            figures += _measure_case(options, nodes, round_trip_ms, file_bytes, condition_name)
    return figures


def _clusters(options: Options) -> list[tuple[int, str]]:
    if not (options.nodes or options.cases or options.quick):
        return DEFAULT_CLUSTERS
    node_counts = options.nodes or ([2] if options.quick else NODE_COUNTS)
    return list(product(node_counts, options.choose_cases(CONDITIONS)))


def _measure_case(
    options: Options, nodes: int, round_trip_ms: float, file_bytes: int, condition_name: str
) -> list[Figure]:
    condition = CONDITIONS[condition_name]
    rate_mbit = options.rate_mbit or ALL_LINKS_MBIT // nodes
    size_bytes = (options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB
    label = (
        f"{nodes} nodes at {rate_mbit} Mbit/s and {round_trip_ms:g} ms, "
        f"{file_bytes / KIB:g} KiB, {condition_name}"
    )
    print(f"  {label}", file=sys.stderr, flush=True)

    middle = nodes // 2
    middle_mbit = rate_mbit * condition.middle_node_speed
    latency_ms = condition.server_latency_ms
    with delayed_box(nodes, rate_mbit, round_trip_ms, ATTRIBUTE_CACHE_S, latency_ms) as box:
        box.nodes[middle].shape(up_mbit=middle_mbit, down_mbit=middle_mbit)
        cluster = start_swarmcache(box, options.command)
        datasets = (
            Dataset.create(box.export / f"run{number}", size_bytes, file_bytes)
            for number in count()
        )
        ours, theirs = in_turns(
            lambda: broadcasts.by_swarmcache(cluster, next(datasets)),
            lambda: broadcasts.by_tar(box, next(datasets)),
            options.choose_runs(RUNS),
        )

    times = [Figure(f"{label}: last node", last_node_s(ours), "s", RIVAL, last_node_s(theirs))]
    if middle_mbit < rate_mbit and nodes > 1:
        # No tool is faster than the slow link, but the other nodes need not wait for it.
        our_time = _last_other_node_s(ours, middle)
        their_time = _last_other_node_s(theirs, middle)
        times.append(Figure(f"{label}: last other node", our_time, "s", RIVAL, their_time))
    return [figure.with_ratio_max(1) for figure in times] + load_figures(label, ours)


def _last_other_node_s(runs: Sequence[Broadcast], slow_node: int) -> Spread:
    others = ([*run.node_times_s[:slow_node], *run.node_times_s[slow_node + 1 :]] for run in runs)
    return Spread.of([max(times_s) for times_s in others])
