"""Dissemination over a Chord-style broadcast tree, with acks and retransmission.

Nodes are ordered on a ring by id, which needs no coordination. The origin sends an update to its
*fingers*, the members 1, 2, 4, 8, ... positions ahead, and delegates to each the segment up to the
next finger. Each finger repeats this in its segment (El-Ansary, Alima, Brand, Haridi 2003). Every
node receives the update once, in at most log2(N) hops, and forwards as much as it receives;
epidemic push sends about five copies. Segments are id ranges, so nodes need not agree on
membership.

A finger acks each datagram together with the sender's preceding ones, since acks are lost as often
as data. Status records are retransmitted only after the next datagram's ack could have covered
them, or when a later datagram is acked without them. If a finger stops acking, the next member of
its segment takes over. Anti-entropy repairs the remaining losses.

An *accusation* (a suspect or dead claim) is sent only to nodes that have acked since the failure
began. Other nodes get the datagram without it, and the accusation after their ack. Nodes behind a
one-way partition find all others dead, and may include so many relays that refutations do not get
through. This rule keeps their accusations on their side.

Profiles, which hold the addresses, are not broadcast. A node that receives a record of an unknown
member requests the profile from the sender, and forwards the record when it arrives.

Status records are batched per target, for longer on busy routes. Claims (suspect, dead, left) and
refutations are sent immediately. While records wait, claims take at most a quarter of a datagram.
Records never use the last half of the budget, because during a mass join membership is worth more
than disk status.

Invariants: no payload exceeds ``PAYLOAD_MAX_BYTES``; every queued batch has a deadline; at most
``FLIGHTS_MAX`` datagrams are unacked, and at most ``WAITING_MAX`` records wait for one target.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple, TypeVar

from msgspec import Struct, field

from swarmcache.engine.logic.timers import Timers
from swarmcache.membership.logic.gossip.events import GossipEffect
from swarmcache.membership.logic.gossip.members import Members
from swarmcache.membership.logic.gossip.payloads import (
    NUMBER_BYTES,
    PAYLOAD_MAX_BYTES,
    SPREAD_HEAD_BYTES,
    STATUSES_MAX,
    encode_numbered,
    encode_ping,
    encode_rumours,
    encode_statuses,
    stay,
)
from swarmcache.membership.logic.gossip.records import RING, RUMOUR_BYTES, STATUS_BYTES
from swarmcache.membership.logic.gossip.sender import Outbox
from swarmcache.membership.logic.gossip.suspicion import Claim
from swarmcache.membership.logic.gossip.view import View

# An ack takes milliseconds: one round trip and two event loops. A slower node is busy.
CONFIRM_S = 0.2
# Records are retransmitted after this many batching delays. By then the next datagram has been
# sent, and its ack covers them too.
CONFIRM_WAITS = 2
# An ack lists this many of the sender's latest datagrams, at 4 bytes each. They are remembered for
# this many senders.
RECEIPTS = 4
RECEIPTS_OF_MAX = 1024
# With 25% loss, five tries fail 2 times in 100 if no other ack arrives meanwhile. Then the segment
# is reassigned, and the target gets only its own copy, with exponential backoff.
TRIES_MAX = 5
LATE_TRIES_MAX = 4
# A member that acks nothing is not used as a relay for this long, or until it sends something.
SILENT_S = 5.0
PASSED_OVER_MAX = 4
# A probe takes 2 s to fail (``failure_detector.py``). So an ack at most this long before an
# accusation arrived after the failure began.
HEARD_S = 1.5
# The longest batching delay on routes to the nearest fingers (the first gets half of all records),
# and on routes to the far ones, which get few.
WAIT_NEAR_S = 1.2
WAIT_FAR_S = 0.15
NEAR_FINGERS = 6
FLIGHTS_MAX = 1024
WAITING_MAX = 4 * STATUSES_MAX
CLAIMS_SHARE = 4
CLAIMS_DEBT = 0.5
STATUSES_SAVED = 0.5
LIST_MAX = 255
# Claims are also piggybacked on pings and their acks: this many times, and this many per datagram.
PIGGYBACK_TIMES = 4
PIGGYBACK_CLAIMS = 4
PIGGYBACK_QUEUE_MAX = 256


class Route(NamedTuple):
    """An edge of the broadcast tree: ``target`` covers the ring up to ``limit``."""

    target: int
    limit: int
    wait_s: float


class Batch(Struct):
    """The updates that are queued for one target.

    ``claims`` and ``statuses`` are keyed by the end of the ring segment that the target must cover.
    ``wait_s`` is the batching delay of the most urgent update.
    """

    claims: dict[int, dict[Claim, None]] = field(default_factory=dict)
    statuses: dict[int, dict[int, None]] = field(default_factory=dict)
    wait_s: float = WAIT_NEAR_S

    def empty(self) -> bool:
        return not (self.claims or self.statuses)

    def for_one(self, limit: int) -> Batch:
        """The same updates, for the target alone."""
        return Batch(_merged(self.claims, limit), _merged(self.statuses, limit), 0.0)

    def status_count(self) -> int:
        return sum(map(len, self.statuses.values()))


class Flight(Struct):
    """An unacked datagram. ``began_s``: the time of its first try. ``withheld``: the accusations of
    its batch that were left out, with their limits."""

    target: int
    batch: Batch
    began_s: float
    tries: int = 1
    withheld: list[tuple[int, Claim]] = field(default_factory=list)


class Broadcast:
    """The queued and unacked updates of one node.

    ``timers`` belongs to ``Gossip``, which calls ``due``.
    """

    def __init__(
        self,
        view: View,
        members: Members,
        outbox: Outbox,
        timers: Timers[tuple[str, int]],
    ) -> None:
        self._view = view
        self._members = members
        self._outbox = outbox
        self._waiting: dict[int, Batch] = {}
        self._flights: dict[int, Flight] = {}
        self._numbers = 0
        self._silent: dict[int, float] = {}
        self._timers = timers
        self._fingers: list[int] = []
        self._distances: list[int] = []
        self._passed_over: list[int] = []
        self._fingers_of = (-1, -1)
        self._silent_version = 0
        self.unconfirmed: list[int] = []
        self._confirmed_s: dict[int, float] = {}
        self._receipts: dict[int, list[int]] = {}
        self._piggybacks: dict[Claim, int] = {}

    # --- the broadcast tree -----------------------------------------------------------------------

    def routes(self, limit: int) -> list[Route]:
        """The routes that cover the ring from this node to ``limit``; all of it for our own id."""
        self._choose_fingers()
        fingers = self._fingers
        end = self._view.distance(limit)
        reach = bisect_left(self._distances, end)
        routes = [
            Route(target, stay(target), WAIT_NEAR_S)
            for target in self._passed_over
            if self._view.distance(target) < end
        ]
        for number in range(reach):
            last = number + 1 == reach
            wait_s = WAIT_NEAR_S if number < NEAR_FINGERS else WAIT_FAR_S
            routes.append(Route(fingers[number], limit if last else fingers[number + 1], wait_s))
        return routes

    def _choose_fingers(self) -> None:
        """Recompute the fingers, nearest first, if the view has changed."""
        view = self._view
        version = (view.version, self._silent_version)
        if version == self._fingers_of:
            return
        self._fingers_of = version
        self._fingers = view.fingers(self._usable)
        self._distances = [view.distance(each) for each in self._fingers]
        # Members before the first finger are in no segment. They may still receive, even if their
        # own datagrams are lost.
        first = self._distances[0] if self._fingers else RING
        self._passed_over = []
        for index in view.onwards(view.own_id):
            subject = view.subject(index)
            if view.distance(subject) >= first:
                break
            if view.profiles[index] is not None:
                self._passed_over.append(subject)
                if len(self._passed_over) == PASSED_OVER_MAX:
                    break

    def _usable(self, index: int) -> bool:
        view = self._view
        return (
            view.profiles[index] is not None
            and not view.suspected[index]
            and view.subject(index) not in self._silent
        )

    def heard(self, subject: int) -> None:
        """A datagram from this member has arrived."""
        if self._silent.pop(subject, None) is not None:
            self._timers.set(("silent", subject), None)
            self._silent_version += 1

    # --- queueing ---------------------------------------------------------------------------------

    def pass_statuses(
        self, routes: Iterable[Route], subjects: Iterable[int], now_s: float, *, urgent: bool
    ) -> None:
        """Queue the records of these members. The version current at sending time is sent."""
        new = dict.fromkeys(subjects)
        rich = self._outbox.budget.saved(now_s) >= STATUSES_SAVED
        for target, limit, usual_s in routes:
            wait_s = 0.0 if urgent else usual_s
            batch = self._batch_for(target)
            waiting = batch.statuses.get(limit)
            if waiting is None:
                batch.statuses[limit] = new.copy()
            else:
                waiting.update(new)
            batch.wait_s = min(batch.wait_s, wait_s)
            if batch.status_count() >= STATUSES_MAX:
                wait_s = 0.0
            if not rich:
                self._drop_oldest(batch)
                wait_s = max(wait_s, self._saving_s(STATUSES_SAVED))
            self._timers.set_by(("flush", target), now_s + wait_s)

    def pass_claims(self, routes: Iterable[Route], claims: Iterable[Claim], now_s: float) -> None:
        """Queue these claims for immediate sending."""
        new = dict.fromkeys(claims)
        for target, limit, _ in routes:
            batch = self._batch_for(target)
            batch.claims.setdefault(limit, {}).update(new)
            batch.wait_s = 0.0
            self._timers.set_by(("flush", target), now_s)

    def forward_claim(self, claim: Claim, limit: int, now_s: float) -> None:
        """Forward a new claim, both down the tree and by piggybacking."""
        self.pass_claims(self.routes(limit), [claim], now_s)
        if len(self._piggybacks) < PIGGYBACK_QUEUE_MAX:
            self._piggybacks[claim] = PIGGYBACK_TIMES

    def piggyback(self, target: int, now_s: float, *, heard: bool) -> bytes:
        """The claims to piggyback on a short datagram to ``target``; may be empty. ``heard``: the
        datagram replies to one from the target, so it may carry accusations."""
        fit = (each for each in self._piggybacks if heard or not each.is_accusation)
        piggyback = list(islice(fit, PIGGYBACK_CLAIMS))
        if not piggyback:
            return b""
        for claim in piggyback:
            times_left = self._piggybacks.pop(claim) - 1
            if times_left:
                self._piggybacks[claim] = times_left
        return encode_rumours(stay(target), [claim.packed(now_s) for claim in piggyback])

    def _batch_for(self, target: int) -> Batch:
        batch = self._waiting.get(target)
        if batch is None:
            batch = self._waiting[target] = Batch()
        return batch

    # --- acks and retransmission ------------------------------------------------------------------

    def receipts(self, sender: int, number: int) -> list[int]:
        """Record a received datagram and return the numbers to ack."""
        former = self._receipts.pop(sender, [])
        self._receipts[sender] = numbers = [*former[1 - RECEIPTS :], number]
        if len(self._receipts) > RECEIPTS_OF_MAX:
            del self._receipts[next(iter(self._receipts))]
        return numbers

    def forget_receipts(self, sender: int) -> None:
        """The sender has a new incarnation, whose datagram numbers start again."""
        self._receipts.pop(sender, None)

    def lost(self, subject: int) -> None:
        """The member has died or left."""
        self._confirmed_s.pop(subject, None)

    def confirmed(self, sender: int, numbers: Sequence[int], now_s: float) -> None:
        """Handle an ack of the latest datagrams that the sender received. Those in between are lost
        unless they are acked in a moment."""
        for number in numbers:
            flight = self._flights.get(number)
            if flight is not None and flight.target == sender:
                del self._flights[number]
                self._timers.set(("flight", number), None)
                if self._view.find(sender) >= 0:
                    self._confirmed_s[sender] = now_s
                    for limit, accusation in flight.withheld:
                        self.pass_claims([Route(sender, limit, 0.0)], [accusation], now_s)
        first = min(numbers, default=0) if len(numbers) >= RECEIPTS else 0
        last = max(numbers, default=0)
        for number, flight in self._flights.items():
            if first < number < last and flight.target == sender:
                self._timers.set_by(("flight", number), now_s + CONFIRM_S)

    def due(self, kind: str, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        """Handle a "flush", "flight" or "silent" timer."""
        if kind == "flush":
            self._flush(number, now_s, effects)
        elif kind == "flight":
            self._on_ack_timeout(number, now_s, effects)
        else:
            assert kind == "silent", f"a deadline of kind {kind}"
            del self._silent[number]
            self._silent_version += 1

    def on_local_pause(self, now_s: float) -> None:
        """This process was paused: restart the ack timeouts."""
        for number in self._flights:
            self._timers.set(("flight", number), now_s + CONFIRM_S)

    def _on_ack_timeout(self, number: int, now_s: float, effects: list[GossipEffect]) -> None:
        flight = self._flights.pop(number)
        target = flight.target
        here = self._view.find(target) >= 0
        silent = self._confirmed_s.get(target, -math.inf) < flight.began_s
        if silent:
            flight.batch.wait_s = 0.0
        if not here or (silent and flight.tries >= TRIES_MAX):
            self._hand_over(flight, now_s)
            if target not in self._silent:
                self._silent[target] = now_s + SILENT_S
                self._timers.set(("silent", target), now_s + SILENT_S)
                self._silent_version += 1
                self.unconfirmed.append(target)
            flight.batch = flight.batch.for_one(stay(target))
        if flight.tries == 1 and target not in self._confirmed_s:
            self._send_address(target, effects)
        if flight.tries < TRIES_MAX + LATE_TRIES_MAX and here:
            flight.tries += 1
            self._send(flight, now_s, effects)

    def _send_address(self, target: int, effects: list[GossipEffect]) -> None:
        """Send a ping, which carries our address: the target may not know where to send its ack."""
        profile, own = self._members.profile_of(target), self._members.profile_of(self._view.own_id)
        if profile is not None and own is not None:
            self._outbox.send_to(profile.address.node, encode_ping(0, own.address.node), effects)

    def _hand_over(self, flight: Flight, now_s: float) -> None:
        """Delegate the rest of each segment to its next member."""
        batch = flight.batch
        for limit in {*batch.claims, *batch.statuses}:
            successor = self._next_member(flight.target, limit)
            if successor is None:
                continue
            routes = [Route(successor, limit, 0.0)]
            self.pass_claims(routes, batch.claims.get(limit, ()), now_s)
            self.pass_statuses(routes, batch.statuses.get(limit, ()), now_s, urgent=True)

    def _next_member(self, target: int, limit: int) -> int | None:
        view = self._view
        end = view.distance(limit)
        for index in view.onwards(target + 1):
            subject = view.subject(index)
            if view.distance(subject) >= end or view.distance(subject) <= view.distance(target):
                return None
            if self._usable(index):
                return subject
        return None

    # --- datagrams --------------------------------------------------------------------------------

    def _flush(self, target: int, now_s: float, effects: list[GossipEffect]) -> None:
        waiting = self._waiting.pop(target, None)
        if waiting is None or self._members.profile_of(target) is None:
            return
        enough = 0.0
        while not waiting.empty() and len(self._flights) < FLIGHTS_MAX:
            saved = self._outbox.budget.saved(now_s)
            rich = saved >= STATUSES_SAVED
            enough = -CLAIMS_DEBT if waiting.claims else STATUSES_SAVED
            if saved < enough:
                break
            batch = self._load(waiting, claims_only=not rich)
            self._send(Flight(target, batch, now_s), now_s, effects)
        if waiting.empty():
            return
        self._drop_oldest(waiting)
        self._waiting[target] = waiting
        self._timers.set(("flush", target), now_s + self._saving_s(enough))

    def _saving_s(self, part: float) -> float:
        """The time until this fraction of the budget is available."""
        return max(self._outbox.budget.wait_s(part), WAIT_FAR_S)

    def _load(self, waiting: Batch, *, claims_only: bool) -> Batch:
        """Remove from ``waiting`` what fits into one datagram."""
        batch = Batch(wait_s=waiting.wait_s)
        free_bytes = PAYLOAD_MAX_BYTES - NUMBER_BYTES
        heads_bytes = len(waiting.statuses) * SPREAD_HEAD_BYTES
        all_bytes = heads_bytes + waiting.status_count() * STATUS_BYTES
        if all_bytes <= free_bytes and not waiting.claims and not claims_only:  # the usual case
            batch.statuses, waiting.statuses = waiting.statuses, batch.statuses
            return batch
        with_statuses = bool(waiting.statuses) and not claims_only
        claims_bytes = free_bytes // CLAIMS_SHARE if with_statuses else free_bytes
        free_bytes -= claims_bytes - _take(waiting.claims, batch.claims, RUMOUR_BYTES, claims_bytes)
        if with_statuses:
            if waiting.status_count() > STATUSES_MAX:
                self._freshest_first(waiting)
            _take(waiting.statuses, batch.statuses, STATUS_BYTES, free_bytes)
        return batch

    def _freshest_first(self, waiting: Batch) -> None:
        for limit, subjects in waiting.statuses.items():
            waiting.statuses[limit] = dict.fromkeys(
                sorted(subjects, key=self._made_s, reverse=True)
            )

    def _drop_oldest(self, waiting: Batch) -> None:
        """Drop the oldest records when the budget cannot keep up. A datagram's worth is dropped at
        a time, to avoid sorting for every new record."""
        if waiting.status_count() <= WAITING_MAX:
            return
        each = [(self._made_s(s), limit, s) for limit, ids in waiting.statuses.items() for s in ids]
        for _, limit, subject in sorted(each, reverse=True)[WAITING_MAX - STATUSES_MAX :]:
            del waiting.statuses[limit][subject]
            if not waiting.statuses[limit]:
                del waiting.statuses[limit]

    def _made_s(self, subject: int) -> float:
        index = self._view.find(subject)
        return self._view.made_s[index] if index >= 0 else float("inf")

    def _send(self, flight: Flight, now_s: float, effects: list[GossipEffect]) -> None:
        profile = self._members.profile_of(flight.target)
        if profile is None:
            return
        batch = flight.batch
        self._numbers = (self._numbers + 1) & 0xFFFFFFFF
        sections = [encode_numbered(self._numbers)]
        flight.withheld.clear()
        for limit, claims in batch.claims.items():
            rumours = []
            for claim in claims:
                if self._may_send(flight.target, claim):
                    rumours.append(claim.packed(now_s))
                else:
                    flight.withheld.append((limit, claim))
            if rumours:
                sections.append(encode_rumours(limit, rumours))
        packed = self._members.packed
        for limit, subjects in batch.statuses.items():
            records = [packed(subject, now_s) for subject in subjects]
            sections.append(encode_statuses(limit, [each for each in records if each]))
        payload = b"".join(sections)
        assert len(payload) <= PAYLOAD_MAX_BYTES, f"a datagram of {len(payload)} bytes"
        self._outbox.send_to(profile.address.node, payload, effects)
        self._flights[self._numbers] = flight
        late = max(flight.tries - TRIES_MAX, 0)
        confirm_s = CONFIRM_S * 2**late + CONFIRM_WAITS * batch.wait_s
        self._timers.set(("flight", self._numbers), now_s + confirm_s)

    def _may_send(self, target: int, claim: Claim) -> bool:
        heard_s = self._confirmed_s.get(target, -math.inf)
        return not claim.is_accusation or heard_s >= claim.since_s - HEARD_S

    def check(self) -> None:
        assert len(self._flights) <= FLIGHTS_MAX + len(self._waiting), "too many in flight"
        for target, batch in self._waiting.items():
            assert self._timers.at_s(("flush", target)) is not None, "never sent"
            assert batch.status_count() <= 2 * WAITING_MAX, "too many wait for one target"
        for number in self._flights:
            assert self._timers.at_s(("flight", number)) is not None, (
                "an unacked datagram without a timeout"
            )
        for subject in self._confirmed_s:
            assert self._view.find(subject) >= 0, "an ack time of a non-member"


Item = TypeVar("Item")


def _merged(by_limit: dict[int, dict[Item, None]], limit: int) -> dict[int, dict[Item, None]]:
    items = {item: None for each in by_limit.values() for item in each}
    return {limit: items} if items else {}


def _take(
    waiting: dict[int, dict[Item, None]],
    taken: dict[int, dict[Item, None]],
    size: int,
    free_bytes: int,
) -> int:
    """Move as many items of ``size`` bytes as fit, with one header per limit. Return the bytes that
    remain free."""
    for limit in list(waiting):
        count = min((free_bytes - SPREAD_HEAD_BYTES) // size, LIST_MAX)
        if count <= 0:
            break
        items = list(waiting[limit])
        taken[limit] = dict.fromkeys(items[:count])
        if count >= len(items):
            del waiting[limit]
        else:
            waiting[limit] = dict.fromkeys(items[count:])
        free_bytes -= SPREAD_HEAD_BYTES + size * len(taken[limit])
    return free_bytes
