"""Coalescing of directory scans: the tracker's part and the node's."""

from types import SimpleNamespace

from swarmcache.engine.logic.node.events import AnswerScan, ScanWanted, SendToTracker
from swarmcache.engine.logic.node.tracker_queries import Scans
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.engine.logic.tracker.scans import TrackerScans
from swarmcache.engine.wire.control import EndScan, ScanResult, ScanRight, SnapshotId, WantScan

KEY = b"k" * 32
SNAPSHOT = SnapshotId(b"v" * 32, b"d" * 32, 100)


def tracker(holders=("a",)):
    return TrackerScans(lambda _: holders, lambda node, sent, out: out.append((node, sent)))


def call(machine, method, *args):
    effects = []
    getattr(machine, method)(*args, effects)
    machine.check()
    return effects


def test_requests_during_a_scan_share_the_next_one():
    scans = tracker()
    assert call(scans, "want", "a", WantScan(1, KEY, 0), 1.0) == [("a", ScanRight(1))]
    for node in "bcd":
        assert call(scans, "want", node, WantScan(1, KEY, 0), 2.0) == []
    assert call(scans, "want", "e", WantScan(1, KEY, 1.5), 2.0) == []

    first = call(scans, "end", "a", EndScan(1, SNAPSHOT), 3.0)
    second = call(scans, "end", "b", EndScan(1, SNAPSHOT), 4.0)

    assert first == [("e", ScanResult(1, SNAPSHOT, 1.0)), ("b", ScanRight(1))]
    assert second == [(node, ScanResult(1, SNAPSHOT, -1.0)) for node in "cd"]


def test_a_snapshot_without_holders_is_not_named():
    scans = tracker(holders=())
    call(scans, "want", "a", WantScan(1, KEY, 0), 1.0)
    call(scans, "end", "a", EndScan(1, SNAPSHOT), 2.0)
    assert call(scans, "want", "b", WantScan(1, KEY, 60), 3.0) == [("b", ScanRight(1))]


def test_the_turn_of_a_lost_or_silent_node_passes_on():
    scans = tracker()
    for node, request in [("a", 1), ("a", 2), ("b", 1), ("c", 1)]:
        call(scans, "want", node, WantScan(request, KEY, 0), 1.0)
    assert call(scans, "lose_node", "a", 2.0) == [("b", ScanRight(1))]
    scans.renew("b", 3.0)
    assert scans.wake_at_s() == 3.0 + LEASE_S
    assert call(scans, "tick", 3.0 + LEASE_S) == [("c", ScanRight(1))]


def test_a_node_waits_for_the_next_tracker_and_then_scans_alone():
    session = SimpleNamespace(is_registered=False)
    scans = Scans(session, stall_s=5.0)
    scans.tracker_lost(0.0)
    assert call(scans, "want", ScanWanted(1, KEY, 7), 1.0) == []
    session.is_registered = True
    assert call(scans, "registered", 1.0) == [SendToTracker(WantScan(1, KEY, 7))]
    session.is_registered = False
    scans.tracker_lost(2.0)
    assert call(scans, "tick", scans.wake_at_s()) == [AnswerScan(1, None, 7.0, tracker=False)]
