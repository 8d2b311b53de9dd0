"""One gossip state machine, driven with hand-made datagrams."""

from __future__ import annotations

from array import array
from random import Random

import pytest

from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip import state as gossip
from swarmcache.membership.logic.gossip.anti_entropy import ASKED_MAX, FAST_SYNC_ROUNDS, AntiEntropy
from swarmcache.membership.logic.gossip.broadcast import (
    CONFIRM_S,
    CONFIRM_WAITS,
    HEARD_S,
    RECEIPTS,
    WAIT_NEAR_S,
)
from swarmcache.membership.logic.gossip.events import (
    ConnectOutcome,
    ConnectTried,
    DatagramReceived,
    GossipEffect,
    GossipEvent,
    MembersChanged,
    SeedsKnown,
    SendDatagram,
    TryConnect,
)
from swarmcache.membership.logic.gossip.members import MemberRecord
from swarmcache.membership.logic.gossip.payloads import (
    Ack,
    Digests,
    Introductions,
    IntroductionsWanted,
    Numbered,
    Ping,
    PingFor,
    Profiles,
    ProfilesWanted,
    Received,
    Rumours,
    Statuses,
    decode_payload,
    encode_ack,
    encode_digests,
    encode_introductions,
    encode_introductions_wanted,
    encode_nack,
    encode_numbered,
    encode_ping,
    encode_profiles,
    encode_profiles_wanted,
    encode_received,
    encode_rumours,
    encode_statuses,
    encode_statuses_wanted,
)
from swarmcache.membership.logic.gossip.records import (
    RING,
    MemberState,
    NodeProfile,
    NodeStatus,
    Rumour,
    RumourKind,
    StatusRecord,
    node_id,
    pack_profile,
    pack_rumour,
    pack_status,
    profile_tag,
    ring_id,
    status_body,
)
from swarmcache.membership.logic.gossip.sender import OVERHEAD_BYTES
from swarmcache.membership.logic.gossip.state import GossipState
from swarmcache.membership.logic.gossip.suspicion import RECORD_AGE_MAX_S, TOMBSTONE_S, WARNED_S
from swarmcache.system.logic.time_passed import TimePassed

EPOCH = 1_000
SELF = ring_id("self:1")
NOBODY_ELSE = SELF + 1
FULL_REACH = SELF


def profile_of(name: str) -> NodeProfile:
    return NodeProfile(NodeAddress(name, 2), "rack", "1", 1 << 40)


class Alone:
    """A state machine whose peers are played by the test."""

    def __init__(self, others: int, *, budget_bytes_per_s: float = 12_000.0) -> None:
        self.machine = GossipState(
            profile_of("self:1"), EPOCH, Random(1), budget_bytes_per_s=budget_bytes_per_s
        )
        self.now_s = 0.0
        self.names = [f"other{number}:1" for number in range(others)]
        self.confirming = set(self.names)
        self.sums = self.machine._view.sums  # the checksums that the peers reply with
        self.effects: list[GossipEffect] = []
        self.tell(TimePassed())
        for name in self.names:
            self.receive(
                name, self.status(name, 1), encode_profiles([pack_profile(profile_of(name))])
            )

    def tell(self, event: GossipEvent) -> list[GossipEffect]:
        effects = self.machine.handle(event, self.now_s)
        self.machine.check()
        self.effects += effects
        return effects

    def receive(self, sender: str, *sections: bytes) -> list[GossipEffect]:
        return self.tell(DatagramReceived(node_id(sender), b"".join(sections)))

    def status(
        self,
        name: str,
        seq: int,
        *,
        epoch: int = EPOCH,
        age_s: float = 0.0,
        limit: int | None = None,
    ) -> bytes:
        """A status section of ``name`` that is not to be forwarded."""
        body = status_body(NodeStatus(), profile_tag(profile_of(name)))
        record = StatusRecord(ring_id(name), epoch, seq, round(age_s * 10), body)
        return encode_statuses(SELF + 1 if limit is None else limit, [pack_status(record)])

    def rumour(
        self,
        kind: RumourKind,
        name: str,
        *,
        seq: int = 1,
        age_s: float = 0.0,
        limit: int = NOBODY_ELSE,
    ) -> bytes:
        """A rumour about ``name`` from the first peer."""
        origin = ring_id(self.names[0])
        packed = pack_rumour(Rumour(kind, ring_id(name), EPOCH, seq, origin, round(age_s * 10)))
        return encode_rumours(limit, [packed])

    def bury(self, name: str, *, seq: int = 1) -> None:
        """The first peer suspects ``name``, and later declares it dead."""
        self.receive(self.names[0], self.rumour(RumourKind.SUSPECT, name, seq=seq))
        self.pass_time(WARNED_S, silent=name)
        self.receive(self.names[0], self.rumour(RumourKind.DEAD, name, seq=seq))
        assert self.state(name) is MemberState.DEAD

    def pass_time(self, duration_s: float, *, silent: str | None = None) -> None:
        """Run its timers. All peers except ``silent`` ack and act as helpers."""
        until_s = self.now_s + duration_s
        while (at_s := self.machine.wake_at_s()) is not None and at_s <= until_s:
            self.now_s = max(at_s, self.now_s)
            for effect in self.tell(TimePassed()):
                if isinstance(effect, SendDatagram) and effect.address != silent:
                    self._answer(effect, silent)
        self.now_s = until_s

    def _answer(self, effect: SendDatagram, silent: str | None) -> None:
        for section in decode_payload(effect.payload):
            match section:
                case Ping(number):
                    self.receive(effect.address, encode_ack(number))
                case PingFor(number, target):
                    lost = silent is not None and target == ring_id(silent)
                    self.receive(
                        effect.address, encode_nack(number) if lost else encode_ack(number)
                    )
                case Numbered(number) if effect.address in self.confirming:
                    self.receive(effect.address, encode_received([number]))
                case IntroductionsWanted():
                    self.receive(effect.address, *encode_introductions([]))
                case Digests() if self.sums != self.machine._view.sums:
                    self.receive(effect.address, encode_digests(self.sums, answered=True))
                case _:
                    pass

    def state(self, name: str) -> MemberState | None:
        member = self.machine.members.find(name)
        return None if member is None else member.state

    def known(self) -> list[MemberRecord]:
        return self.machine.members.all(self.machine.hangs_since_s(self.now_s))


def sections_to(effects: list[GossipEffect], kind: type) -> list[tuple[str, object]]:
    """The sent sections of one kind, with their targets."""
    return [
        (effect.address, section)
        for effect in effects
        if isinstance(effect, SendDatagram)
        for section in decode_payload(effect.payload)
        if isinstance(section, kind)
    ]


def test_a_record_is_forwarded_unchanged_except_for_its_age() -> None:
    alone = Alone(8)
    alone.pass_time(1.0)
    alone.effects.clear()

    alone.receive(alone.names[1], alone.status(alone.names[0], 7, age_s=3.0, limit=FULL_REACH))
    alone.pass_time(2.0)

    subject = ring_id(alone.names[0])
    sent = [
        record
        for _, section in sections_to(alone.effects, Statuses)
        if isinstance(section, Statuses)
        for record in section.records
        if record.subject == subject
    ]
    assert sent and {(record.epoch, record.seq) for record in sent} == {(EPOCH, 7)}
    assert all(30 < record.age <= 50 for record in sent)
    member = alone.machine.members.find(alone.names[0])
    assert member is not None and member.age_s(alone.now_s) == 5.0


def test_the_last_survivor_shows_its_silent_peer_as_suspect() -> None:
    """It cannot know which of the two is isolated, so it broadcasts nothing and has nothing to
    retract."""
    alone = Alone(1)
    [other] = alone.names
    states = []
    for _ in range(2):
        states += [each.state for each in alone.known()]
        alone.pass_time(60.0, silent=other)
    assert states == [MemberState.ALIVE, MemberState.ALIVE, MemberState.ALIVE, MemberState.SUSPECT]
    assert alone.state(other) is MemberState.ALIVE


def test_status_records_take_less_than_half_of_a_low_budget() -> None:
    """Otherwise many records would be dropped, and live nodes would look hung."""
    alone = Alone(140, budget_bytes_per_s=2_000.0)

    assert 141 * gossip.STATUS_COST_BYTES / alone.machine.period_s() <= 900.0


def test_a_duplicate_is_acked_and_forwarded_only_with_a_longer_reach() -> None:
    alone = Alone(8)
    alone.pass_time(1.0)
    half = alone.status(alone.names[0], 2, limit=(SELF + (1 << 46)) % RING)
    for_all = alone.status(alone.names[0], 2, limit=FULL_REACH)
    alone.receive(alone.names[1], half)
    alone.pass_time(2.0)

    again = alone.receive(alone.names[1], encode_numbered(5), half)
    farther = alone.receive(alone.names[1], for_all)
    no_more = alone.receive(alone.names[1], for_all)

    assert sections_to(again, Received) == [(alone.names[1], Received((5,)))]
    assert sections_to(again, Statuses) == sections_to(no_more, Statuses) == []
    assert sections_to(farther, Statuses) != []


def test_an_ack_lists_the_senders_latest_datagrams() -> None:
    alone = Alone(2)
    one, other = alone.names
    alone.receive(other, encode_numbered(99))

    sent = [alone.receive(one, encode_numbered(number)) for number in range(1, RECEIPTS + 3)]

    numbers = [
        section.numbers
        for effects in sent
        for _, section in sections_to(effects, Received)
        if isinstance(section, Received)
    ]
    assert numbers[:2] == [(1,), (1, 2)]
    assert numbers[-1] == tuple(range(3, RECEIPTS + 3))


def test_a_new_incarnation_gets_no_acks_for_the_previous_one() -> None:
    """Its numbers start again, so it would take its next datagrams as acked."""
    alone = Alone(1)
    (one,) = alone.names
    alone.receive(one, encode_numbered(7))
    alone.receive(one, alone.status(one, 1, epoch=EPOCH + 1))

    effects = alone.receive(one, encode_numbered(1))

    assert sections_to(effects, Received) == [(one, Received((1,)))]


def numbered_to(alone: Alone, node: str) -> list[int]:
    """The numbers of the datagrams that ``node`` was asked to ack."""
    sent = sections_to(alone.effects, Numbered)
    return [each.number for to, each in sent if to == node and isinstance(each, Numbered)]


def quiet_for_a_while(others: int) -> Alone:
    """No peer acks from now on."""
    alone = Alone(others)
    alone.pass_time(20.0)
    alone.effects.clear()
    alone.confirming.clear()
    return alone


def passing_on(count: int) -> Alone:
    """It has sent ``count`` datagrams with successive records of ``other0:1`` to ``other1:1``."""
    alone = quiet_for_a_while(2)
    for seq in range(count):
        alone.receive("other0:1", alone.status("other0:1", seq + 2, limit=FULL_REACH))
        alone.pass_time(WAIT_NEAR_S)
    return alone


def test_statuses_are_retransmitted_only_after_the_next_ack_was_due() -> None:
    alone = passing_on(1)
    [number] = numbered_to(alone, "other1:1")
    alone.pass_time(CONFIRM_S + CONFIRM_WAITS * WAIT_NEAR_S - 0.1)
    assert numbered_to(alone, "other1:1") == [number]

    alone.pass_time(0.2)
    assert len(numbered_to(alone, "other1:1")) == 2


def test_a_datagram_covered_by_a_later_ack_is_not_retransmitted() -> None:
    alone = passing_on(2)
    numbers = numbered_to(alone, "other1:1")
    assert len(numbers) == 2

    alone.receive("other1:1", encode_received(numbers))
    alone.pass_time(CONFIRM_S + CONFIRM_WAITS * WAIT_NEAR_S)

    assert numbered_to(alone, "other1:1") == numbers


def test_a_gap_in_the_acks_triggers_retransmission() -> None:
    alone = passing_on(2)
    lost, later = numbered_to(alone, "other1:1")

    alone.receive("other1:1", encode_received([later]))
    alone.pass_time(CONFIRM_S + 0.01)

    assert len(numbered_to(alone, "other1:1")) == 3
    alone.receive("other1:1", encode_received([lost]), encode_received([]))  # a stale ack
    # an ack from the wrong node
    alone.receive("other0:1", encode_received([numbered_to(alone, "other1:1")[-1]]))
    alone.pass_time(CONFIRM_S + CONFIRM_WAITS * WAIT_NEAR_S)
    assert len(numbered_to(alone, "other1:1")) > 3


def test_an_urgent_update_is_retransmitted_without_delay() -> None:
    alone = quiet_for_a_while(2)

    alone.receive("other0:1", alone.rumour(RumourKind.SUSPECT, "other0:1", limit=FULL_REACH))
    alone.pass_time(0.01)
    assert len(numbered_to(alone, "other1:1")) == 1
    alone.pass_time(CONFIRM_S)

    assert len(numbered_to(alone, "other1:1")) == 2


def carrying(alone: Alone, node: str, subject: str) -> list[int]:
    """The numbers of the datagrams to ``node`` with a status of ``subject``."""
    found = []
    for effect in alone.effects:
        if isinstance(effect, SendDatagram) and effect.address == node:
            sections = decode_payload(effect.payload)
            of = {r.subject for s in sections if isinstance(s, Statuses) for r in s.records}
            numbers = [each.number for each in sections if isinstance(each, Numbered)]
            found += numbers if ring_id(subject) in of else []
    return found


@pytest.mark.parametrize("confirms_others", [False, True])
def test_only_a_relay_that_stops_acking_loses_its_segment(confirms_others: bool) -> None:
    alone = Alone(8)
    alone.pass_time(20.0)
    alone.effects.clear()
    ring = sorted(alone.names, key=lambda name: (ring_id(name) - SELF) % RING)
    first, second, finger, successor = ring[0], ring[1], ring[3], ring[4]
    alone.confirming.discard(finger)

    alone.receive(first, alone.status(first, 2, limit=FULL_REACH))
    alone.pass_time(WAIT_NEAR_S)
    for seq in range(2, 16):
        alone.receive(second, alone.status(second, seq, limit=FULL_REACH))
        alone.pass_time(WAIT_NEAR_S)
        if confirms_others:
            both = carrying(alone, finger, first)
            other = [each for each in carrying(alone, finger, second) if each not in both]
            alone.receive(finger, encode_received(other))

    assert len(carrying(alone, finger, first)) >= 2
    assert (carrying(alone, successor, first) == []) == confirms_others


def test_a_malformed_payload_gets_no_reply() -> None:
    alone = Alone(2)

    assert alone.receive(alone.names[0], encode_ping(1, alone.names[0]), b"\xff") == []


def test_a_ping_from_any_node_is_acked() -> None:
    alone = Alone(0)

    effects = alone.receive("stranger:1", encode_ping(7, "stranger:1"))

    assert sections_to(effects, Ack) == [("stranger:1", Ack(7))]


def test_a_newer_record_refutes_a_suspicion_and_goes_to_the_sender() -> None:
    alone = Alone(3)
    suspect = alone.names[2]
    alone.receive(alone.names[0], alone.rumour(RumourKind.SUSPECT, suspect))
    assert alone.state(suspect) is MemberState.SUSPECT

    alone.now_s += 3.0
    alone.receive(suspect, alone.status(suspect, 2))
    assert alone.state(suspect) is MemberState.ALIVE
    effects = alone.receive(alone.names[0], alone.rumour(RumourKind.SUSPECT, suspect, age_s=3.0))

    assert alone.state(suspect) is MemberState.ALIVE
    assert [address for address, _ in sections_to(effects, Statuses)] == [alone.names[0]]


def test_a_suspected_node_raises_its_incarnation_immediately() -> None:
    alone = Alone(3)

    effects = alone.receive(alone.names[0], alone.rumour(RumourKind.SUSPECT, "self:1"))

    records = [
        record
        for _, section in sections_to(effects, Statuses)
        if isinstance(section, Statuses)
        for record in section.records
    ]
    assert {(record.subject, record.epoch) for record in records} == {(SELF, EPOCH + 1)}


def test_a_node_refutes_its_suspicion_even_without_budget() -> None:
    alone = Alone(3, budget_bytes_per_s=1.0)
    accuser = alone.names[0]

    effects = alone.receive(accuser, alone.rumour(RumourKind.SUSPECT, "self:1"))

    [(told, section)] = sections_to(effects, Statuses)
    assert isinstance(section, Statuses)
    [record] = section.records
    assert (told, section.limit) == (accuser, ring_id(accuser) + 1)
    assert (record.subject, record.epoch) == (SELF, EPOCH + 1)


def test_a_final_probe_over_udp_and_tcp_precedes_every_death() -> None:
    alone = Alone(4)
    suspect = alone.names[2]
    alone.pass_time(60.0, silent=suspect)

    assert alone.state(suspect) is MemberState.DEAD
    last = max(i for i, effect in enumerate(alone.effects) if isinstance(effect, MembersChanged))
    asked = [
        (i, number.number)
        for i, effect in enumerate(alone.effects[:last])
        for _, number in sections_to([effect], Ping)
        if isinstance(number, Ping) and isinstance(effect, SendDatagram)
        if effect.address == suspect
    ]
    tried = [i for i, e in enumerate(alone.effects) if isinstance(e, TryConnect)]
    # The last probe began with a ping, and a connection was tried with it.
    first_of_last = min(i for i, number in asked if number == asked[-1][1])
    assert any(first_of_last < i < last for i in tried)


def silent_for(duration_s: float) -> Alone:
    """``other2:1`` has been silent for this long, or until it was declared dead."""
    alone = Alone(4)
    while alone.now_s < duration_s and alone.state("other2:1") is not MemberState.DEAD:
        alone.pass_time(0.1, silent="other2:1")
    return alone


def test_a_refutation_during_the_final_probe_prevents_death() -> None:
    condemned = silent_for(100.0)
    assert condemned.state("other2:1") is MemberState.DEAD
    alone = silent_for(condemned.now_s - 0.5)
    assert alone.state("other2:1") is MemberState.SUSPECT

    alone.receive(alone.names[0], alone.status("other2:1", 1, epoch=EPOCH + 1))
    alone.pass_time(1.0, silent="other2:1")

    assert alone.state("other2:1") is MemberState.ALIVE


def test_death_cancels_a_final_probe_that_is_due_at_the_same_time() -> None:
    """Both timers expire in one event."""
    alone = silent_for(silent_for(100.0).now_s - 0.1)
    assert alone.state("other2:1") is MemberState.SUSPECT

    alone.now_s += 0.9  # Both deadlines have passed.
    alone.tell(TimePassed())
    assert alone.state("other2:1") is MemberState.DEAD
    alone.effects.clear()
    alone.pass_time(10.0, silent="other2:1")

    assert TryConnect("other2:1") not in alone.effects


def rumours_to(alone: Alone, node: str) -> list[RumourKind]:
    return [
        rumour.kind
        for to, section in sections_to(alone.effects, Rumours)
        if to == node and isinstance(section, Rumours)
        for rumour in section.rumours
    ]


@pytest.mark.parametrize("kind", [RumourKind.SUSPECT, RumourKind.DEAD])
def test_accusations_are_withheld_until_the_relay_acks(kind: RumourKind) -> None:
    alone = quiet_for_a_while(2)
    subject, relay = alone.names
    alone.pass_time(2 * HEARD_S)
    alone.effects.clear()

    alone.receive(subject, alone.rumour(kind, subject, limit=FULL_REACH))
    alone.pass_time(1.9)
    assert relay in dict(sections_to(alone.effects, Ping)) and rumours_to(alone, relay) == []
    alone.receive(relay, encode_received(numbered_to(alone, relay)))

    assert rumours_to(alone, relay) == [kind]


def test_a_leave_is_forwarded_without_waiting_for_an_ack() -> None:
    alone = quiet_for_a_while(2)
    subject, relay = alone.names
    alone.pass_time(2 * HEARD_S)

    alone.receive(subject, alone.rumour(RumourKind.LEFT, subject, limit=FULL_REACH))

    assert rumours_to(alone, relay) == [RumourKind.LEFT]


def test_an_accusation_is_piggybacked_on_an_ack() -> None:
    alone = Alone(2)
    subject, other = alone.names
    alone.receive(subject, alone.rumour(RumourKind.SUSPECT, subject))

    alone.receive(other, encode_ping(1, other))

    assert rumours_to(alone, other) == [RumourKind.SUSPECT]


def connect_all(alone: Alone, node: str, outcome: ConnectOutcome) -> None:
    """Give all connections to this node this outcome."""
    for effect in alone.effects:
        if isinstance(effect, TryConnect) and effect.node == node:
            alone.tell(ConnectTried(node, outcome))
    alone.effects.clear()


def test_an_accepted_connection_counts_only_while_records_are_fresh() -> None:
    alone = Alone(4)
    node = alone.names[2]

    for second in range(100):
        alone.pass_time(1.0, silent=node)
        connect_all(alone, node, ConnectOutcome.ACCEPTED)
        if second < 20:
            alone.receive(alone.names[0], alone.status(node, second + 2))
            assert alone.state(node) is MemberState.ALIVE

    assert alone.state(node) is MemberState.DEAD


@pytest.mark.parametrize(
    ("outcome", "state"),
    [(ConnectOutcome.REFUSED, MemberState.DEAD), (ConnectOutcome.UNKNOWN, MemberState.SUSPECT)],
)
def test_a_refused_connection_means_death_in_five_seconds_unconfirmed(
    outcome: ConnectOutcome, state: MemberState
) -> None:
    alone = Alone(4)
    node = alone.names[2]
    while TryConnect(node) not in alone.effects:
        alone.pass_time(0.1, silent=node)

    for _ in range(50):
        connect_all(alone, node, outcome)
        alone.pass_time(0.1, silent=node)

    assert alone.state(node) is state


def test_an_old_record_never_revives_a_dead_node() -> None:
    alone = Alone(3)
    dead = alone.names[2]
    alone.bury(dead, seq=5)

    alone.receive(alone.names[1], alone.status(dead, 5))
    alone.receive(alone.names[1], alone.status(dead, 6, age_s=20.0))
    assert alone.state(dead) is MemberState.DEAD
    alone.pass_time(TOMBSTONE_S + 1.0)
    assert alone.state(dead) is None
    alone.receive(alone.names[1], alone.status(dead, 6, age_s=RECORD_AGE_MAX_S + 1))

    assert alone.state(dead) is None


@pytest.mark.parametrize(("seq", "epoch", "age_s"), [(6, EPOCH, 0.0), (0, EPOCH + 1, 30.0)])
def test_a_later_record_or_incarnation_revives_a_dead_node(
    seq: int, epoch: int, age_s: float
) -> None:
    alone = Alone(3)
    dead = alone.names[2]
    alone.bury(dead, seq=5)
    alone.now_s += 5.0

    alone.receive(alone.names[1], alone.status(dead, seq, epoch=epoch, age_s=age_s))

    assert alone.state(dead) is MemberState.ALIVE


def test_repeated_refutations_stay_within_the_budget() -> None:
    alone = Alone(3, budget_bytes_per_s=2_000.0)
    alone.receive(alone.names[2], alone.status(alone.names[2], 0, epoch=EPOCH + 1))
    rumour = alone.rumour(RumourKind.DEAD, alone.names[2])

    answers = [sections_to(alone.receive(alone.names[0], rumour), Statuses) for _ in range(50)]

    assert answers[0] and not answers[-1]


def test_a_silent_seed_does_not_block_anti_entropy() -> None:
    alone = Alone(3)
    alone.tell(SeedsKnown(["gone:1"]))
    alone.pass_time(gossip.JOIN_S, silent="gone:1")
    alone.effects.clear()

    alone.pass_time(15.0, silent="gone:1")

    assert sections_to(alone.effects, Digests)
    assert "gone:1" not in dict(sections_to(alone.effects, Ping))


def test_a_node_that_left_returns_only_with_a_new_incarnation() -> None:
    alone = Alone(3)
    leaver = alone.names[2]
    alone.receive(alone.names[0], alone.rumour(RumourKind.LEFT, leaver))
    alone.now_s += 5.0

    alone.receive(alone.names[1], alone.status(leaver, 99))
    assert alone.state(leaver) is MemberState.LEFT
    alone.receive(alone.names[1], alone.status(leaver, 0, epoch=EPOCH + 1))

    assert alone.state(leaver) is MemberState.ALIVE


def test_a_local_pause_causes_no_suspicion() -> None:
    alone = Alone(6)
    alone.pass_time(3.0)
    alone.pass_time(1.2)
    alone.effects.clear()

    alone.now_s += 30.0
    alone.tell(TimePassed())
    alone.pass_time(1.5)

    assert sections_to(alone.effects, Rumours) == []


def test_statuses_obey_the_budget_but_a_death_is_still_sent() -> None:
    alone = Alone(30, budget_bytes_per_s=2_000.0)
    alone.pass_time(5.0)
    alone.effects.clear()
    began_s = alone.now_s
    for seq in range(2, 80):
        statuses = [alone.status(name, seq, limit=FULL_REACH) for name in alone.names]
        for half in (statuses[:15], statuses[15:]):
            alone.receive(alone.names[seq % 30], *half)
        alone.pass_time(0.25)
    spent = sum(
        len(effect.payload) + OVERHEAD_BYTES
        for effect in alone.effects
        if isinstance(effect, SendDatagram)
    )
    # The initial burst comes on top, and probes and acks ignore the budget.
    assert spent < 2_000.0 * (alone.now_s - began_s) * 1.25 + 4_000

    alone.effects.clear()
    death = alone.rumour(RumourKind.DEAD, alone.names[5], seq=99, limit=FULL_REACH)
    for relay, _ in sections_to(alone.receive(alone.names[0], death), Numbered):
        alone.receive(relay, encode_received(numbered_to(alone, relay)))

    told = [address for address, _ in sections_to(alone.effects, Rumours)]
    assert len(set(told)) == 5


def test_profile_requests_favour_the_oldest_gap_and_the_best_peers() -> None:
    alone = Alone(6)
    alone.effects.clear()
    told = {
        "other0:1": 1,
        "other1:1": 2,
        "other2:1": 5,
        "other3:1": 4,
        "other4:1": 3,
        "other5:1": 9,
    }
    for sender, count in told.items():
        for number in range(count):
            alone.receive(sender, alone.status(f"new{number}-{sender}", 1))

    alone.pass_time(0.3)

    assert [
        (effect.address, len(section.subjects))
        for effect in alone.effects
        if isinstance(effect, SendDatagram)
        for section in decode_payload(effect.payload)
        if isinstance(section, ProfilesWanted)
    ] == [("other0:1", 1), ("other5:1", 9), ("other2:1", 5), ("other3:1", 4)]


def test_profiles_are_sent_when_there_is_no_budget_left_for_records() -> None:
    alone = Alone(30, budget_bytes_per_s=2_000.0)
    wanted = [ring_id(name) for name in alone.names[:ASKED_MAX]]
    while any(
        isinstance(effect, SendDatagram)
        for effect in alone.receive("other0:1", encode_statuses_wanted(wanted))
    ):
        pass

    assert alone.receive("other0:1", encode_profiles_wanted(wanted))


def test_statuses_leave_half_of_the_budget_for_sync_replies() -> None:
    alone = Alone(30, budget_bytes_per_s=20_000.0)
    wanted = [ring_id(name) for name in alone.names[:ASKED_MAX]]
    while alone.receive("other0:1", encode_profiles_wanted(wanted)):
        pass
    alone.effects.clear()

    alone.receive("other0:1", alone.status("other0:1", 1, epoch=EPOCH + 1, limit=FULL_REACH))
    alone.pass_time(0.4)
    assert not any(carrying(alone, name, "other0:1") for name in alone.names)

    alone.pass_time(1.0)
    assert any(carrying(alone, name, "other0:1") for name in alone.names)


@pytest.mark.slow
def test_a_mass_join_defers_status_records_in_a_large_cluster() -> None:
    alone = Alone(140, budget_bytes_per_s=2_000.0)
    newcomers = (f"new{number}:1" for number in range(1000))

    def many_come(seconds: int) -> None:
        for _ in range(20 * seconds):
            alone.receive("other0:1", alone.status(next(newcomers), 1))
            alone.pass_time(0.05)

    many_come(3)  # This starts the mass join.
    alone.effects.clear()
    published = alone.machine._own.seq
    many_come(25)
    assert alone.machine._own.seq == published
    assert sections_to(alone.effects, ProfilesWanted) == []

    alone.pass_time(1.5 * alone.machine.period_s())

    assert alone.machine._own.seq > published
    assert sections_to(alone.effects, ProfilesWanted) != []


def introductions_of(names: list[str]) -> list[bytes]:
    members = []
    for name in names:
        body = status_body(NodeStatus(), profile_tag(profile_of(name)))
        record = pack_status(StatusRecord(ring_id(name), EPOCH, 1, 0, body))
        members.append((record, profile_of(name)))
    return list(encode_introductions(members))


def test_fast_sync_asks_the_most_recently_learned_members() -> None:
    alone = Alone(120)
    names = [f"new{number}:1" for number in range(40)]

    alone.receive("other0:1", *introductions_of(names))
    alone.effects.clear()
    alone.pass_time(4.0)

    asked = [to for to, _ in sections_to(alone.effects, IntroductionsWanted)]
    assert set(asked[:FAST_SYNC_ROUNDS]) <= set(names) and len(asked) >= FAST_SYNC_ROUNDS


def test_invented_members_cannot_overflow_the_table(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(gossip, "MEMBERS_MAX", 20)
    alone = Alone(2)
    names = [f"invented{number}:1" for number in range(30)]

    alone.receive("other0:1", *introductions_of(names))

    assert alone.machine.members.live_count() == 20


def test_a_requester_gets_its_missing_members_with_profiles() -> None:
    alone = Alone(5)
    stranger = profile_of("new:1")
    known = GossipState(stranger, EPOCH, Random(1))
    own = [alone.status("new:1", 1), encode_profiles([pack_profile(stranger)])]
    for name in alone.names[:3]:
        profile = encode_profiles([pack_profile(profile_of(name))])
        known.handle(DatagramReceived(node_id(name), alone.status(name, 1) + profile), 0.0)
    request = AntiEntropy(known._view, Random(1)).members_request()

    effects = alone.receive("new:1", *own, request)

    told = [
        (to, profile)
        for to, section in sections_to(effects, Introductions)
        if isinstance(section, Introductions)
        for _, profile in section.members
    ]
    assert sorted(told, key=str) == [("new:1", profile_of(name)) for name in alone.names[3:]]


@pytest.mark.parametrize("budget_bytes_per_s", [12_000.0, 1.0])
def test_a_complete_requester_gets_an_empty_reply_if_budget_allows(
    budget_bytes_per_s: float,
) -> None:
    alone = Alone(1, budget_bytes_per_s=budget_bytes_per_s)
    for_all = encode_introductions_wanted(0, 0, bytes([1]))

    effects = alone.receive(alone.names[0], for_all)

    answers = [(alone.names[0], Introductions([]))] if budget_bytes_per_s > 1.0 else []
    assert sections_to(effects, Introductions) == answers


def test_anti_entropy_does_not_back_off_while_checksums_differ() -> None:
    alone = Alone(5)
    known = alone.sums
    alone.sums = array("Q", [each + 1 for each in known])
    alone.pass_time(30.0)
    unequal = len(sections_to(alone.effects, Digests))
    alone.effects.clear()
    alone.sums = known
    alone.pass_time(30.0)

    assert unequal > 25
    assert len(sections_to(alone.effects, Digests)) < 8


def test_an_introduced_member_needs_no_profile_request() -> None:
    alone = Alone(1)
    statuses = decode_payload(alone.status("new:1", 1))[0]
    assert isinstance(statuses, Statuses)
    members = [(statuses.packed, profile_of("new:1"))]

    effects = alone.receive(alone.names[0], *encode_introductions(members))
    alone.pass_time(2.0)

    assert MembersChanged(["new:1"], []) in effects
    assert alone.state("new:1") is MemberState.ALIVE
    assert sections_to(alone.effects, ProfilesWanted) == []


def test_an_old_introduction_does_not_revive_a_dead_node() -> None:
    alone = Alone(3)
    dead = alone.names[2]
    statuses = decode_payload(alone.status(dead, 1))[0]
    assert isinstance(statuses, Statuses)
    alone.bury(dead)

    effects = alone.receive(
        alone.names[0], *encode_introductions([(statuses.packed, profile_of(dead))])
    )

    assert alone.state(dead) is MemberState.DEAD
    assert [to for to, _ in sections_to(effects, Rumours)] == [alone.names[0]]


def test_the_first_seed_may_be_a_daemon_without_introductions() -> None:
    """It drops any datagram that has an unknown section."""
    alone = Alone(0)

    effects = alone.tell(SeedsKnown(["seed:1"]))

    greetings = [
        [type(section) for section in decode_payload(effect.payload)]
        for effect in effects
        if isinstance(effect, SendDatagram)
    ]
    assert [Ping, Statuses, Profiles] in greetings
