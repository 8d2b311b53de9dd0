"""The state machine that looks after a running job's mounts and links on one node.

Linux removes all mounts below a directory whose lookup fails once, as in an outage of the file
server. And a cache disk that fails hides healthy originals. An inspection finds both without a
request to the file server. A cache that has been removed is given up like one on a failed disk.
``run/watch/watcher.py`` is the driver.

A disk that hangs is not noticed. Open files and unpacked archives stay on a failed disk.

Invariant: only a mount that has vanished costs the file server anything, and no copy in a lost
cache, at a released point, or at or below a dropped point, is mounted again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from random import Random

from msgspec import Struct

from swarmcache.run.logic.protocol import Input, InputKind, Link, Mount
from swarmcache.run.logic.retries import pauses_s
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.paths import with_ancestors

INSPECTION_PERIOD_S = 2.0


class Loss(Enum):
    """Why the copies in a cache are of no more use."""

    DISK_FAILED = auto()
    REMOVED = auto()


class Added(Struct):
    """The fetcher has made these mounts and links."""

    switches: Sequence[Mount | Link]


class CacheLost(Struct):
    """A cache disk returns errors, or the cache on it has been removed."""

    disk: bytes
    cause: Loss


class Dropped(Struct):
    """These points were unmounted, because their names had become stale."""

    points: Collection[bytes]


class AboutToWrite(Struct):
    """The job is about to write the originals at these points, which need not be mounted yet."""

    points: Collection[bytes]


class MountsListed(Struct):
    """The job's namespace has these mount points."""

    points: Collection[bytes]


class Remounted(Struct):
    """The result of ``Remount``. The points in neither list could not be reached."""

    restored: Collection[bytes]
    outdated: Collection[bytes]


class Inspect(Struct):
    """Look for new switches, failed disks and changes in the mount table."""


class Remount(Struct):
    """Make these mounts again, unless their originals have changed."""

    mounts: list[Mount]


class Uncover(Struct):
    """Unmount these released points."""

    points: list[bytes]


class Abandon(Struct):
    """Give the job the originals in place of its copies on a disk."""

    disk: bytes
    mounts: list[Mount]
    links: list[Link]
    cause: Loss

    @property
    def protects_originals(self) -> bool:
        """Whether the job may still take the originals for copies, and delete them as such.

        Emptied directories then stay read-only, and the path of an input ends in a link.
        """
        return self.cause is Loss.REMOVED


Event = Added | CacheLost | Dropped | AboutToWrite | MountsListed | Remounted | TimePassed
Effect = Inspect | Remount | Uncover | Abandon


def returns_to_original(linked: Input, cause: Loss, *, is_endangered: bool) -> bool:
    """Whether the link of an input leads to its original after the loss of its copy.

    ``is_endangered``: the job takes the path for a copy, and could write to the original. A job
    that removes its cache is probably cleaning up, and may go on with ``rm -r "$DATA"``.
    """
    return not (is_endangered or (cause is Loss.REMOVED and linked.kind is InputKind.DATA))


class Watch:
    """The mounts and links that a job should have."""

    def __init__(self, rng: Random) -> None:
        self.mounts: dict[bytes, Mount] = {}  # by mount point
        self.links: dict[int, Link] = {}  # by the index of their input
        self.disks: set[bytes] = set()
        self.dropped: set[bytes] = set()
        self.released: set[bytes] = set()
        self._rng = rng
        self._vanished: set[bytes] = set()
        self._pauses_s = pauses_s()
        self._inspect_at_s = 0.0
        self._remount_at_s = 0.0

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        match event:
            case Added():
                self._add(event.switches)
                return self._uncover_released()
            case AboutToWrite():
                self.released.update(event.points)
                return self._uncover_released()
            case Dropped():
                self.dropped.update(event.points)
                self._vanished -= {point for point in self._vanished if self._is_dropped(point)}
            case CacheLost() if event.disk in self.disks:  # an archive has no switch to undo
                return [self._abandon(event.disk, event.cause)]
            case MountsListed():
                self._note_vanished(event.points, now_s)
            case Remounted():
                self._vanished -= {*event.restored, *event.outdated}
                for point in event.outdated:
                    del self.mounts[point]
                self._pause(now_s)
            case TimePassed():
                return self._due(now_s)
        return []

    def wake_at_s(self) -> float:
        if self._vanished:
            return min(self._inspect_at_s, self._remount_at_s)
        return self._inspect_at_s

    def check(self) -> None:
        assert self.released.isdisjoint(self.mounts)
        assert self._vanished <= self.mounts.keys()
        assert not any(map(self._is_dropped, self._vanished))
        assert all(mount.disk in self.disks for mount in self.mounts.values())

    def _add(self, switches: Sequence[Mount | Link]) -> None:
        for switch in switches:
            self.disks.add(switch.disk)
            if isinstance(switch, Mount):
                self.mounts[switch.point] = switch
            else:
                self.links[switch.index] = switch

    def _uncover_released(self) -> list[Effect]:
        points = sorted(self.released & self.mounts.keys())
        in_place = [mount.point for mount in self._forget(points)]
        return [Uncover(in_place)] if in_place else []

    def _abandon(self, disk: bytes, cause: Loss) -> Abandon:
        """Forget the mounts and links of a lost cache, and return the effect that undoes them."""
        points = [point for point, mount in self.mounts.items() if mount.disk == disk]
        links = [link for link in self.links.values() if link.disk == disk]

        self.disks.discard(disk)
        for link in links:
            del self.links[link.index]
        return Abandon(disk, self._forget(points), links, cause)

    def _forget(self, points: Sequence[bytes]) -> list[Mount]:
        """Forget the mounts at these points, and return those that have not vanished."""
        mounts = [self.mounts.pop(point) for point in points]
        in_place = [mount for mount in mounts if mount.point not in self._vanished]
        self._vanished.difference_update(points)
        return in_place

    def _note_vanished(self, points: Collection[bytes], now_s: float) -> None:
        """Note the mounts that are missing from ``points``. A new loss restarts the backoff."""
        missing = (point for point in self.mounts if point not in points)
        vanished = {point for point in missing if not self._is_dropped(point)}
        if not vanished <= self._vanished:
            self._pauses_s = pauses_s()
            self._pause(now_s)
        self._vanished = vanished

    def _is_dropped(self, point: bytes) -> bool:
        return not self.dropped.isdisjoint(with_ancestors(point))

    def _pause(self, now_s: float) -> None:
        """Back off with jitter, since all nodes lose their mounts in the same outage."""
        self._remount_at_s = now_s + next(self._pauses_s) * self._rng.uniform(0.5, 1.5)

    def _due(self, now_s: float) -> list[Effect]:
        if now_s >= self._inspect_at_s:
            self._inspect_at_s = now_s + INSPECTION_PERIOD_S
            return [Inspect()]
        if self._vanished and now_s >= self._remount_at_s:
            return [Remount([self.mounts[point] for point in sorted(self._vanished)])]
        return []
