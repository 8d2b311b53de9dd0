"""Applies ``directories/logic/recency.py`` to the concurrent requests of one disk.

Example: a request for ``/data`` has scanned it, and waits for room. Meanwhile a request for the
single file ``/data/x`` caches a newer version, and calls ``ScanHistories.note_current``. Before the
first request writes ``x`` it asks its ``ScanPrecedence``, loses, and scans again.

All this is in memory, on the monotonic clock. Whatever was stored before the daemon started counts
as up to date at that start, so a snapshot from before it changes nothing in those copies.
"""

from __future__ import annotations

import os
import threading
import time
from collections import defaultdict

from msgspec.structs import replace

from swarmcache.directories.logic.recency import (
    ScanHistory,
    ScanResult,
    Winner,
    latest_directory,
    winner_among,
)
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.errors import SourceChanged
from swarmcache.store.records.record import Listing, Record, Scope
from swarmcache.values.ids import DirectoryId


class ScanHistories:
    """The ``ScanHistory`` of each user. Thread-safe."""

    def __init__(self) -> None:
        self.started_ns = time.time_ns()
        self._lock = threading.Lock()
        self._by_user: defaultdict[User, ScanHistory] = defaultdict(ScanHistory)

    def note_current(self, user: User, path: bytes) -> None:
        """Record that everything at or below a path is current now."""
        with self._lock:
            self._by_user[user].note_current(path, time.monotonic())

    def remove(self, record: Record) -> None:
        with self._lock:
            self._by_user[record.user].withdraw(record.directory_id)

    def scans_after(self, user: User, path: bytes, seen_s: float) -> list[ScanResult]:
        """The scans that overlap a path, and began after a time of ``time.monotonic``."""
        with self._lock:
            found = self._by_user[user].overlapping(path).values()
        return [each for each in found if each.began_s > seen_s]

    def precedence_of(
        self, record: Record, listing: Listing, scanned_s: float, root_entry: Entry
    ) -> ScanPrecedence:
        """Rank a snapshot that has just arrived. Its scan began at ``scanned_s``."""
        now_s = time.monotonic()
        began_s = now_s - max(0.0, time.time() - scanned_s)
        whole = record.scope is Scope.DIRECTORY
        scan = ScanResult(
            record.root, whole, record.digest, listing.get, began_s, now_s, root_entry
        )
        with self._lock:
            history = self._by_user[record.user]
        return ScanPrecedence(self._lock, history, record.directory_id, scan, scanned_s)


class ScanPrecedence:
    """Tells for each path of a copy whether one scan may change it. Thread-safe."""

    def __init__(
        self,
        lock: threading.Lock,
        history: ScanHistory,
        key: DirectoryId,
        scan: ScanResult,
        scanned_s: float,
    ) -> None:
        self.scanned_s = scanned_s
        self.began_s = scan.began_s  # the same on the monotonic clock
        self._lock = lock
        self._history = history
        self._key = key
        self._scan = scan
        self._current_after_s = scan.began_s
        self._rivals: tuple[int, list[ScanResult]] = (-1, [])

    def ignore_earlier_requests(self) -> None:
        """Disregard the calls of ``ScanHistories.note_current`` from before the snapshot arrived.

        This is safe if nothing of the directory is on the disk, because no job has any of its
        names.
        """
        self._current_after_s = self._scan.ended_s

    def publish(self, listing: Listing) -> None:
        """Make other requests respect this scan. ``listing`` reads its snapshot from the disk."""
        with self._lock:
            self._history.add_scan(self._key, replace(self._scan, entry=listing.get))

    def _current_rivals(self) -> list[ScanResult]:
        """The overlapping scans that may be later than this scan; cached until any changes."""
        if self._rivals[0] != self._history.generation:
            with self._lock:
                rivals = self._history.rivals(self._key, self._scan)
                self._rivals = (self._history.generation, rivals)
        return self._rivals[1]

    @property
    def contested(self) -> bool:
        """Whether another request may win at any path. This is much cheaper than ``winner``."""
        return self._history.current_s > self._current_after_s or bool(self._current_rivals())

    def winner(self, path: bytes) -> Winner:
        """Who may change a path: this scan or a later request, if that can be told."""
        if not self.contested:
            return Winner.THIS
        winner = winner_among(self._scan, self._current_rivals(), path)
        with self._lock:
            is_older = self._history.was_current_after(
                path, self._current_after_s, self._scan.digest
            )
        return Winner.UNKNOWN if is_older and winner is Winner.THIS else winner

    def may_replace_link(self, path: bytes) -> bool:
        """Whether a link may become a copy of its target; see ``ScanHistory.may_copy_target``."""
        entry = self._scan.state(path)
        if entry is None or not entry.source:
            return True
        with self._lock:
            return self._history.may_copy_target(self._scan, entry)

    def directory(self, path: bytes) -> Entry:
        """The mtime and rights that a directory should have, as far as they are known."""
        return latest_directory(self._scan, self._current_rivals(), path)


def outdated(path: bytes) -> SourceChanged:
    return SourceChanged(f"another request has cached a later state of {os.fsdecode(path)!r}")
