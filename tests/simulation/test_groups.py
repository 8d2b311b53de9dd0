"""Requests for many files in small simulated clusters. The model checks its invariants."""

from random import Random

import pytest

from simulations.model.clients import Client
from simulations.model.nodes import Trap
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.groups import CLAIM_WAIT_S
from swarmcache.engine.logic.node.batched_files import SERVED_S
from swarmcache.engine.logic.node.leases import HUNG_S
from tests.support.engine.daemon.simulated_site import MIB, Site

COUNT, FILE_BYTES = 24, 3 * MIB // 2
PATHS = [b"/export/shard %02d" % number for number in range(COUNT)]


class Shards(Site):
    def __init__(self, nodes, **options):
        super().__init__(nodes, chunk_size_bytes=None, **options)
        for path in PATHS:
            self.cluster.file_server.current[path] = FileVersion(path, FILE_BYTES, 0)

    def get_all(self, *nodes, paths=PATHS, after_s=0.0):
        for node in nodes:
            self.clients.want_together_at(self.cluster.engine.now_s + after_s, node, paths)
        self.run_for(1e-6)

    @property
    def copies_read(self):
        return self.read_bytes / (COUNT * FILE_BYTES)

    @property
    def singles(self):
        """How many files were downloaded on their own."""
        return self.cluster.requests - self.cluster.hits


@pytest.mark.slow
def test_a_crowd_reads_its_files_once_as_one_group():
    site = Shards(6)
    site.get_all(*site.nodes)
    site.finish()

    assert (site.copies_read, site.cluster.groups.completed, site.singles) == (1, 6, 0)


@pytest.mark.slow
def test_a_read_that_hangs_ends_the_group_on_every_node():
    site = Shards(3, slots_max=3)
    for node in site.nodes:
        node.traps["read slow"] = [Trap("read slow", 100.0)]
    site.get_all(*site.nodes)
    site.run_for(HUNG_S + 3)

    ids = [version.version_id for version in site.cluster.file_server.current.values()]
    assert [len(set(ids) & set(node.disk.published())) for node in site.nodes] == [COUNT] * 3
    site.run_for(100.0)
    site.finish()


@pytest.mark.slow
def test_a_crowd_gets_files_that_were_cached_singly_as_one_group():
    site = Shards(6)
    for path in PATHS:
        site.clients.want(Client(site.nodes[0], path))
    site.finish()

    site.get_all(*site.nodes[1:])
    site.finish()

    assert (site.copies_read, site.cluster.groups.completed, site.singles) == (1, 5, COUNT)
    assert site.nodes[0].up.carried_bytes < 2.5 * COUNT * FILE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_overlapping_requests_read_each_file_once(seed):
    site, rng = Shards(5, seed=seed), Random(seed)
    for node in site.nodes:
        site.get_all(node, paths=rng.sample(PATHS, 18), after_s=rng.random())
    for path in PATHS:
        site.clients.want_at(1 + rng.random(), Client(rng.choice(site.nodes), path))
    site.run_for(2.0)
    site.finish()

    assert site.copies_read == 1
    assert site.cluster.groups.completed
    assert not site.cluster.originals


def test_a_holder_that_has_lost_one_file_still_sends_the_others():
    site = Shards(2)
    holder, other = site.nodes
    site.get_all(holder)
    site.finish()
    site.run_for(SERVED_S + 1)
    site.get_all(other)
    site.run_until(other.disk.published)
    lost = site.cluster.file_server.current[PATHS[-1]].version_id
    assert lost not in other.disk.published()

    site.cluster.disks.lose_disk(holder, [lost])
    site.finish()

    assert site.read_bytes == (COUNT + 1) * FILE_BYTES
    assert not site.cluster.originals


def test_the_files_of_a_node_that_died_are_not_waited_for():
    site = Shards(2)
    site.get_all(site.nodes[0])
    site.run_until(lambda: site.read_bytes)
    site.clients.want(Client(site.nodes[1], PATHS[-1]))
    site.run_for(0.5)
    assert not site.nodes[1].disk.published()

    site.processes.kill(site.nodes[0])

    site.run_until(site.nodes[1].disk.published, within_s=1.0)


def test_a_group_announces_no_file_that_was_lost_with_a_disk():
    site = Shards(1)
    node, tracker = site.nodes[0], site.cluster.tracker.machine
    site.get_all(node)
    site.run_until(lambda: len(node.disk.published()) >= 2)
    lost, kept, *_ = node.disk.published()

    site.cluster.disks.lose_disk(node, [lost])
    site.cluster.change_source(site.cluster.versions[lost].path)  # so it is not fetched again
    site.finish()

    assert not tracker._replicas.holders(lost)
    assert list(tracker._replicas.holders(kept)) == [node.name]


def test_a_slow_group_is_waited_for_only_so_long():
    site = Shards(2, rate=0.5e6)
    site.get_all(site.nodes[0])
    site.run_until(lambda: site.read_bytes)
    site.clients.want(Client(site.nodes[1], PATHS[-1]))

    site.run_until(site.nodes[1].disk.published, within_s=CLAIM_WAIT_S + 10)

    assert not site.cluster.groups.completed
    assert not site.cluster.originals


@pytest.mark.slow
def test_a_file_that_changes_costs_the_others_nothing_but_their_group():
    site = Shards(3)
    site.get_all(*site.nodes)
    site.run_until(lambda: site.read_bytes)

    site.cluster.change_source(PATHS[COUNT // 2])
    site.finish()

    assert not site.cluster.originals
    assert all(len(node.disk.published()) == COUNT for node in site.nodes)
    assert site.copies_read < 1.5


def test_a_group_is_forgotten_soon_and_its_files_stay():
    site = Shards(1)
    (node,) = site.nodes
    site.get_all(node)
    site.finish()
    assert node.disk.groups

    site.run_for(SERVED_S + 1)

    assert not node.disk.groups
    assert len(node.disk.published()) == COUNT
