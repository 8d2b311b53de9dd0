"""Tracks which request may change each name in the copies of one cache directory.

Requests overlap, and an older scan must not undo what a later request has cached. A *sighting*
records what a scan saw, and when. A *mark* records that a path was current at some moment, without
a snapshot. ``logic/recency.py`` has the rules that pick a name's owner from them.

Both are in memory, on the monotonic clock. Whatever was stored before the daemon started counts as
current at that start, so a snapshot from before it changes nothing in those copies.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict
from dataclasses import replace

from swarmcache.directories.logic.recency import (
    Owner,
    Recency,
    Sighting,
    latest_directory,
    owner_among,
)
from swarmcache.directories.records.record import Listing, Record, Scope
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.errors import SourceChanged
from swarmcache.values.ids import DirectoryId


class Owners:
    """The sightings and marks of each user. Thread-safe."""

    def __init__(self) -> None:
        self.started_ns = time.time_ns()
        self.lock = threading.Lock()
        self._by_user: defaultdict[User, Recency] = defaultdict(Recency)

    def mark(self, user: User, path: bytes) -> None:
        """Record that everything at or below a path is current now."""
        with self.lock:
            self._by_user[user].mark(path, time.monotonic())

    def remove(self, record: Record) -> None:
        """Withdraw the sighting of a copy that is gone."""
        with self.lock:
            self._by_user[record.user].withdraw(record.directory_id)

    def sightings_after(self, user: User, path: bytes, seen_s: float) -> list[Sighting]:
        """The sightings that overlap a path, and began after a time of ``time.monotonic``."""
        with self.lock:
            found = self._by_user[user].overlapping(path).values()
        return [each for each in found if each.began_s > seen_s]

    def view(
        self, record: Record, listing: Listing, scanned_s: float, root_entry: Entry
    ) -> ScanView:
        """Make the view for a snapshot that has just arrived; its scan began at ``scanned_s``."""
        now_s = time.monotonic()
        began_s = now_s - max(0.0, time.time() - scanned_s)
        whole = record.scope is Scope.DIRECTORY
        sighting = Sighting(
            record.root, whole, record.digest, listing.get, began_s, now_s, root_entry
        )
        with self.lock:
            recency = self._by_user[record.user]
        return ScanView(self.lock, recency, record.directory_id, sighting, scanned_s)


class ScanView:
    """The owners of the names in a copy, as one scan of it must respect them. Thread-safe."""

    def __init__(
        self,
        lock: threading.Lock,
        recency: Recency,
        key: DirectoryId,
        sighting: Sighting,
        scanned_s: float,
    ) -> None:
        self.scanned_s = scanned_s
        self.began_s = sighting.began_s  # the same on the monotonic clock
        self._lock = lock
        self._recency = recency
        self._key = key
        self._sighting = sighting
        self._marks_after_s = sighting.began_s
        self._rivals: tuple[int, list[Sighting]] = (-1, [])

    def ignore_earlier_marks(self) -> None:
        """Disregard the marks from before the snapshot arrived.

        This is safe if nothing of the directory is on the disk, because no job has any of its
        names.
        """
        self._marks_after_s = self._sighting.ended_s

    def publish(self, listing: Listing) -> None:
        """Make other requests respect this scan. ``listing`` reads its snapshot from the disk."""
        with self._lock:
            self._recency.add_sighting(self._key, replace(self._sighting, entry=listing.get))

    def _current_rivals(self) -> list[Sighting]:
        """The overlapping sightings that may be later than this scan; cached until any changes."""
        if self._rivals[0] != self._recency.generation:
            with self._lock:
                rivals = self._recency.rivals(self._key, self._sighting)
                self._rivals = (self._recency.generation, rivals)
        return self._rivals[1]

    @property
    def contested(self) -> bool:
        """Whether another request may own any name. This is much cheaper than ``owner``."""
        return self._recency.marked_s > self._marks_after_s or bool(self._current_rivals())

    def owner(self, path: bytes) -> Owner:
        """Who may change a path: this scan or a later request, if that can be told."""
        if not self.contested:
            return Owner.THIS
        owner = owner_among(self._sighting, self._current_rivals(), path)
        with self._lock:
            marked = self._recency.is_marked(path, self._marks_after_s, self._sighting.digest)
        return Owner.UNKNOWN if marked and owner is Owner.THIS else owner

    def may_replace_link(self, path: bytes) -> bool:
        """Whether a link may become a copy of its target; see ``Recency.may_copy_target``."""
        entry = self._sighting.state(path)
        if entry is None or not entry.source:
            return True
        with self._lock:
            return self._recency.may_copy_target(self._sighting, entry)

    def directory(self, path: bytes) -> Entry:
        """The mtime and rights that a directory should have, as far as they are known."""
        return latest_directory(self._sighting, self._current_rivals(), path)


def outdated(path: bytes) -> SourceChanged:
    return SourceChanged(f"another request has cached a later state of {os.fsdecode(path)!r}")
