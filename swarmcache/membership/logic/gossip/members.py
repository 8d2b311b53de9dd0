"""The nodes as this one knows them: its own record, the members and the tombstones."""

from __future__ import annotations

import math
from collections.abc import Mapping
from random import Random

from msgspec import Struct

from swarmcache.membership.logic.gossip.payloads import encode_profiles, encode_statuses, stay
from swarmcache.membership.logic.gossip.records import (
    EPOCH_MAX,
    SEQ_MAX,
    MemberState,
    NodeProfile,
    NodeStatus,
    RumourKind,
    StatusRecord,
    age_units,
    lasting,
    pack_profile,
    pack_status,
    profile_tag,
    read_body,
    ring_id,
    status_body,
)
from swarmcache.membership.logic.gossip.suspicion import Tombstone
from swarmcache.membership.logic.gossip.view import View

# The shortest interval for publishing a change, as a fraction of the period. An urgent change (a
# failing disk, becoming acting tracker) is published within a second.
CHANGE_PART = 0.7
URGENT_S = 1.0
# A change below this fraction of the capacity waits for the next period.
CHANGED_PART = 0.02


class MemberRecord(Struct, frozen=True):
    """This node's view of a node. ``profile`` and ``status`` are None until they are received.

    ``heard_at_s``: when the node made its latest known record, on our clock.
    """

    profile: NodeProfile | None
    status: NodeStatus | None
    state: MemberState
    heard_at_s: float

    def age_s(self, now_s: float) -> float:
        return max(now_s - self.heard_at_s, 0.0)


class Members:
    """Read-only queries, for the daemon and ``Gossip``.

    A ``node`` argument is an advertised address, and a ``subject`` is a ring id.
    """

    def __init__(
        self, own: LocalRecord, view: View, gone: Mapping[int, Tombstone], rng: Random
    ) -> None:
        self._own = own
        self._view = view
        self._gone = gone
        self._rng = rng

    # --- for the daemon ---------------------------------------------------------------------------

    def all(self, since_s: float) -> list[MemberRecord]:
        """This node, the members, and the nodes that recently died or left.

        A member without a record since ``since_s`` is shown as suspect. The last surviving node
        would otherwise show no suspects, since it may be isolated and so starts no suspicion.
        """
        known = [self._member(index, since_s) for index in range(len(self._view))]
        return [self._itself(), *known, *map(_former_member, self._gone.values())]

    def alive_count(self, since_s: float) -> int:
        """The number of other nodes that ``all`` shows as alive."""
        return sum(not self._is_suspected(index, since_s) for index in range(len(self._view)))

    def live(self) -> list[MemberRecord]:
        """The other members, alive or suspect, whose profile is known."""
        view = self._view
        return [self._member(i) for i in range(len(view)) if view.profiles[i] is not None]

    def live_count(self) -> int:
        """The length of ``live``."""
        return self._view.reachable

    def is_live(self, node: str) -> bool:
        """Whether the node is in ``live``."""
        index = self._view.find(ring_id(node))
        return index >= 0 and self._view.profiles[index] is not None

    def find(self, node: str) -> MemberRecord | None:
        subject = ring_id(node)
        if subject == self._own.subject:
            return self._itself()
        index = self._view.find(subject)
        if index >= 0:
            return self._member(index)
        gone = self._gone.get(subject)
        return None if gone is None else _former_member(gone)

    # --- for datagrams ----------------------------------------------------------------------------

    def profile_of(self, subject: int) -> NodeProfile | None:
        if subject == self._own.subject:
            return self._own.profile
        index = self._view.find(subject)
        if index >= 0:
            return self._view.profiles[index]
        gone = self._gone.get(subject)
        return None if gone is None else gone.profile

    def packed(self, subject: int, now_s: float) -> bytes | bytearray | None:
        """The latest record of a member or of this node, with its current age."""
        index = self._view.find(subject)
        if index >= 0:
            return self._view.packed(index, now_s)
        return self._own.packed(now_s) if subject == self._own.subject else None

    def some(self, count: int, *, latest: float = 1.0) -> list[int]:
        """Up to ``count`` random members that are reachable and not suspected. ``latest``: choose
        from this most recently learned fraction."""
        view = self._view
        first = int((1.0 - latest) * len(view))
        found: list[int] = []
        for _ in range(8 * count if len(view) else 0):
            index = self._rng.randrange(first, len(view))
            subject = view.subject(index)
            if view.profiles[index] and not view.suspected[index] and subject not in found:
                found.append(subject)
                if len(found) == count:
                    break
        return found

    def dead(self) -> list[str]:
        """The addresses of the nodes that were declared dead. They may only be partitioned."""
        return [
            gone.profile.address.node
            for gone in self._gone.values()
            if gone.profile is not None and gone.claim.kind is RumourKind.DEAD
        ]

    def _itself(self) -> MemberRecord:
        own = self._own
        return MemberRecord(own.profile, own.status, MemberState.ALIVE, own.made_s)

    def _member(self, index: int, since_s: float = -math.inf) -> MemberRecord:
        view = self._view
        suspected = self._is_suspected(index, since_s)
        state = MemberState.SUSPECT if suspected else MemberState.ALIVE
        status = read_body(view.body(index))
        return MemberRecord(view.profiles[index], status, state, view.made_s[index])

    def _is_suspected(self, index: int, since_s: float) -> bool:
        return bool(self._view.suspected[index]) or self._view.made_s[index] < since_s


def _former_member(gone: Tombstone) -> MemberRecord:
    state = MemberState.LEFT if gone.claim.kind is RumourKind.LEFT else MemberState.DEAD
    status = None if gone.body is None else read_body(gone.body)
    return MemberRecord(gone.profile, status, state, gone.made_s)


class LocalRecord:
    """This node's latest record: number ``seq`` of incarnation ``epoch``, made at ``made_s``.

    The status is measured more often than it is published: small changes wait for the periodic
    record.

    Invariant: each record has a higher (epoch, seq) than all earlier ones of this node, including
    those of earlier incarnations that other nodes remember.
    """

    def __init__(self, profile: NodeProfile, epoch: int, view: View) -> None:
        """``view`` is notified of each new incarnation."""
        assert 0 <= epoch <= EPOCH_MAX, "no epoch"
        self.profile = profile
        self.subject = ring_id(profile.address.node)
        self.epoch = epoch
        self.seq = 0
        self.made_s = -math.inf
        self._view = view
        self._measured = self._published = NodeStatus()
        self._body = status_body(self._published, profile_tag(profile))

    @property
    def status(self) -> NodeStatus:
        """The published status."""
        return read_body(self._body)

    def packed(self, now_s: float) -> bytes:
        """The record with its current age."""
        age = age_units(now_s - self.made_s)
        return pack_status(StatusRecord(self.subject, self.epoch, self.seq, age, self._body))

    def introduction(self, target: int, now_s: float) -> bytes:
        """Sections with our record and profile, for a target that may not know this node."""
        status = encode_statuses(stay(target), [self.packed(now_s)])
        return status + encode_profiles([pack_profile(self.profile)])

    # --- publishing -------------------------------------------------------------------------------

    def measure(self, status: NodeStatus, period_s: float) -> float | None:
        """Store the current status and return when to publish it. None: with the periodic
        record."""
        self._measured = status
        if lasting(self._measured_body()) != lasting(self._body):
            return self.made_s + URGENT_S
        return self.made_s + CHANGE_PART * period_s if self._has_changed() else None

    def renew(self, now_s: float) -> bool:
        """Make the next record, and return whether it is urgent."""
        body = self._measured_body()
        is_urgent = lasting(body) != lasting(self._body)
        self._body = body
        self._published = self._measured
        self.made_s = now_s
        self.seq += 1
        if self.seq > SEQ_MAX:
            self._set_epoch(self.epoch + 1)
        return is_urgent

    def refute(self, epoch: int) -> bool:
        """Refute a claim about incarnation ``epoch`` by moving to a higher one. Return False if
        this node has already done so."""
        if epoch < self.epoch:
            return False
        self._set_epoch(epoch + 1)
        return True

    def _set_epoch(self, epoch: int) -> None:
        self.epoch = min(epoch, EPOCH_MAX)
        self.seq = 0
        self._view.set_own_epoch(self.epoch)

    def _measured_body(self) -> bytes:
        return status_body(self._measured, profile_tag(self.profile))

    def _has_changed(self) -> bool:
        published, status = self._published, self._measured
        enough_bytes = CHANGED_PART * self.profile.capacity_bytes
        return (
            abs(published.free_bytes - status.free_bytes) > enough_bytes
            or abs(published.used_bytes - status.used_bytes) > enough_bytes
            or abs(published.pinned_bytes - status.pinned_bytes) > enough_bytes
            or _load_changed(published.uploads, status.uploads)
            or _load_changed(published.downloads, status.downloads)
        )


def _load_changed(published: int, load: int) -> bool:
    """Whether the load changed from or to zero, or by more than half and more than one."""
    return (published == 0) != (load == 0) or abs(published - load) > max(1, published / 2)
