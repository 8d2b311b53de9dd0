"""Suspicions, refutations and tombstones: decides which claims about members to believe.

A *claim* states that one incarnation of a member is suspect, dead or has left, and names its
origin. A suspect has a timeout in which to refute it, which shrinks with each independent suspicion
(Lifeguard: Dadgar, Phillips, Currey 2018). Then the nodes that suspected it send a final probe.
Other nodes do so only much later, in case those have failed too.

A dead claim is accepted only if the member had been suspect here for a while when the claim was
made. Otherwise it may come from partitioned nodes, and the member never saw the suspicion. Such a
claim is *doubted*: it counts as a suspicion, and this node sends its own final probe.

Invariants:

* A suspect is a member and has a deadline. A tombstoned node is no member, and its tombstone
  expires.
* Only the subject refutes a suspicion or a death, with a higher incarnation or a record made since.
  Tombstones outlast the maximum age of a record, so an old record cannot revive a node.
* A suspicion keeps only as many origins as can shorten its timeout.
"""

from __future__ import annotations

import math
from enum import Enum
from random import Random
from typing import NamedTuple

from msgspec import Struct

from swarmcache.engine.logic.timers import Timers
from swarmcache.membership.logic.gossip.records import (
    ID_BYTES,
    NodeProfile,
    Rumour,
    RumourKind,
    StatusRecord,
    age_units,
    pack_rumour,
)
from swarmcache.membership.logic.gossip.view import View

# An older record is no evidence that its subject is alive. Tombstones are kept for longer.
RECORD_AGE_MAX_S = 600.0
TOMBSTONE_S = 900.0
GONE_FACTOR = 4
GONE_LEAST = 64
# An older death is no longer forwarded, but is still reported to a node that sends a stale record.
GOSSIP_DEATH_S = 60.0
# memberlist uses 4 and 6 on a LAN. With 1,000 nodes our factors give 9 s and 54 s.
SUSPICION_FACTOR = 3.0
SUSPICION_MAX_FACTOR = 6.0
CONFIRMATIONS = 2
ACCUSE_EVERY_S = 1.0
# A record refutes a suspicion if it was made this long after it: ages are rounded, and omit network
# latency.
MARGIN_S = 1.0
# A dead claim follows its suspicion by more than 3 s, which leaves the suspicion a second to get
# here.
WARNED_S = 2.0
FULL_REACH = ID_BYTES * 8  # the ``View.reach`` of this node's own claims
assert TOMBSTONE_S > RECORD_AGE_MAX_S


class Claim(NamedTuple):
    """A rumour with its age converted to a time on this node's clock."""

    kind: RumourKind
    subject: int
    epoch: int
    seq: int
    origin: int
    since_s: float

    @property
    def is_accusation(self) -> bool:
        """Whether another node made the claim, so that it may be false."""
        return self.kind is not RumourKind.LEFT

    def packed(self, now_s: float) -> bytes:
        """The rumour with its current age."""
        return pack_rumour(Rumour(*self[:5], age_units(now_s - self.since_s)))


class Suspicion(Struct):
    """The suspicion of one member.

    ``origins``: the nodes that suspect it, each with the reach of its claim. ``mine``: this node is
    one of them. ``heard_s``: when the suspicion began here. ``doubted_s``: when a doubted dead
    claim arrived. ``sure``: see ``Claims.suspect``.
    """

    claim: Claim
    origins: dict[int, int]
    mine: bool
    heard_s: float
    doubted_s: float = -math.inf
    sure: bool = False

    def supports(self, death: Claim) -> bool:
        """Whether the suspect had time to refute before this dead claim was made, and the claim was
        not already in flight when another was doubted."""
        return death.since_s >= max(self.heard_s + WARNED_S, self.doubted_s + MARGIN_S)


class Tombstone(Struct):
    """A former member that died or left. ``origins``: as in ``Suspicion``."""

    claim: Claim
    origins: dict[int, int]
    profile: NodeProfile | None
    body: bytes | None
    made_s: float


class ClaimResult(Enum):
    """NEWS: forward the claim. GONE: forward it; it has removed a member. KNOWN: ignore it.
    REFUTED: this node has a newer record."""

    NEWS = 1
    GONE = 2
    KNOWN = 3
    REFUTED = 4


class Claims:
    """One node's suspicions and tombstones.

    ``timers`` belongs to ``Gossip``. On "suspect" it sends the final probe, and on "forget" it
    calls ``expire_tombstone``. ``gone``: the tombstones by subject; read-only for callers.
    """

    def __init__(self, view: View, timers: Timers[tuple[str, int]], rng: Random) -> None:
        self.gone: dict[int, Tombstone] = {}
        self._suspicions: dict[int, Suspicion] = {}
        self._view = view
        self._timers = timers
        self._rng = rng
        self._accused_s = -math.inf

    # --- results of this node's probes ------------------------------------------------------------

    def suspect(self, index: int, now_s: float, *, sure: bool = False) -> Claim | None:
        """The member failed a probe. Return the claim to broadcast, if any. ``sure``: use the
        shortest timeout without waiting for other suspicions."""
        if now_s - self._accused_s < ACCUSE_EVERY_S:
            return None
        self._accused_s = now_s
        view = self._view
        subject, epoch = view.subject(index), view.epoch(index)
        suspicion = self._suspicions.get(subject)
        if suspicion is not None:
            if suspicion.mine or len(suspicion.origins) > CONFIRMATIONS:
                return None
            epoch = suspicion.claim.epoch
        seq = view.seq(index)
        claim = Claim(RumourKind.SUSPECT, subject, epoch, seq, view.own_id, now_s)
        self._record_suspicion(claim, index, FULL_REACH, now_s, sure=sure)
        return claim

    def confirm_dead(self, index: int, now_s: float) -> Claim:
        """The member failed its final probe. Return the claim to broadcast."""
        view = self._view
        subject, epoch, seq = view.subject(index), view.epoch(index), view.seq(index)
        claim = Claim(RumourKind.DEAD, subject, epoch, seq, view.own_id, now_s)
        self._tombstone_member(claim, index, FULL_REACH, now_s)
        return claim

    def clear_suspicion(self, subject: int) -> None:
        if self._suspicions.pop(subject, None) is not None:
            self._timers.set(("suspect", subject), None)
            self._view.set_suspected(self._view.find(subject), suspected=False)

    def postpone(self, subject: int, now_s: float) -> None:
        """Schedule another final probe."""
        self._timers.set(("suspect", subject), now_s + self.suspicion_s(CONFIRMATIONS))

    def on_local_pause(self, now_s: float) -> None:
        """This process was paused: give the nodes that it suspects more time to refute."""
        for subject, suspicion in self._suspicions.items():
            at_s = self._timers.at_s(("suspect", subject))
            if suspicion.mine and at_s is not None:
                self._timers.set(("suspect", subject), max(at_s, now_s + self.suspicion_s(2)))

    def suspicion_of(self, subject: int) -> Claim | None:
        """The claim to send to the member if it is a suspect."""
        suspicion = self._suspicions.get(subject)
        return None if suspicion is None else suspicion.claim

    def suspected_since(self, subject: int, time_s: float) -> bool:
        """Whether the member has been a suspect continuously since that time."""
        suspicion = self._suspicions.get(subject)
        return suspicion is not None and suspicion.claim.since_s <= time_s

    def suspicion_s(self, confirmations: int) -> float:
        """Lifeguard's suspicion timeout, which shrinks with the number of confirmations."""
        nodes = len(self._view) + 1
        least_s = SUSPICION_FACTOR * max(math.log10(nodes), 1.0)
        most_s = SUSPICION_MAX_FACTOR * least_s
        part = math.log(confirmations + 1) / math.log(CONFIRMATIONS + 1)
        return max(most_s - (most_s - least_s) * part, least_s)

    # --- claims of other nodes --------------------------------------------------------------------

    def receive(self, claim: Claim, reach: int, now_s: float) -> ClaimResult:
        """Handle a received claim about a node other than this one."""
        view = self._view
        index = view.find(claim.subject)
        if index < 0:
            return (
                ClaimResult.NEWS
                if self._is_news_of_non_member(claim, reach, now_s)
                else ClaimResult.KNOWN
            )
        if _refutes(view.epoch(index), view.seq(index), view.made_s[index], claim):
            return ClaimResult.REFUTED
        suspicion = self._suspicions.get(claim.subject)
        if claim.kind is RumourKind.DEAD and not (suspicion and suspicion.supports(claim)):
            return self._doubt(claim, index, reach, now_s)
        if claim.kind is not RumourKind.SUSPECT:
            self._tombstone_member(claim, index, reach, now_s)
            return ClaimResult.GONE
        if suspicion is not None and not _adds(suspicion.origins, claim.origin, reach):
            return ClaimResult.KNOWN
        self._record_suspicion(claim, index, reach, now_s)
        return ClaimResult.NEWS

    def on_record(self, subject: int, epoch: int, made_s: float) -> None:
        """A record of this member has arrived, which may refute its suspicion."""
        suspicion = self._suspicions.get(subject)
        if suspicion is not None and _clears(epoch, made_s, suspicion.claim):
            self.clear_suspicion(subject)

    def denial_of(self, record: StatusRecord, made_s: float) -> Claim | None:
        """The claim of the tombstone that overrides this record, if there is one."""
        gone = self.gone.get(record.subject)
        if gone is None or _refutes(record.epoch, record.seq, made_s, gone.claim):
            return None
        return gone.claim

    def readmit(self, subject: int) -> Tombstone | None:
        """Remove and return the node's tombstone, if it has one."""
        gone = self.gone.pop(subject, None)
        if gone is not None:
            self._timers.set(("forget", subject), None)
        return gone

    def expire_tombstone(self, subject: int) -> None:
        del self.gone[subject]

    def _is_news_of_non_member(self, claim: Claim, reach: int, now_s: float) -> bool:
        if claim.kind is RumourKind.SUSPECT:
            return False
        gone = self.gone.get(claim.subject)
        if gone is None:
            if now_s - claim.since_s > GOSSIP_DEATH_S:
                return False
            self._add_tombstone(
                Tombstone(claim, {claim.origin: reach}, None, None, claim.since_s), now_s
            )
            return True
        if claim.epoch < gone.claim.epoch or not _adds(gone.origins, claim.origin, reach):
            return False
        if claim.epoch > gone.claim.epoch:
            gone.claim = claim
        gone.origins[claim.origin] = reach
        return True

    # --- bookkeeping ------------------------------------------------------------------------------

    def _record_suspicion(
        self, claim: Claim, index: int, reach: int, now_s: float, *, sure: bool = False
    ) -> None:
        subject = claim.subject
        suspicion = self._suspicions.get(subject)
        if suspicion is None:
            suspicion = self._suspicions[subject] = Suspicion(claim, {}, mine=False, heard_s=now_s)
            self._view.set_suspected(index, suspected=True)
        suspicion.origins[claim.origin] = reach
        suspicion.mine = suspicion.mine or claim.origin == self._view.own_id
        suspicion.sure = suspicion.sure or sure
        since_s = suspicion.claim.since_s
        if suspicion.sure:
            at_s = since_s + self.suspicion_s(CONFIRMATIONS)
        elif suspicion.mine:
            at_s = since_s + self.suspicion_s(len(suspicion.origins) - 1)
        else:  # Its origins send the final probe, unless they have failed too.
            at_s = since_s + self.suspicion_s(0) + self._rng.random() * self.suspicion_s(0)
        if suspicion.doubted_s == -math.inf:  # Otherwise the final probe is due soon anyway.
            self._timers.set(("suspect", subject), max(at_s, now_s))

    def _doubt(self, death: Claim, index: int, reach: int, now_s: float) -> ClaimResult:
        """Schedule our own final probe, with time to refute and with jitter. The dead claim is
        still forwarded, for nodes that have reason to accept it."""
        if death.subject not in self._suspicions:
            self._record_suspicion(death, index, reach, now_s)
        suspicion = self._suspicions[death.subject]
        if suspicion.doubted_s > -math.inf:
            return ClaimResult.KNOWN
        suspicion.doubted_s = now_s
        wait_s = WARNED_S + self._rng.random() * self.suspicion_s(CONFIRMATIONS)
        self._timers.set_by(("suspect", death.subject), now_s + wait_s)
        return ClaimResult.NEWS

    def _tombstone_member(self, claim: Claim, index: int, reach: int, now_s: float) -> None:
        view = self._view
        profile, body, made_s = view.profiles[index], view.body(index), view.made_s[index]
        self.clear_suspicion(claim.subject)
        view.remove(index)
        self._add_tombstone(Tombstone(claim, {claim.origin: reach}, profile, body, made_s), now_s)

    def _add_tombstone(self, gone: Tombstone, now_s: float) -> None:
        self.gone[gone.claim.subject] = gone
        self._timers.set(("forget", gone.claim.subject), now_s + TOMBSTONE_S)
        if len(self.gone) > GONE_FACTOR * max(len(self._view), GONE_LEAST):
            self.readmit(next(iter(self.gone)))

    def check(self) -> None:
        view = self._view
        for subject, suspicion in self._suspicions.items():
            index = view.find(subject)
            assert index >= 0 and view.suspected[index], "a suspicion of a non-member"
            assert self._timers.at_s(("suspect", subject)) is not None, "suspected for ever"
            assert 1 <= len(suspicion.origins) <= CONFIRMATIONS + 1, (
                "a suspicion with too many origins"
            )
        assert sum(view.suspected) == len(self._suspicions), "suspected for no reason"
        for subject in self.gone:
            assert view.find(subject) < 0, "a member has a tombstone"
            assert self._timers.at_s(("forget", subject)) is not None, "a tombstone never expires"
        assert view.own_id not in self.gone, "a node that thinks itself dead"


def _adds(origins: dict[int, int], origin: int, reach: int) -> bool:
    """Whether the claim has a new origin that is worth keeping, or a longer reach."""
    known = origins.get(origin)
    return len(origins) <= CONFIRMATIONS if known is None else reach > known


def _clears(epoch: int, made_s: float, claim: Claim) -> bool:
    """Whether a record refutes a suspicion or death: it has a higher incarnation or was made
    since."""
    return epoch > claim.epoch or (epoch == claim.epoch and made_s > claim.since_s + MARGIN_S)


def _refutes(epoch: int, seq: int, made_s: float, claim: Claim) -> bool:
    """Whether a record shows that its subject is alive despite the claim."""
    if claim.kind is RumourKind.LEFT:
        return epoch > claim.epoch
    # A record that the origin knew predates its claim, however long it waited in a socket buffer.
    later = (epoch, seq) > (claim.epoch, claim.seq)
    return later and _clears(epoch, made_s, claim)
