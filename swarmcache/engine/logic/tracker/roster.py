"""The nodes that the tracker has heard from lately, which its successor waits for.

Invariant: the journal has every connected node, and every node lost within ``LOST_KEPT_S``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from swarmcache.engine.logic.tracker.events import JournalNode, TrackerEffect

# A lost node may be suspended or restarting, and take part in a failover soon. If it is dead
# instead, a tracker that restarts within this time waits for the whole grace period.
LOST_KEPT_S = 60.0


class Roster:
    """Keeps the journal's list of nodes up to date.

    ``journalled``: the roster of the previous tracker, whose nodes count as just lost.
    """

    def __init__(self, journalled: Iterable[str], now_s: float) -> None:
        self._lost_s = OrderedDict.fromkeys(sorted(journalled), now_s)  # oldest first
        self._nodes = set(self._lost_s)

    def registered(self, node: str, effects: list[TrackerEffect]) -> None:
        self._lost_s.pop(node, None)
        if node not in self._nodes:
            self._nodes.add(node)
            effects.append(JournalNode(node, listed=True))

    def lost(self, node: str, now_s: float) -> None:
        self._lost_s.setdefault(node, now_s)

    def tick(self, now_s: float, effects: list[TrackerEffect]) -> None:
        """Drop the nodes that have been lost for ``LOST_KEPT_S``."""
        while self._lost_s and now_s > next(iter(self._lost_s.values())) + LOST_KEPT_S:
            node, _ = self._lost_s.popitem(last=False)
            self._nodes.remove(node)
            effects.append(JournalNode(node, listed=False))

    def check(self) -> None:
        assert self._lost_s.keys() <= self._nodes, "a lost node is not on the roster"
