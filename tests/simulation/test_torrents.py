"""Small simulated clusters with one scripted situation each. The model checks its invariants."""

import pytest

from simulations.campaign.planted_bugs import PlantedBug, planted
from simulations.engine.event_queue import SimulationFailed
from simulations.model.faults import Fault, Faults
from simulations.model.writers import PIECE_BYTES
from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.node.events import DialPeer, PublishFile
from tests.support.engine.daemon.simulated_site import MIB, PATH, Site


def written(*writers):
    return all(writer.done_s is not None for writer in writers)


# --- reads ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_several_readers_read_each_byte_once(seed):
    site = Site(6, 12 * MIB - 5, seed=seed, slots_max=3)
    site.get(*site.nodes)
    site.finish()

    assert site.read_bytes == site.version.size_bytes
    assert site.cluster.originals == 0
    assert site.cluster.file_server.readers_peak > 1


def test_a_latecomer_needs_no_lease():
    site = Site(3)
    site.get(site.nodes[0])
    site.finish()
    site.run_for(2)

    site.get(site.nodes[1])
    site.get(site.nodes[2], can_read=False)
    site.finish()

    assert site.read_bytes == site.version.size_bytes


def test_a_replica_survives_a_restart_of_its_node_and_the_tracker():
    site = Site(2)
    site.get(site.nodes[0])
    site.finish()
    site.processes.kill(site.nodes[0])
    site.processes.kill_tracker()
    site.processes.start_tracker()
    site.processes.start(site.nodes[0])
    site.run_for(2)

    site.get(site.nodes[1], can_read=False)
    site.finish()

    assert site.read_bytes == site.version.size_bytes


def test_every_client_gets_the_original_when_the_source_changes():
    site = Site(4, 24 * MIB, slots_max=1)
    site.get(*site.nodes, keeps_asking=False)
    site.run_until(lambda: site.read_bytes > 3 * MIB)

    site.cluster.change_source(PATH)
    site.finish()

    assert site.cluster.originals == site.clients.answers == 4
    assert not any(site.has(node) for node in site.nodes)


def test_a_stopped_leaseholder_blocks_no_peer_and_reads_no_more_on_resuming():
    site = Site(3, 12 * MIB, slots_max=1, rate=5e6)
    site.get(*site.nodes)
    site.run_until(lambda: site.cluster.file_server.readers)
    (reading,) = site.cluster.file_server.readers

    site.processes.stop(reading.node)
    site.run_until(lambda: site.has(*set(site.nodes) - {reading.node}), 18)
    read_bytes = site.read_bytes
    site.processes.resume(reading.node)
    site.finish(60)

    assert site.read_bytes == read_bytes


def test_the_first_node_to_join_sets_the_chunk_size():
    site = Site(4, 7 * MIB)
    for node in site.nodes:
        site.get(node, chunk_size_bytes=MIB << node.index)
    site.finish()

    assert len({node.disk.replicas[site.version.version_id].layout for node in site.nodes}) == 1
    assert site.cluster.originals == 0
    assert site.read_bytes == site.version.size_bytes


def test_a_torrent_whose_last_range_is_adopted_does_not_wait_for_a_slot():
    def run():
        site = Site(2, MIB, slots_max=1, rate=5e5)
        holder, other = site.nodes
        site.get(holder)
        site.run_until(lambda: site.cluster.file_server.readers)
        site.get(other)
        site.processes.kill_tracker()
        site.processes.start_tracker()
        # The holder registers last, when the other node has already requested a slot.
        now_s = site.cluster.engine.now_s
        Faults(site.cluster, [Fault(now_s, "message to tracker late", 0, duration_s=1.0)])
        site.finish()
        return site

    assert run().read_bytes == MIB
    function = "engine.logic.tracker.grants:Grants._adopt_range"
    bug = PlantedBug(
        "the slot request stays", function, "self._torrents.update_ticket(torrent)", "pass"
    )
    with planted(bug), pytest.raises(AssertionError):
        run()


# --- writes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
def test_writes_and_reads_share_all_slots(seed):
    site = Site(4, 6 * MIB, seed=seed, slots_max=3)
    writers = [site.write(site.nodes[each % 4], 4, f"user{each % 3}") for each in range(40)]
    site.get(*site.nodes)

    site.run_until(lambda: written(*writers), 60)
    site.finish(60)

    assert site.cluster.file_server.readers_peak == 3
    assert not any(writer.unlimited for writer in writers)
    assert site.cluster.originals == 0


def test_a_long_write_yields_its_slot_and_then_continues():
    site = Site(2, 3 * MIB, slots_max=1, rate=5e6)
    endless = site.write(site.nodes[0], 1_000_000, "eve")
    site.run_for(5)
    short = site.write(site.nodes[1], 3, "bob")
    site.get(site.nodes[1], user="eve")

    site.run_until(lambda: written(short) and site.has(site.nodes[1]), 120)
    rest_bytes = endless.rest_bytes
    site.run_until(lambda: endless.rest_bytes < rest_bytes)

    assert not endless.unlimited and not short.unlimited


def test_a_stopped_writer_loses_its_slot_and_gets_another_on_resuming():
    site = Site(2, slots_max=1, rate=5e6)
    stopped = site.write(site.nodes[0], 100)
    site.run_until(lambda: stopped.rest_bytes < 90 * PIECE_BYTES)

    site.cluster.writers.stop(stopped)
    other = site.write(site.nodes[1], 10)
    site.run_until(lambda: written(other), 10)
    site.run_for(50)
    site.cluster.writers.resume(stopped)
    site.run_until(lambda: written(stopped), 60)

    assert not stopped.unlimited and not other.unlimited


@pytest.mark.parametrize(("fault", "unlimited"), [("tracker killed", False), ("unplugged", True)])
def test_writes_finish_without_the_tracker(fault, unlimited):
    site = Site(2, slots_max=1, rate=5e6)
    begun = site.write(site.nodes[0], 400)
    site.run_until(lambda: begun.rest_bytes < 390 * PIECE_BYTES)
    waiting = site.write(site.nodes[1], 5)
    site.run_for(1)

    now_s = site.cluster.engine.now_s
    Faults(site.cluster, [Fault(now_s, fault, node, duration_s=1000.0) for node in (0, 1)])
    site.run_until(lambda: written(begun, waiting), 60)

    assert (begun.unlimited, waiting.unlimited) == (unlimited, unlimited)


def test_a_replica_from_cp_serves_blocked_requests_and_peers():
    site = Site(2)
    site.run_for(1)
    site.cluster.disks.offer(site.nodes[0], site.version)
    site.get(site.nodes[0])
    site.finish()
    site.run_for(1)
    site.get(site.nodes[1])
    site.finish()

    assert site.has(*site.nodes)
    assert site.read_bytes == site.cluster.originals == 0


# --- the model's checks can fail ------------------------------------------------------------------


def test_publishing_a_wrong_chunk_fails_the_run():
    site = Site(1, MIB)
    node, version_id = site.nodes[0], site.version.version_id
    node.disk.begin(version_id, ChunkLayout(MIB, MIB))
    node.disk.replicas[version_id].digests[0] = b"x" * 32

    with pytest.raises(SimulationFailed, match="wrong chunk"):
        site.cluster.carry_out(node, [PublishFile(version_id)])


def test_dialling_a_lower_id_fails_the_run():
    site = Site(2)

    with pytest.raises(SimulationFailed, match="a lower id"):
        site.cluster.carry_out(site.nodes[1], [DialPeer(site.nodes[0].machine.address)])
