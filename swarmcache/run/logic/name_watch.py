"""The state machine that finds those mounts of a job that keep a stale name alive.

``system/files/stale_names.py`` says what that is. A *round* examines the parents of the mounts, and
lists those that have changed. Lustre answers from its cache for a directory that has not.
``run/watch/watcher.py`` is the driver.

A *stamp* is a directory's inode number, mtime and ctime.

Names cannot be checked in a directory that the user may not list, so all mounts there are dropped
at any change of that directory. If the node caches a path through such a directory, other nodes can
get the old file from it too.

Invariant: an unchanged stamp spares a parent its listing only if the stamp was already old at the
last listing. Lustre's times are whole seconds, so two changes can give the same stamp.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

from msgspec import Struct

from swarmcache.system.logic.time_passed import TimePassed

PAUSE_MIN_S = 2.0  # between rounds; longer than a step of Lustre's timestamps
PAUSE_MAX_S = 30.0
# On a slow server, or with a huge directory that keeps changing, rounds take a fifth of the time.
_PAUSE_PER_ROUND = 4

Stamp = tuple[int, int, int]  # a directory's inode, mtime and ctime


class Cover(NamedTuple):
    """A mount or anchor, and the name that it covers."""

    mount_id: int
    parent: bytes
    name: bytes

    @property
    def point(self) -> bytes:
        return self.parent + b"/" + self.name


class CoversListed(Struct):
    """The job has these mounts on file systems with stale names."""

    covers: Collection[Cover]


class ParentsExamined(Struct):
    """The result of ``Examine``, without the parents that could not be reached."""

    stamps: Mapping[bytes, Stamp]


class Compared(Struct):
    """The result of ``Compare``.

    ``stale``: for each parent that was listed, the covers whose names have come to mean another
    file, or none. ``denied``: the parents that the user may not list.
    """

    stale: Mapping[bytes, Collection[Cover]]
    denied: Collection[bytes] = ()


class Examine(Struct):
    """Get the stamps of these directories."""

    parents: list[bytes]


class Compare(Struct):
    """List these parents, and compare the covered inodes with the listed ones."""

    covers: dict[bytes, set[Cover]]


class Drop(Struct):
    """Unmount these points, in this order."""

    points: list[bytes]


Event = CoversListed | ParentsExamined | Compared | TimePassed
Effect = Examine | Compare | Drop


class NameWatch:
    """The names that a job's mounts cover, by their parents."""

    def __init__(self) -> None:
        self._covers: dict[bytes, set[Cover]] = {}
        self._stamps: dict[bytes, Stamp] = {}  # of this round
        self._listed_with: dict[bytes, Stamp] = {}
        self._trusted: set[bytes] = set()  # listed twice with the same stamp
        self._round_at_s = 0.0  # when the next round begins, or this one has begun

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        match event:
            case CoversListed():
                self._note_covers(event.covers)
            case TimePassed() if now_s >= self.wake_at_s():
                self._round_at_s = now_s
                return [Examine(sorted(self._covers))]
            case ParentsExamined():
                return [self._choose_listings(event.stamps)]
            case Compared():
                self._pause(now_s)
                return self._judge(event)
        return []

    def wake_at_s(self) -> float:
        return self._round_at_s if self._covers else inf

    def check(self) -> None:
        assert self._trusted <= self._listed_with.keys()
        assert all(self._covers.values())

    def _note_covers(self, covers: Collection[Cover]) -> None:
        earlier, self._covers = self._covers, {}
        for cover in covers:
            self._covers.setdefault(cover.parent, set()).add(cover)
            # Another job's mount may have kept the name stale since before the last listing.
            if cover not in earlier.get(cover.parent, ()):
                self._trusted.discard(cover.parent)

    def _choose_listings(self, stamps: Mapping[bytes, Stamp]) -> Compare:
        self._stamps = dict(stamps)
        self._trusted -= {parent for parent in stamps if self._has_changed(parent)}
        untrusted = sorted(stamps.keys() - self._trusted)
        return Compare({parent: self._covers[parent] for parent in untrusted})

    def _has_changed(self, parent: bytes) -> bool:
        return parent in self._listed_with and self._listed_with[parent] != self._stamps[parent]

    def _judge(self, result: Compared) -> list[Effect]:
        stale = [cover for covers in result.stale.values() for cover in covers]
        # Without a listing, any name in a changed directory may be the one that has changed.
        for parent in filter(self._has_changed, result.denied):
            stale += self._covers[parent]

        for parent in (*result.stale, *result.denied):
            if self._listed_with.get(parent) == self._stamps[parent]:
                self._trusted.add(parent)
            self._listed_with[parent] = self._stamps[parent]

        deepest_first = sorted((cover.point for cover in stale), reverse=True)
        return [Drop(deepest_first)] if stale else []

    def _pause(self, now_s: float) -> None:
        pause_s = _PAUSE_PER_ROUND * (now_s - self._round_at_s)
        self._round_at_s = now_s + min(max(pause_s, PAUSE_MIN_S), PAUSE_MAX_S)
