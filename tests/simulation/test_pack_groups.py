"""Directories in small simulated clusters. The model checks its invariants."""

import pytest

from simulations.model.settings import ClusterSettings
from simulations.model.source_directory import SourceDirectory
from simulations.scenarios.workloads import mixed_directory
from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES
from swarmcache.directories.logic import pack_queue
from swarmcache.engine.logic.node import downloads
from swarmcache.engine.logic.node.torrenting import open_members
from swarmcache.engine.logic.tracker.grants import PACK_LEASES_PER_NODE_MAX
from swarmcache.engine.logic.tracker.replicas import TrackerReplicas
from tests.support.directories.simulated_packs import PACK_BYTES, PACKS, Directory
from tests.support.engine.daemon.simulated_site import MIB


def test_a_crowd_and_a_late_node_share_one_torrent():
    site = Directory(4, rate=5e6)
    site.get(*site.nodes[:3])
    site.run_until(lambda: site.packs_read > PACKS - 3)

    site.finish(site.nodes[3])

    assert (site.torrents, site.packs_read) == ([PACKS], PACKS)


def test_the_first_node_of_a_crowd_does_not_take_all_slots():
    site = Directory(4, slots_max=4)
    readers = site.cluster.file_server.readers
    site.get(*site.nodes)

    site.run_until(lambda: len(readers) == 4)

    assert len({reader.node for reader in readers}) == 4


def test_only_readers_announce_packs_before_their_group_ends(monkeypatch):
    site = Directory(6, slots_max=1, rate=2e6)
    readers, announcers = set(), set()
    add = TrackerReplicas.add

    def noting_add(self, name, version_ids):
        if site.packs_read:  # all have announced the snapshot before
            announcers.add(name)
        add(self, name, version_ids)

    monkeypatch.setattr(TrackerReplicas, "add", noting_add)
    site.get(*site.nodes)

    while site.packs_read < PACKS - 1:
        site.run_for(0.01)
        readers |= {reader.node.name for reader in site.cluster.file_server.readers}

    assert announcers == readers
    assert 0 < len(readers) < len(site.nodes)


def test_a_lone_node_uses_several_slots():
    site = Directory(1, slots_max=20)

    site.finish(*site.nodes)

    assert site.cluster.file_server.readers_peak == PACK_LEASES_PER_NODE_MAX


def test_a_large_directory_is_a_few_torrents_in_turn(monkeypatch):
    monkeypatch.setattr(pack_queue, "PAGE_SEGMENTS", 5)
    site = Directory(2)

    site.finish(*site.nodes)

    assert (site.torrents, site.packs_read) == ([2, 5, 5], PACKS)


def test_an_idle_node_with_an_older_version_seeds_the_unchanged_packs():
    site = Directory(3)
    site.finish(site.nodes[0])
    site.change_pack(3)

    site.finish(*site.nodes[1:])

    assert (site.torrents, site.packs_read) == ([1, PACKS - 1, PACKS], PACKS + 1)


def test_two_versions_at_the_same_time_read_their_common_packs_once():
    site = Directory(2)
    site.get(site.nodes[0])
    site.run_until(lambda: site.packs_read > 3)
    site.change_pack(0)

    site.finish(site.nodes[1])

    assert site.packs_read == PACKS + 1


@pytest.mark.parametrize("lost_packs", [0, 1], ids=["tracker restarts", "seed loses a pack"])
def test_a_group_that_loses_its_seed_reads_only_what_no_node_has(lost_packs):
    site = Directory(2, rate=2e6)
    seed, other = site.nodes
    site.finish(seed)
    site.get(other)
    site.run_until(lambda: other.down.carried_bytes > 0)

    if lost_packs:
        (fetching,) = other.machine.downloads()
        site.cluster.disks.lose(seed, fetching.version.member_ids[-1])
    else:
        site.processes.stop(seed)
        site.processes.kill_tracker()
        site.processes.start_tracker()
        site.run_for(2.0)
        site.processes.resume(seed)
    site.finish()

    assert site.packs_read <= PACKS + lost_packs


def test_a_node_that_unpacks_slowly_stops_reading_and_frees_its_slots(monkeypatch):
    monkeypatch.setattr(open_members, "UNPACKING_MAX_BYTES", 2 * PACK_BYTES)
    site = Directory(1)
    site.model.builds.unpack_s = 3.0
    site.get(*site.nodes)

    site.run_for(2.0)

    assert site.packs_read <= 5
    assert not site.cluster.tracker.journal
    site.finish()


@pytest.mark.parametrize("excess_bytes", [0, 96 * MIB])
def test_a_crowd_finishes_with_memory_for_one_pack(monkeypatch, excess_bytes):
    monkeypatch.setattr(downloads, "NODE_MAX_BYTES", 1)
    monkeypatch.setattr(open_members, "EXCESS_MAX_BYTES", excess_bytes)
    site = Directory(3)

    site.finish(*site.nodes)

    assert (site.torrents == [PACKS]) == (excess_bytes > 0)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(("file_workers", "memory_mib"), [(0, 64), (2, 48), (8, 96)])
def test_file_workers_get_leases_of_several_packs_within_their_memory(
    nodes, file_workers, memory_mib
):
    site = Directory(nodes, rate=5e9, slots_max=8, file_workers=file_workers)
    site.model.source = SourceDirectory.of_equal_packs(300, MIB)
    site.get(*site.nodes)

    longest = most = 0
    while site.model.pending:
        site.cluster.engine.step(60.0)
        leased = site.cluster.tracker.machine._grants.ranges.values()
        packs = [each.count for each in leased if each.node == site.nodes[0].name]
        longest, most = max([longest, *packs]), max(most, sum(packs))

    assert (site.model.failures, site.read_bytes) == ({}, 1200 * MIB)
    assert 4 * longest == (16 if file_workers else 8)
    assert 4 * most <= memory_mib + 16


def test_long_spans_of_packs_fit_the_smallest_receive_buffers():
    site = Directory(2, rate=5e9, file_workers=8)
    site.model.source = SourceDirectory.of_equal_packs(60, MIB)
    seed, other = site.nodes
    other.machine._downloads.flights.buffers_bytes_max = CHUNK_SIZE_MAX_BYTES - 1

    site.finish(seed)
    site.finish(other)

    assert site.read_bytes == 240 * MIB


def test_cpu_time_delays_a_directory_of_mixed_sizes_only_when_it_is_charged():
    free = mixed_directory(ClusterSettings(3, seed=1), 8 * MIB)
    charged = mixed_directory(ClusterSettings(3, seed=1, cpu_cost=30), 8 * MIB)

    assert free.amplification == charged.amplification == 1
    assert (free.daemon_cpu_s, free.tracker_cpu_s) == ({}, 0)
    assert charged.daemon_cpu_s.keys() == {"bytes", "messages", "requests", "connections", "files"}
    assert charged.last_node_s > 2 * free.last_node_s
