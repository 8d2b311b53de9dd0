"""Eviction in the simulator: holder queries, and the reads that they save."""

from __future__ import annotations

import math

import pytest

from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.disk_work import QUERY_MAX_S
from simulations.model.processes import Processes
from simulations.model.settings import ClusterSettings
from simulations.scenarios.workloads import working_set
from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.upkeep import replicas_elsewhere

MIB = 1 << 20


class Site:
    """A node that has space for two files and gets three, a second apart.

    ``others``: the files that a second node gets first.
    """

    def __init__(self, others: list[int], policy: str = "cluster") -> None:
        settings = ClusterSettings(2, 1, originals=True, disk_bytes=2.5 * MIB, policy=policy)
        self.cluster = Cluster(settings)
        self.versions = [FileVersion(b"/export/%d" % number, MIB, 0) for number in range(3)]
        for version in self.versions:
            self.cluster.file_server.current[version.path] = version
        self.node, other = self.cluster.node_list
        clients = Clients(self.cluster)
        for number in range(3):
            clients.want_at(4.0 + number, Client(self.node, self.versions[number].path))
        for number in others:
            clients.want_at(1.0 + number, Client(other, self.versions[number].path))
        self.cluster.connect_all()

    def held_at(self, at_s: float) -> list[int]:
        """The files that the node has or has reserved space for at this time."""
        engine = self.cluster.engine
        engine.at(at_s, lambda _: engine.stop(), None)
        engine.run(math.inf)
        replicas = self.node.disk.replicas
        return [number for number in range(3) if self.versions[number].version_id in replicas]


def test_a_node_first_evicts_files_that_a_peer_holds() -> None:
    assert Site([1]).held_at(6.5) == [0, 2]
    assert Site([0, 1]).held_at(6.5) == [1, 2]
    assert Site([1], "lru").held_at(6.5) == [1, 2]


def test_the_query_to_a_hung_tracker_has_the_daemons_timeout() -> None:
    assert QUERY_MAX_S == replicas_elsewhere.ANSWER_MAX_S
    site = Site([1])
    site.cluster.engine.at(5.9, lambda _: Processes(site.cluster).stop_tracker(), None)

    assert site.held_at(6.0 + 0.99 * QUERY_MAX_S) == [0, 1]
    assert site.held_at(6.0 + 1.01 * QUERY_MAX_S) == [1, 2]


def test_eviction_does_not_wait_for_a_dead_tracker() -> None:
    site = Site([1])
    site.cluster.engine.at(5.0, lambda _: Processes(site.cluster).kill_tracker(), None)

    assert site.held_at(6.01) == [1, 2]


@pytest.mark.slow
def test_the_cluster_policy_rereads_much_less_than_lru() -> None:
    """40 files of skewed popularity, on four disks that together hold each file once."""
    lru, cluster = (
        working_set(ClusterSettings(nodes=4, seed=2, policy=policy), 64 * MIB)
        for policy in ("lru", "cluster")
    )

    assert lru.amplification > 1.5
    assert cluster.amplification < 1.2
    assert cluster.requests == lru.requests
