"""Bulkheads: concurrency limits that keep hung calls from blocking unrelated ones.

An unresponsive file server or a user's FUSE mount can block a thread indefinitely. So every call
has an *owner* and never waits for another owner's calls. It also has a *place*, the resource that
it depends on, with a lower limit that leaves capacity for the owner's calls elsewhere.
``service/executor.py`` runs the calls.

Invariant: at most ``owner_max`` calls of one owner run, at most ``place_max`` of them at one place,
and no call waits that could run, unless it was postponed.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable
from typing import Generic, TypeVar

from msgspec import Struct, field

Call = TypeVar("Call")


class _Owner(Struct, Generic[Call]):
    """One owner's running and waiting calls, by place. ``waiting`` is in round-robin order."""

    running: Counter[Hashable] = field(default_factory=Counter)
    waiting: dict[Hashable, deque[Call]] = field(default_factory=dict)


class Bulkheads(Generic[Call]):
    """All running and waiting calls."""

    def __init__(self, owner_max: int, place_max: int) -> None:
        self._owner_max = owner_max
        self._place_max = place_max
        self._owners: dict[Hashable, _Owner[Call]] = {}

    @property
    def running(self) -> bool:
        """Whether any call is running."""
        return bool(self._owners)

    def add(self, owner: Hashable, place: Hashable, call: Call) -> bool:
        """Add a call. Returns True if it may run now, False if it was queued."""
        calls = self._owners.setdefault(owner, _Owner())
        if not self._has_capacity(calls, place):
            calls.waiting.setdefault(place, deque()).append(call)
            return False
        calls.running[place] += 1
        return True

    def ended(self, owner: Hashable, place: Hashable) -> Call | None:
        """Record the end of a call, and return the next call to run, if any.

        Places are served round robin, and the calls at one place FIFO.
        """
        calls = self._owners[owner]
        calls.running[place] -= 1
        if not calls.running[place]:
            del calls.running[place]
        for next_place, queue in calls.waiting.items():
            if self._has_capacity(calls, next_place):
                call = queue.popleft()
                del calls.waiting[next_place]
                if queue:
                    calls.waiting[next_place] = queue  # move to the back
                calls.running[next_place] += 1
                return call
        if not calls.running:
            del self._owners[owner]
        return None

    def postpone(self, owner: Hashable, place: Hashable, call: Call) -> bool:
        """Requeue a call that could not start, until another call of its owner ends. Returns False
        if the owner has no other running call."""
        calls = self._owners[owner]
        if calls.running.total() == 1:
            return False
        calls.running[place] -= 1
        if not calls.running[place]:
            del calls.running[place]
        calls.waiting.setdefault(place, deque()).appendleft(call)
        return True

    def pending(self, owner: Hashable) -> int:
        """The number of this owner's running and waiting calls."""
        calls = self._owners.get(owner)
        return calls.running.total() + sum(map(len, calls.waiting.values())) if calls else 0

    def drop_waiting(self) -> list[Call]:
        """Remove and return all waiting calls."""
        dropped = [
            call
            for calls in self._owners.values()
            for queue in calls.waiting.values()
            for call in queue
        ]
        for calls in self._owners.values():
            calls.waiting.clear()
        return dropped

    def check(self) -> None:
        for owner, calls in self._owners.items():
            assert calls.running, f"{owner} has no running call"
            assert calls.running.total() <= self._owner_max, f"{owner} runs too many calls"
            for place, count in calls.running.items():
                assert 0 < count <= self._place_max, f"{count} calls run at {place}"
            for place, queue in calls.waiting.items():
                assert queue, f"an empty queue for {place}"
                assert not self._has_capacity(calls, place), (
                    f"a call at {place} waits although it could run"
                )

    def _has_capacity(self, calls: _Owner[Call], place: Hashable) -> bool:
        owner_has_capacity = calls.running.total() < self._owner_max
        return owner_has_capacity and calls.running[place] < self._place_max
