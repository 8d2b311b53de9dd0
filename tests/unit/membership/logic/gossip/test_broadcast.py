"""Forwarding of status records when the budget is exhausted."""

from __future__ import annotations

from random import Random

from swarmcache.engine.logic.timers import Timers
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip.broadcast import WAITING_MAX, Broadcast, Route
from swarmcache.membership.logic.gossip.events import GossipEffect, SendDatagram
from swarmcache.membership.logic.gossip.members import LocalRecord, Members
from swarmcache.membership.logic.gossip.payloads import STATUSES_MAX, Statuses, decode_payload, stay
from swarmcache.membership.logic.gossip.records import (
    BODY_BYTES,
    NodeProfile,
    StatusRecord,
    ring_id,
)
from swarmcache.membership.logic.gossip.sender import Outbox
from swarmcache.membership.logic.gossip.view import View


def test_without_budget_the_freshest_statuses_wait_for_it_and_the_oldest_are_dropped() -> None:
    profile = NodeProfile(NodeAddress("self:1", 2), "", "", 0)
    view = View(ring_id("self:1"), 1)
    subjects = range(1, 3 * WAITING_MAX)  # each a second older than the one before
    for subject in subjects:
        view.insert(StatusRecord(subject, 1, 1, 0, bytes(BODY_BYTES)), -subject, profile)
    members = Members(LocalRecord(profile, 1, view), view, {}, Random(1))
    outbox, timers = Outbox(members, rate=10_000), Timers[tuple[str, int]]()
    broadcast = Broadcast(view, members, outbox, timers)
    outbox.budget.spend(int(outbox.budget.saved_max))

    for subject in Random(1).sample(subjects, len(subjects)):
        broadcast.pass_statuses([Route(1, stay(1), 0.0)], [subject], 0.0, urgent=True)
        broadcast.check()
    assert timers.pop_due(0.5) == [], "woken while there is no budget"
    effects: list[GossipEffect] = []
    for kind, number in timers.pop_due(2.0):
        broadcast.due(kind, number, 2.0, effects)

    sent = [
        record.subject
        for effect in effects
        if isinstance(effect, SendDatagram)
        for section in decode_payload(effect.payload)
        if isinstance(section, Statuses)
        for record in section.records
    ]
    kept = WAITING_MAX - STATUSES_MAX
    assert sent[:kept] == list(subjects[:kept])
    assert len(sent) <= WAITING_MAX
