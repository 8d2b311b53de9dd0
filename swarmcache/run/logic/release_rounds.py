"""The coordinator's part in a release (``deliveries.py``), which all nodes must carry out.

In a *round*, the coordinator sends the wishes so far to all nodes, and waits for their answers.
Wishes that arrive meanwhile share the next round, so N nodes that each copy a file back do not
cause N times N messages.

Invariant: a wish is granted only once each awaited node has answered its round, or is late.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Set as AbstractSet

import msgspec

from swarmcache.run.logic.observers import NodeId
from swarmcache.run.logic.protocol import Granted, Release, Released, ReleaseWanted, Report, Wish

# A node needs milliseconds, unless the file server hangs there.
ROUND_MAX_S = 20.0


class ReleaseRounds:
    """``late``: the nodes that have missed a round. None is awaited until it has caught up."""

    def __init__(self) -> None:
        self.late: set[NodeId] = set()
        self._ends_s = math.inf
        self._parts: dict[NodeId, list[bytes]] = defaultdict(list)
        self._waiting: list[Wish] = []
        self._in_round: list[Wish] = []
        self._number = 0
        self._answered: set[NodeId] = set()

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._in_round)

    def hear(self, node: NodeId, report: Report | str) -> None:
        if isinstance(report, ReleaseWanted) and report.part:
            self._parts[node].append(report.part)
        elif isinstance(report, ReleaseWanted):
            encoded = b"".join(self._parts.pop(node, []))
            self._waiting.append(msgspec.msgpack.decode(encoded, type=Wish))
        elif isinstance(report, Released) and report.round == self._number:
            self._answered.add(node)
            self.late.discard(node)

    def advance(self, awaited: AbstractSet[NodeId], now_s: float) -> list[Release | Granted]:
        """The orders that are due for all nodes. ``awaited``: the live ones that have mounts."""
        orders: list[Release | Granted] = []
        missing = awaited - self._answered - self.late
        if self._in_round and (not missing or now_s >= self._ends_s):
            orders.append(Granted([wish.key for wish in self._in_round]))
            self.late |= missing
            self._in_round, self._ends_s = [], math.inf

        if self._waiting and not self._in_round:
            orders.append(self._begin_round(now_s))
        return orders

    def _begin_round(self, now_s: float) -> Release:
        self._in_round, self._waiting = self._waiting, []
        self._number += 1
        self._answered.clear()
        self._ends_s = now_s + ROUND_MAX_S

        points = {point for wish in self._in_round for point in wish.points}
        kept = {path for wish in self._in_round for path in wish.kept}
        return Release(self._number, sorted(points), sorted(kept))
