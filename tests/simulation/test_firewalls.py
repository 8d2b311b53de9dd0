"""Nodes that the tracker reaches and their peers do not."""

from dataclasses import replace

import pytest

from simulations.campaign.planted_bugs import PlantedBug, find
from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.faults import Fault, Faults
from simulations.model.settings import ClusterSettings
from swarmcache.chunks import FileVersion

MIB = 1 << 20
STALL_S = 5.0
REJECTS, DROPS = 0.0, 1.0
SETTINGS = ClusterSettings(nodes=2, seed=1, node_rate=1e8, file_server_rate=1e8, originals=True)


class Site:
    """A cluster with one firewall rule, in which ``holder`` has cached all files."""

    def __init__(self, kind, mode, sizes_bytes, *, nodes=2, holder=0, duration_s=1000.0):
        self.cluster = Cluster(replace(SETTINGS, nodes=nodes, check_every=1))
        self.clients = Clients(self.cluster)
        self.others = list(self.cluster.node_list)
        self.holder = self.others.pop(holder)
        Faults(self.cluster, [Fault(0.0, kind, holder, 0, duration_s, mode)])
        self.cluster.connect_all()
        self.paths = [b"/export/%d" % number for number in range(len(sizes_bytes))]
        for path, size_bytes in zip(self.paths, sizes_bytes, strict=True):
            self.cluster.file_server.current[path] = FileVersion(path, size_bytes, 0)
            self.clients.want(Client(self.holder, path))
        self.run(2.0)

    @property
    def read_bytes(self):
        return self.cluster.file_server.up.carried_bytes

    def run(self, duration_s):
        engine = self.cluster.engine
        engine.at(engine.now_s + duration_s, lambda _: engine.stop(), None)
        engine.run(float("inf"))

    def get(self, path, *, within_s=STALL_S, can_read=True):
        """All other nodes ask once. Returns whether all of them got a copy in time."""
        for node in self.others:
            self.clients.want(Client(node, path, can_read=can_read, keeps_asking=False))
        self.run(within_s)
        return not self.clients.waiting and not self.cluster.originals


@pytest.mark.slow
@pytest.mark.parametrize("mode", [REJECTS, DROPS])
@pytest.mark.parametrize("kind", ["control port blocked", "data port blocked"])
@pytest.mark.parametrize("size_bytes", [1000, 32 * MIB])
def test_a_crowd_rereads_the_file_of_an_unreachable_holder_once(kind, mode, size_bytes):
    site = Site(kind, mode, [size_bytes], nodes=9, holder=8)

    assert site.get(site.paths[0])
    assert site.read_bytes == 2 * size_bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["control ports of all nodes blocked", "data ports of all nodes blocked"]
)
def test_every_node_reads_for_itself_when_no_peer_is_reachable(kind):
    site = Site(kind, DROPS, [8 * MIB], nodes=12)

    assert site.get(site.paths[0], within_s=2 * STALL_S)
    assert site.read_bytes == 12 * 8 * MIB


def test_only_the_first_file_waits_for_an_unreachable_holder():
    site = Site("data port blocked", DROPS, [1000] * 6)
    assert site.get(site.paths[0])

    assert site.get(site.paths[1], within_s=0.1)
    site.clients.want_together_at(site.cluster.engine.now_s, site.others[0], site.paths[2:])
    site.run(0.1)
    assert not site.clients.waiting and not site.cluster.originals


def test_a_batch_is_read_from_the_file_server_when_its_holder_is_unreachable():
    site = Site("data port blocked", DROPS, [1000] * 20)

    site.clients.want_together_at(site.cluster.engine.now_s, site.others[0], site.paths)
    site.run(STALL_S)

    assert not site.clients.waiting and not site.cluster.originals
    assert site.read_bytes == 2 * 20 * 1000


def test_a_holder_is_used_again_once_it_responds():
    site = Site("data port blocked", REJECTS, [1000, 1000, 1000], duration_s=6.0)
    assert site.get(site.paths[0]) and site.get(site.paths[1])
    before_bytes = site.read_bytes

    assert site.get(site.paths[2])
    assert site.read_bytes == before_bytes


def test_a_node_that_cannot_read_the_source_names_the_unreachable_peer():
    site = Site("data port blocked", REJECTS, [1000])

    assert not site.get(site.paths[0], within_s=STALL_S + 1, can_read=False)

    (reason,) = site.clients.reasons
    assert f"peer {site.holder.name} is unreachable (data port" in reason


@pytest.mark.slow
def test_the_campaign_notices_a_tracker_that_ignores_unreachable_peers():
    function = "engine.logic.tracker.torrents:TrackerTorrents._strand"
    bug = PlantedBug("no lease", function, "wanted & guarded and member.can_read", "False")

    found = find(bug, range(19, 20))

    assert found is not None and "a readable file was not cached" in found[1]
