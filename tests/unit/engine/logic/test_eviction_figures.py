"""The figures of evictions, from a node's counter to the tracker's statistics."""

import tracemalloc
from random import Random

from swarmcache.engine.logic.eviction_figures import (
    GHOST_WAYS,
    EvictionCounter,
    GhostList,
    describe_evictions,
)
from swarmcache.engine.logic.tracker.statistics import TrackerStatistics, statistics_line
from swarmcache.engine.wire.control import EvictionReport, NodeIncrease


def keys(count):
    rng = Random(1)
    return [rng.randbytes(32) for _ in range(count)]


def test_a_ghost_list_keeps_the_latest_keys_in_constant_memory():
    ghosts, added = GhostList(sets=64), keys(64 * GHOST_WAYS * 8)
    ghosts.add(added[0])
    tracemalloc.start()
    try:
        for key in added:
            ghosts.add(key)
        grown_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert grown_bytes < 1024
    assert all(map(ghosts.take, added[-100:]))
    assert not any(map(ghosts.take, added[:100] + added[-100:]))


def test_one_eviction_makes_one_fetch_count():
    counter, (evicted, other) = EvictionCounter(), keys(2)
    counter.fetched(evicted, 1)
    for age_s in (-5.0, 601.0, 1e9):
        counter.evicted([evicted], 100, age_s)
    for key in (other, evicted, evicted):
        counter.fetched(key, 90)

    figures = describe_evictions(counter.totals)
    assert (figures["count"], figures["evicted_bytes"], figures["refetched_bytes"]) == (3, 300, 90)
    assert figures["ages"]["counts"] == [1, 1, 2, 2, 2, 2, 2, 2, 3]
    assert figures["ages"]["sum_s"] == 1e9 + 601


def test_the_tracker_sums_the_nodes_and_logs_the_increase():
    statistics = TrackerStatistics(1.0, 0.0)
    for now_s, evictions in enumerate(
        [EvictionReport(10, 0, (1,), 5), EvictionReport(20, 7, (1, 2), 400)]
    ):
        statistics.add_node_increase(NodeIncrease(evictions=evictions))
        statistics.add_node_increase(NodeIncrease(hit_bytes=1))
        statistics.at(now_s + 1.0)
        line = statistics_line(statistics.take_report(2))

    assert "3 evictions with 20 bytes, 7 bytes fetched again" in line
    assert statistics.since_start(2)["evictions"] == describe_evictions(
        EvictionReport(30, 7, (2, 2), 405)
    )
