"""Suspicions, refutations and tombstones."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.timers import Timers
from swarmcache.membership.logic.gossip.records import BODY_BYTES, RumourKind, StatusRecord
from swarmcache.membership.logic.gossip.suspicion import (
    CONFIRMATIONS,
    GONE_FACTOR,
    GONE_LEAST,
    GOSSIP_DEATH_S,
    MARGIN_S,
    TOMBSTONE_S,
    WARNED_S,
    Claim,
    ClaimResult,
    Claims,
)
from swarmcache.membership.logic.gossip.view import View

OWN, MEMBER, OTHER, STRANGER = 1, 2, 3, 9
EPOCH = 5
NEAR, FAR = 3, 7


class Node:
    """A node with some members, whose records were made at 0 s."""

    def __init__(self, members: tuple[int, ...] = (MEMBER, OTHER)) -> None:
        self.view = View(OWN, EPOCH)
        self.timers: Timers[tuple[str, int]] = Timers()
        self.claims = Claims(self.view, self.timers, Random(1))
        for member in members:
            self.view.insert(record(member), 0.0, None)

    def receive(
        self, kind: RumourKind, now_s: float, *, origin: int = OTHER, reach: int = NEAR
    ) -> ClaimResult:
        heard = self.claims.receive(claim(kind, now_s, origin=origin), reach, now_s)
        self.claims.check()
        return heard

    def tried_at_s(self) -> float:
        at_s = self.timers.at_s(("suspect", MEMBER))
        assert at_s is not None
        return at_s

    def is_suspected(self) -> bool:
        return bool(self.view.suspected[self.view.find(MEMBER)])


def record(subject: int, epoch: int = EPOCH, seq: int = 1) -> StatusRecord:
    return StatusRecord(subject, epoch, seq, 0, bytes(BODY_BYTES))


def claim(kind: RumourKind, since_s: float, *, subject: int = MEMBER, origin: int = OTHER) -> Claim:
    return Claim(kind, subject, EPOCH, 1, origin, since_s)


def test_only_a_record_made_since_refutes_a_suspicion() -> None:
    node = Node()
    assert node.receive(RumourKind.SUSPECT, 10.0) is ClaimResult.NEWS
    node.claims.on_record(MEMBER, EPOCH, 10.0 + MARGIN_S)
    assert node.is_suspected()

    node.claims.on_record(MEMBER, EPOCH, 10.1 + MARGIN_S)

    assert not node.is_suspected()
    node.claims.check()


def test_a_new_incarnation_refutes_a_suspicion() -> None:
    node = Node()
    node.receive(RumourKind.SUSPECT, 10.0)
    node.claims.on_record(MEMBER, EPOCH + 1, 0.0)
    assert not node.is_suspected()


def test_confirmations_bring_the_final_probe_forward() -> None:
    node = Node()
    assert node.claims.suspect(node.view.find(MEMBER), 10.0) is not None
    alone_s = node.tried_at_s()
    node.receive(RumourKind.SUSPECT, 10.0, origin=OTHER)
    confirmed_s = node.tried_at_s()
    node.receive(RumourKind.SUSPECT, 10.0, origin=STRANGER)
    twice_confirmed_s = node.tried_at_s()

    assert alone_s > confirmed_s > twice_confirmed_s > 10.0
    assert twice_confirmed_s == 10.0 + node.claims.suspicion_s(CONFIRMATIONS)


def test_other_nodes_probe_only_after_the_origins_of_a_suspicion() -> None:
    accuser, other = Node(), Node()
    accuser.claims.suspect(accuser.view.find(MEMBER), 10.0)
    other.receive(RumourKind.SUSPECT, 10.0)
    assert other.tried_at_s() > accuser.tried_at_s()


def test_a_node_starts_at_most_one_suspicion_a_second() -> None:
    node = Node()
    assert node.claims.suspect(node.view.find(MEMBER), 10.0) is not None
    assert node.claims.suspect(node.view.find(OTHER), 10.9) is None
    assert node.claims.suspect(node.view.find(OTHER), 11.0) is not None


def test_surplus_confirmations_are_not_forwarded() -> None:
    node = Node()
    heard = [
        node.receive(RumourKind.SUSPECT, 10.0, origin=10 + number)
        for number in range(CONFIRMATIONS + 2)
    ]
    assert heard == [ClaimResult.NEWS] * (CONFIRMATIONS + 1) + [ClaimResult.KNOWN]


def test_a_known_claim_is_forwarded_if_its_reach_is_longer() -> None:
    node = Node()
    node.receive(RumourKind.SUSPECT, 10.0, reach=NEAR)
    assert node.receive(RumourKind.SUSPECT, 10.0, reach=NEAR) is ClaimResult.KNOWN
    assert node.receive(RumourKind.SUSPECT, 10.0, reach=FAR) is ClaimResult.NEWS
    assert node.receive(RumourKind.DEAD, 16.0, reach=NEAR) is ClaimResult.GONE
    assert node.receive(RumourKind.DEAD, 16.0, reach=NEAR) is ClaimResult.KNOWN
    assert node.receive(RumourKind.DEAD, 16.0, reach=FAR) is ClaimResult.NEWS


def test_a_record_made_since_refutes_a_claim() -> None:
    node = Node()
    node.view.replace(node.view.find(MEMBER), record(MEMBER, seq=2), 12.0)
    assert node.receive(RumourKind.SUSPECT, 10.0) is ClaimResult.REFUTED
    assert node.receive(RumourKind.DEAD, 10.0) is ClaimResult.REFUTED
    # Only the node itself claims this.
    assert node.receive(RumourKind.LEFT, 10.0) is ClaimResult.GONE


def test_a_record_that_the_origin_knew_refutes_nothing() -> None:
    node = Node()
    node.view.replace(node.view.find(MEMBER), record(MEMBER, seq=1), 60.0)
    assert node.claims.receive(claim(RumourKind.DEAD, 10.0), NEAR, 60.0) is ClaimResult.NEWS


@pytest.mark.parametrize("with_accusation", [False, True])
def test_a_death_without_suspicion_is_forwarded_once_and_probed(with_accusation: bool) -> None:
    node = Node()
    if with_accusation:
        node.claims.receive(claim(RumourKind.SUSPECT, 1.0), NEAR, 9.9)

    assert node.receive(RumourKind.DEAD, 10.0) is ClaimResult.NEWS
    assert node.receive(RumourKind.SUSPECT, 10.1, origin=STRANGER) is ClaimResult.NEWS
    assert node.claims.receive(claim(RumourKind.DEAD, 10.0), NEAR, 14.0) is ClaimResult.KNOWN

    assert node.is_suspected()
    assert 0 <= node.tried_at_s() - 10.0 - WARNED_S <= node.claims.suspicion_s(CONFIRMATIONS)


def test_a_death_delayed_longer_than_its_suspicion_is_doubted() -> None:
    node = Node()
    node.claims.receive(claim(RumourKind.SUSPECT, 1.0), NEAR, 10.0)

    assert node.claims.receive(claim(RumourKind.DEAD, 9.0), NEAR, 20.0) is ClaimResult.NEWS
    assert node.is_suspected()


def test_a_later_death_is_believed_after_a_doubted_one() -> None:
    node = Node()
    node.receive(RumourKind.DEAD, 10.0)
    assert node.receive(RumourKind.DEAD, 14.0, origin=STRANGER) is ClaimResult.GONE


def test_a_record_made_since_revives_a_dead_node() -> None:
    node = Node()
    node.claims.suspect(node.view.find(MEMBER), 10.0)
    death = node.claims.confirm_dead(node.view.find(MEMBER), 20.0)
    node.claims.check()
    assert node.claims.denial_of(record(MEMBER, seq=1), 30.0) == death
    assert node.claims.denial_of(record(MEMBER, seq=2), 20.0) == death
    assert node.claims.denial_of(record(MEMBER, seq=2), 20.1 + MARGIN_S) is None
    assert node.claims.denial_of(record(MEMBER, epoch=EPOCH - 1, seq=9), 90.0) == death
    assert node.claims.denial_of(record(MEMBER, epoch=EPOCH + 1), 0.0) is None


def test_a_leave_is_undone_only_by_a_new_incarnation() -> None:
    node = Node()
    node.receive(RumourKind.LEFT, 10.0)
    assert node.claims.denial_of(record(MEMBER, seq=9), 50.0) is not None
    assert node.claims.denial_of(record(MEMBER, epoch=EPOCH + 1), 50.0) is None


def test_readmission_removes_the_tombstone() -> None:
    node = Node()
    node.receive(RumourKind.SUSPECT, 4.0)
    node.receive(RumourKind.DEAD, 10.0)
    gone = node.claims.readmit(MEMBER)
    assert gone is not None and gone.made_s == 0.0
    assert node.timers.at_s(("forget", MEMBER)) is None
    assert node.claims.readmit(MEMBER) is None


def test_the_death_of_an_unknown_node_is_forwarded_while_recent() -> None:
    node = Node()
    old = claim(RumourKind.DEAD, 0.0, subject=STRANGER)
    assert node.claims.receive(old, FAR, GOSSIP_DEATH_S + 1) is ClaimResult.KNOWN
    assert node.claims.receive(old, FAR, GOSSIP_DEATH_S - 1) is ClaimResult.NEWS
    suspected = claim(RumourKind.SUSPECT, 0.0, subject=STRANGER + 1)
    assert node.claims.receive(suspected, FAR, 0.0) is ClaimResult.KNOWN


def test_the_number_of_tombstones_is_bounded() -> None:
    node = Node()
    for number in range(GONE_FACTOR * GONE_LEAST + 10):
        death = claim(RumourKind.DEAD, 1.0, subject=100 + number)
        assert node.claims.receive(death, NEAR, 1.0) is ClaimResult.NEWS
    node.claims.check()
    assert len(node.claims.gone) == GONE_FACTOR * GONE_LEAST
    assert 100 not in node.claims.gone


def test_a_local_pause_extends_suspicion_timeouts() -> None:
    node = Node()
    node.claims.suspect(node.view.find(MEMBER), 10.0)
    node.claims.on_local_pause(1000.0)
    assert node.tried_at_s() == 1000.0 + node.claims.suspicion_s(CONFIRMATIONS)


@pytest.mark.parametrize("nodes", [1, 10, 1000])
def test_the_suspicion_timeout_shrinks_to_a_minimum(nodes: int) -> None:
    claims = Node(tuple(range(2, 2 + nodes))).claims
    times_s = [claims.suspicion_s(count) for count in range(10)]
    assert times_s == sorted(times_s, reverse=True)
    assert times_s[CONFIRMATIONS] == pytest.approx(times_s[-1])


Step = tuple[str, int, int, float]


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["accuse", "convict", "SUSPECT", "DEAD", "LEFT", "record", "answer"]),
            st.integers(2, 5),  # subject
            st.integers(EPOCH, EPOCH + 2),
            st.floats(0.0, 40.0),  # age
        ),
        max_size=30,
    )
)
def test_no_claims_let_a_record_older_than_a_death_revive_a_node(
    steps: list[Step],
) -> None:
    node = Node(members=(2, 3, 4))
    claims, view = node.claims, node.view
    now_s = 50.0
    for what, subject, epoch, ago_s in steps:
        now_s += 0.7
        index = view.find(subject)
        said_s = now_s - ago_s
        if what == "record":
            made = record(subject, epoch, seq=int(said_s * 10))
            if index >= 0 and epoch >= view.epoch(index):
                view.replace(index, made, said_s)
                claims.on_record(subject, epoch, said_s)
            elif index < 0 and claims.denial_of(made, said_s) is None:
                gone = claims.readmit(subject)
                view.insert(made, said_s, None)
                if gone is not None and epoch <= gone.claim.epoch:
                    assert epoch == gone.claim.epoch and said_s > gone.claim.since_s
        elif what == "answer":
            claims.clear_suspicion(subject)
        elif what in RumourKind.__members__:
            published = Claim(RumourKind[what], subject, epoch, 1, OTHER, said_s)
            if claims.receive(published, NEAR, now_s) is ClaimResult.GONE:
                assert view.find(subject) < 0 <= index
        elif index >= 0:
            claims.suspect(index, now_s) if what == "accuse" else claims.confirm_dead(index, now_s)
        claims.check()
    for subject in list(claims.gone):
        at_s = node.timers.at_s(("forget", subject))
        assert at_s is not None and at_s <= now_s + TOMBSTONE_S
