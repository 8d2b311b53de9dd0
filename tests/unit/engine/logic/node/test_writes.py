"""Writes and reads share the slots of a file server.

These tests run the node's and the tracker's state machine alone;
``tests/simulation/test_torrents.py`` runs whole clusters.
"""

from __future__ import annotations

from random import Random

import pytest

from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    RequestGone,
    TrackerConnected,
    TrackerLost,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.logic.tracker.events import (
    JournalEnd,
    JournalGrant,
    MessageReceived,
    NodeConnected,
    NodeLost,
    SendMessage,
)
from swarmcache.engine.logic.tracker.grants import LEASE_MARGIN_S
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.logic.tracker.writes import TURN_S
from swarmcache.engine.wire.control import (
    EndWrite,
    FailoverReport,
    Heartbeat,
    HeldWrite,
    Message,
    NodeAddress,
    Register,
    Registered,
    Renewed,
    WantWrite,
    WriteLease,
)
from swarmcache.system.logic.time_passed import TimePassed as TrackerTimePassed
from tests.support.engine.daemon.write_bench import SERVER, STALL_S, NodeBench

# --- the node's state machine ---------------------------------------------------------------------


def test_a_promise_is_renewed_with_the_lease_only_for_a_responsive_client() -> None:
    bench = NodeBench()
    bench.begin()

    bench.now_s += 1.0
    assert AnswerSlot(1, 103.5) in bench.from_tracker(Renewed(103.5))
    bench.now_s += 1.0
    assert bench.from_tracker(Renewed(104.5)) == []
    bench.apply(WriterAnswered(1))
    assert AnswerSlot(1, 104.6) in bench.from_tracker(Renewed(104.6))


def test_a_promise_is_never_shortened() -> None:
    bench = NodeBench()
    bench.begin()

    assert AnswerSlot(1, 102.5) in bench.from_tracker(Renewed(102.1))


def test_the_slot_of_an_unresponsive_client_is_returned_after_its_promise() -> None:
    bench = NodeBench()
    write_id = bench.begin()
    bench.from_tracker(Renewed(102.6))

    assert bench.wait(2.6 + WRITE_OVERRUN_S - 0.01) == []
    assert bench.wait(0.02) == [EndWrite(write_id)]
    assert bench.wait(1.0) == []  # a stopped client gets no new slot
    assert WantWrite(write_id, SERVER, "ada") in bench.apply(WriterAnswered(1))


def test_a_lease_renewed_too_late_is_returned_and_requested_again() -> None:
    bench = NodeBench()
    write_id = bench.begin()

    bench.now_s = 102.6  # the tracker may have expired the lease
    assert bench.from_tracker(Renewed(105.0)) == []

    assert bench.wait(WRITE_OVERRUN_S) == [EndWrite(write_id), WantWrite(write_id, SERVER, "ada")]


def test_the_turn_of_a_silent_writer_ends_with_the_promise() -> None:
    bench = NodeBench()
    write_id = bench.begin()
    bench.from_tracker(Renewed(102.5))  # the client does not acknowledge it

    assert bench.from_tracker(Renewed(103.0, turns_over=[write_id])) == []

    assert bench.wait(2.5 + WRITE_OVERRUN_S) == [EndWrite(write_id)]
    assert bench.apply(WriterAnswered(1)) == [WantWrite(write_id, SERVER, "ada")]


def test_a_client_that_is_gone_releases_its_slot() -> None:
    bench = NodeBench()
    first = bench.begin(1)
    second = bench.want(2)

    assert bench.apply(RequestGone(2)) == [EndWrite(second)]
    assert bench.apply(RequestGone(1)) == [EndWrite(first)]
    assert bench.apply(WriterAnswered(1)) == []
    assert bench.from_tracker(WriteLease(8, second, 110.0)) == []


def test_waiting_for_a_slot_does_not_time_out() -> None:
    bench = NodeBench()
    bench.want()

    for _ in range(100):
        bench.apply(WriterAnswered(1))
        bench.wait(1.0)
        assert AnswerSlot(1, None) in bench.from_tracker(Renewed(bench.now_s + 2.5))


def test_a_silent_tracker_times_out_after_the_stall_time() -> None:
    bench = NodeBench()
    write_id = bench.want()

    assert bench.wait(STALL_S - 0.01) == []
    reason = "the tracker has not responded for 5 s"
    assert bench.wait(0.02) == [AnswerNoSlot(1, reason), EndWrite(write_id)]


def test_a_tracker_lost_during_a_write_times_out_after_the_stall_time() -> None:
    bench = NodeBench()
    bench.begin()
    bench.now_s += 1.0
    bench.apply(TrackerLost("it hung up"))

    bench.wait(STALL_S - 0.01)
    assert bench.wait(0.02) == [AnswerNoSlot(1, "it hung up")]


def test_a_write_falls_back_immediately_after_a_long_tracker_outage() -> None:
    bench = NodeBench(connected=False)
    bench.apply(TrackerLost("connection refused"))
    bench.now_s += STALL_S

    answers = bench.apply(WriteWanted(1, SERVER, "ada"))

    assert answers == [AnswerNoSlot(1, "connection refused")]


def test_a_lease_survives_a_reconnect_and_a_slot_request_is_repeated() -> None:
    bench = NodeBench()
    held, waiting = bench.begin(1), bench.want(2)
    bench.apply(WriterAnswered(2))
    bench.apply(TrackerLost("it hung up"))

    outputs = bench.apply(TrackerConnected())

    (register,) = [each for each in outputs if isinstance(each, Register)]
    assert register.writes == [HeldWrite(7, held, SERVER, "ada")]
    assert [each for each in outputs if isinstance(each, WantWrite)] == [
        WantWrite(waiting, SERVER, "ada")
    ]
    assert AnswerSlot(1, 104.0) in bench.from_tracker(Registered(104.0, adopted=[7]))


def test_a_lease_that_is_not_adopted_is_requested_again_after_the_last_piece() -> None:
    bench = NodeBench()
    write_id = bench.begin()
    bench.apply(TrackerLost("it hung up"))
    bench.apply(TrackerConnected())
    bench.from_tracker(Registered(104.0))
    bench.apply(WriterAnswered(1))

    assert bench.wait(2.5 + WRITE_OVERRUN_S - 0.01) == []
    assert bench.wait(0.02) == [WantWrite(write_id, SERVER, "ada")]


@pytest.mark.parametrize(
    ("adopted", "granted_until_s", "reported_s"),
    [([], 3.0, 102.5 + WRITE_OVERRUN_S), ([], 110.0, 110.0), ([7], 3.0, 3.0)],
)
def test_the_roll_call_waits_for_a_lease_that_was_not_adopted(adopted, granted_until_s, reported_s):
    bench = NodeBench()
    bench.begin()
    bench.apply(TrackerLost("it was killed"))
    bench.apply(TrackerConnected(is_acting=True))
    bench.from_tracker(Registered(104.0, adopted))
    bench.apply(TrackerLost("it has resigned"))

    register, *_ = bench.apply(TrackerConnected(failover=FailoverReport(["a:1"], granted_until_s)))

    assert register.failover == FailoverReport(["a:1"], reported_s)


@pytest.mark.parametrize("adopted", [[7], [8]])
def test_the_roll_call_waits_if_only_one_of_two_leases_was_adopted(adopted):
    bench = NodeBench()
    bench.begin()
    bench.from_tracker(WriteLease(8, bench.want(2), 102.5))
    bench.apply(WriterAnswered(2))

    bench.apply(TrackerLost("it was killed"))
    bench.apply(TrackerConnected(is_acting=True))
    bench.from_tracker(Registered(104.0, adopted))
    bench.apply(TrackerLost("it has resigned"))

    register, *_ = bench.apply(TrackerConnected(failover=FailoverReport(["a:1"], 3.0)))

    assert register.failover == FailoverReport(["a:1"], 102.5 + WRITE_OVERRUN_S)


# --- the tracker's state machine ------------------------------------------------------------------


class TrackerBench:
    """A tracker's state machine and its connected nodes."""

    def __init__(self, slots_max: int = 1, earlier: dict[int, str] | None = None) -> None:
        self.now_s = 1000.0
        self.state = TrackerState(
            Random(1),
            slots_max=lambda _: slots_max,
            earlier_leases=earlier,
            first_lease_id=100,
            now_s=self.now_s,
        )
        self.journal: dict[int, str] = dict(earlier or {})
        self.leases: dict[bytes, int] = {}  # the granted lease ids, by write id

    def apply(
        self, event: NodeConnected | NodeLost | MessageReceived | TrackerTimePassed
    ) -> list[Message]:
        """Apply an event and return the messages to nodes."""
        sent: list[Message] = []
        for effect in self.state.handle(event, self.now_s):
            match effect:
                case SendMessage():
                    sent.append(effect.message)
                    if isinstance(effect.message, WriteLease):
                        lease_id = effect.message.lease_id
                        assert lease_id in self.journal, "told before it was journalled"
                        self.leases[effect.message.write_id] = lease_id
                case JournalGrant():
                    self.journal[effect.lease_id] = effect.node
                case JournalEnd():
                    del self.journal[effect.lease_id]
        self.state.check()
        return sent

    def connect(self, session: int, name: str, writes: list[HeldWrite] | None = None) -> Message:
        """Register a node and return the tracker's first reply."""
        self.apply(NodeConnected(session))
        address = NodeAddress(name, 1)
        sent = self.apply(
            MessageReceived(session, Register(address, self.now_s, writes=writes or []))
        )
        return sent[0]

    def want(self, session: int, number: int, user: str = "ada") -> bytes:
        write_id = number.to_bytes(16, "big")
        self.apply(MessageReceived(session, WantWrite(write_id, SERVER, user)))
        return write_id

    def end(self, session: int, write_id: bytes) -> None:
        self.leases.pop(write_id, None)
        self.apply(MessageReceived(session, EndWrite(write_id)))

    def wait(self, duration_s: float) -> None:
        end_s = self.now_s + duration_s
        while (at_s := self.state.wake_at_s()) is not None and at_s <= end_s:
            self.now_s = max(self.now_s, at_s)
            self.apply(TrackerTimePassed())
        self.now_s = end_s


def test_each_file_takes_a_slot_and_users_take_turns() -> None:
    bench = TrackerBench(slots_max=2)
    bench.connect(1, "a:1")
    files = [bench.want(1, number) for number in range(4)]
    other = bench.want(1, 9, user="bob")

    assert list(bench.leases) == files[:2]
    bench.end(1, files[3])  # still queued
    bench.end(1, files[0])
    assert list(bench.leases) == [files[1], files[2]]
    bench.want(1, 4)
    bench.end(1, files[1])
    assert list(bench.leases) == [files[2], other]


def test_the_slot_of_a_lost_node_is_free_after_its_lease() -> None:
    bench = TrackerBench()
    bench.connect(1, "a:1")
    bench.connect(2, "b:1")
    bench.want(1, 1)
    waiting = bench.want(2, 2)

    bench.apply(NodeLost(1))

    bench.wait(LEASE_S - 0.01)
    assert waiting not in bench.leases
    bench.wait(0.02)
    assert waiting in bench.leases
    assert list(bench.journal.values()) == ["b:1"]


def test_the_promise_ends_before_the_lease() -> None:
    bench = TrackerBench()
    bench.connect(1, "a:1")
    sent = bench.apply(MessageReceived(1, WantWrite(b"w" * 16, SERVER, "ada")))

    (lease,) = sent
    assert isinstance(lease, WriteLease)
    assert lease.until_s == bench.now_s + LEASE_S - LEASE_MARGIN_S
    assert WRITE_OVERRUN_S <= LEASE_MARGIN_S


def test_a_restarted_tracker_grants_nothing_before_it_has_adopted_the_writes() -> None:
    bench = TrackerBench(slots_max=1, earlier={7: "a:1"})
    bench.connect(2, "b:1")
    waiting = bench.want(2, 2)
    assert bench.leases == {}

    held = HeldWrite(7, b"w" * 16, SERVER, "ada")
    registered = bench.connect(1, "a:1", [held])

    assert isinstance(registered, Registered)
    assert registered.adopted == [7]
    assert bench.leases == {}
    bench.apply(MessageReceived(1, EndWrite(held.write_id)))
    assert waiting in bench.leases


def test_a_lease_that_is_not_in_the_journal_is_not_adopted() -> None:
    bench = TrackerBench()
    registered = bench.connect(1, "a:1", [HeldWrite(7, b"w" * 16, SERVER, "ada")])

    assert isinstance(registered, Registered)
    assert registered.adopted == []


def test_a_node_cannot_end_the_write_of_another() -> None:
    bench = TrackerBench()
    bench.connect(1, "a:1")
    bench.connect(2, "b:1")
    write_id = bench.want(1, 1)

    bench.apply(MessageReceived(2, EndWrite(write_id)))
    bench.want(2, 1)

    assert list(bench.journal.values()) == ["a:1"]


@pytest.mark.parametrize(("waiting_user", "over"), [("ada", False), ("bob", True), (None, False)])
def test_a_turn_is_over_when_other_users_wait(waiting_user: str | None, over: bool) -> None:
    bench = TrackerBench()
    bench.connect(1, "a:1")
    write_id = bench.want(1, 1)
    if waiting_user is not None:
        bench.want(1, 2, user=waiting_user)

    def beat() -> list[bytes]:
        (renewed,) = bench.apply(MessageReceived(1, Heartbeat(bench.now_s)))
        assert isinstance(renewed, Renewed)
        return renewed.turns_over

    for _ in range(int(TURN_S) - 1):
        bench.wait(1.0)
        assert beat() == []
    bench.wait(1.0)
    assert beat() == ([write_id] if over else [])
