"""What the site list of many nodes costs the file server."""

import math
from random import Random

import pytest

from simulations.model.cluster import Cluster
from simulations.model.settings import ClusterSettings
from simulations.model.site_list import SiteLists
from simulations.model.source_directory import FILES_PER_PACK, SourceDirectory

PACKS = 8
PACK_BYTES = 4 << 20
INTERVAL_S = 120.0
SCAN_S = 2.0


def run_until(cluster, at_s):
    cluster.engine.at(at_s, lambda _: cluster.engine.stop(), None)
    cluster.engine.run(math.inf)


def costs(cluster):
    """The nodes that the tracker counts as holders, the packs that were read, and the scans."""
    tracker = cluster.tracker
    (listed,) = tracker.machine.status(tracker.clock.read(cluster.engine.now_s))["site"]
    assert listed["oldest_check_s"] < INTERVAL_S
    packs = cluster.file_server.up.carried_bytes / PACK_BYTES
    return listed["holders"], packs, cluster.directories.scans


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "spread_s"), [(12, 0.0), (12, 30.0), pytest.param(1000, 30.0, marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
def test_nodes_that_start_together_cost_one_copy_and_one_scan_per_interval(nodes, spread_s):
    cluster = Cluster(ClusterSettings(nodes, seed=1, clock_spread_s=500.0))
    source = SourceDirectory.of_equal_packs(PACKS, PACK_BYTES // FILES_PER_PACK)
    cluster.directories.source = source
    cluster.connect_all()
    lists, rng = SiteLists(cluster, INTERVAL_S, SCAN_S), Random(1)
    for node in cluster.node_list:
        lists.start_at(1.0 + rng.uniform(0, spread_s), node)

    run_until(cluster, 0.75 * INTERVAL_S)
    assert costs(cluster) == (nodes, PACKS, 1)

    run_until(cluster, 1.75 * INTERVAL_S)
    assert costs(cluster) == (nodes, PACKS, 2)

    source.change(source.names[0], cluster.engine.now_s)
    run_until(cluster, 2.75 * INTERVAL_S)
    assert costs(cluster) == (nodes, PACKS + 1, 3)
