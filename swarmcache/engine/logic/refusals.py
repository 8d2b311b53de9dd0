"""The searches for victims that have just failed among many copies that jobs keep.

Such a search examines each of those copies, at about 35 us, and a list would repeat it for each
file. So its answer is reused for a moment. Room that appears in that moment is missed, as it would
be by a request that had come that much earlier.

Invariant: a refusal answers only the same question, for at least the same amount.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from swarmcache.engine.logic.claims import Job

# A search among fewer kept copies is cheap enough to repeat.
KEPT_MIN = 256
# Long enough for about a thousand files of a list.
REUSE_S = 1.0


@dataclass(frozen=True, slots=True)
class Refusal:
    """A failed search for the amount ``wanted``. ``keepers``: the jobs whose claims it has met."""

    wanted: int
    reason: str
    keepers: frozenset[Job]
    ended_s: float

    def has_expired(self, now_s: float) -> bool:
        return now_s >= self.ended_s + REUSE_S


class Refusals:
    """The latest refusal of each *question*, which is all that decides a search but its amount.

    Of two threads that add one at once, one may lose it.
    """

    def __init__(self) -> None:
        self._latest: dict[Hashable, Refusal] = {}

    def add(self, question: Hashable, refusal: Refusal, kept_count: int) -> None:
        """Remember the refusal of a search that has passed over ``kept_count`` kept copies."""
        if kept_count < KEPT_MIN:
            return

        now_s = refusal.ended_s
        current = {key: each for key, each in self._latest.items() if not each.has_expired(now_s)}
        self._latest = {**current, question: refusal}

    def find(self, question: Hashable, wanted: int, now_s: float) -> Refusal | None:
        """The refusal that makes a search needless, if there is one."""
        refusal = self._latest.get(question)
        if refusal is None or refusal.has_expired(now_s) or wanted < refusal.wanted:
            return None
        return refusal
