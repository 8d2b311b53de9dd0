"""A timer queue: one deadline per key, in a sorted list. Also the length of a backoff.

A state machine with thousands of downloads moves some deadlines and asks for the earliest after
every event; neither needs a scan. The queue reads no clock.

Invariant: every key with a deadline has exactly one entry in the sorted list.
"""

from __future__ import annotations

from collections.abc import Hashable
from itertools import count
from typing import Generic, TypeVar

from sortedcontainers import SortedList

Key = TypeVar("Key", bound=Hashable)

_DOUBLINGS_MAX = 64  # of a backoff; 1,024 would overflow a float


class Timers(Generic[Key]):
    """At most one deadline per key. Equal deadlines fire in the order in which they were set."""

    def __init__(self) -> None:
        self._numbers = count()
        self._entries: dict[Key, tuple[float, int, Key]] = {}
        self._order: SortedList[tuple[float, int, Key]] = SortedList()
        self._next_at_s: float | None = None  # cached: read far more often than it changes

    def set(self, key: Key, at_s: float | None) -> None:
        """Set or replace the deadline of ``key``; None cancels it."""
        former = self._entries.get(key)
        if former is not None:
            if former[0] == at_s:
                return
            self._order.remove(former)
            del self._entries[key]
            if former[0] == self._next_at_s:
                self._look_up_next()
        if at_s is not None:
            entry = self._entries[key] = (at_s, next(self._numbers), key)
            self._order.add(entry)
            if self._next_at_s is None or at_s < self._next_at_s:
                self._next_at_s = at_s

    def set_by(self, key: Key, at_s: float) -> None:
        """Set the deadline unless ``key`` has an earlier one.

        For a deadline that keeps moving later, waking early and setting it again is cheaper than
        moving it each time.
        """
        former_s = self.at_s(key)
        if former_s is None or at_s < former_s:
            self.set(key, at_s)

    def at_s(self, key: Key) -> float | None:
        """The deadline of ``key``, or None."""
        entry = self._entries.get(key)
        return None if entry is None else entry[0]

    def next_at_s(self) -> float | None:
        """The earliest deadline of all, or None."""
        return self._next_at_s

    def pop_first_due(self, now_s: float) -> Key | None:
        """Remove and return the earliest key if it is due. Use this where handling one key may
        cancel another."""
        if self._next_at_s is None or self._next_at_s > now_s:
            return None
        _, _, key = self._order.pop(0)
        del self._entries[key]
        self._look_up_next()
        return key

    def pop_due(self, now_s: float) -> list[Key]:
        """Remove and return all due keys, earliest first."""
        due = []
        while (key := self.pop_first_due(now_s)) is not None:
            due.append(key)
        return due

    def _look_up_next(self) -> None:
        self._next_at_s = self._order[0][0] if self._entries else None

    def check(self) -> None:
        """Assert the invariant."""
        assert list(self._order) == sorted(self._entries.values()), "a deadline would be missed"
        first = self._order[0][0] if self._order else None
        assert self._next_at_s == first, "the first deadline would be missed"


def backoff_s(failures: int, first_s: float, max_s: float) -> float:
    """The wait after so many failures in a row, which doubles from ``first_s`` up to ``max_s``."""
    return min(first_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), max_s)
