"""Read-only queries over this node, the members and the tombstones, for the daemon and
``Gossip``."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from random import Random

from swarmcache.membership.logic.gossip.local_record import LocalRecord
from swarmcache.membership.logic.gossip.records import (
    MemberState,
    NodeProfile,
    NodeStatus,
    RumourKind,
    read_body,
    ring_id,
)
from swarmcache.membership.logic.gossip.suspicion import Tombstone
from swarmcache.membership.logic.gossip.view import View


@dataclass(frozen=True, slots=True)
class Member:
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
    """A ``node`` argument is an advertised address, and a ``subject`` is a ring id."""

    def __init__(
        self, own: LocalRecord, view: View, gone: Mapping[int, Tombstone], rng: Random
    ) -> None:
        self._own = own
        self._view = view
        self._gone = gone
        self._rng = rng

    # --- for the daemon ---------------------------------------------------------------------------

    def all(self, since_s: float) -> list[Member]:
        """This node, the members, and the nodes that recently died or left.

        A member without a record since ``since_s`` is shown as suspect. The last surviving node
        would otherwise show no suspects, since it may be isolated and so starts no suspicion.
        """
        known = [self._member(index, since_s) for index in range(len(self._view))]
        return [self._itself(), *known, *map(_former_member, self._gone.values())]

    def alive_count(self, since_s: float) -> int:
        """The number of other nodes that ``all`` shows as alive."""
        return sum(not self._is_suspected(index, since_s) for index in range(len(self._view)))

    def live(self) -> list[Member]:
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

    def find(self, node: str) -> Member | None:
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

    def _itself(self) -> Member:
        own = self._own
        return Member(own.profile, own.status, MemberState.ALIVE, own.made_s)

    def _member(self, index: int, since_s: float = -math.inf) -> Member:
        view = self._view
        suspected = self._is_suspected(index, since_s)
        state = MemberState.SUSPECT if suspected else MemberState.ALIVE
        status = read_body(view.body(index))
        return Member(view.profiles[index], status, state, view.made_s[index])

    def _is_suspected(self, index: int, since_s: float) -> bool:
        return bool(self._view.suspected[index]) or self._view.made_s[index] < since_s


def _former_member(gone: Tombstone) -> Member:
    state = MemberState.LEFT if gone.claim.kind is RumourKind.LEFT else MemberState.DEAD
    status = None if gone.body is None else read_body(gone.body)
    return Member(gone.profile, status, state, gone.made_s)
