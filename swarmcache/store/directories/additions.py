"""Counts what jobs have added to copies, and how much writable files have grown.

No event tells the daemon of such writes, so it walks the copies. A token bucket bounds the cost,
and a walk that runs out of tokens continues in the next call.

Invariant: a path counts for at most one copy, the innermost directory that contains it.
"""

from __future__ import annotations

import logging
import math
import os
import stat
import threading
import time
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import filterfalse

from msgspec import Struct

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import DiskFailed, LocalError
from swarmcache.store.directories.editor import rescued_path
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.surplus import NameCount
from swarmcache.store.files.user_files import is_writable
from swarmcache.store.records.charges import entry_bytes
from swarmcache.store.records.record import CachedDirectory, Scope
from swarmcache.system.files.disk_calls import disk_errors

log = logging.getLogger(__name__)

# A token is the work for one listed name, about 5 microseconds. So the walks take up to 3 % of a
# core, and 0.15 s at a time, or as long as the listing of one directory takes.
TOKENS_PER_S = 5_000
TOKENS_MAX = 25_000
STATUS_TOKENS = 10
# A copy is counted again after this part of the time for which it has been unused and unchanged.
QUIET_SHARE = 0.25
PAUSE_MAX_S = 600.0


class Recount(Enum):
    """Which copies to walk."""

    ALL = "also those that have long been quiet"
    DUE = "those whose pause is over"
    WITH_ADDITIONS = "those whose charge may have fallen"


class _Counted(Struct, frozen=True):
    """When a copy was last counted, and when the result last changed."""

    at_s: float = -math.inf
    changed_s: float = 0.0


class Additions:
    """Keeps the charges for added files current, in one cache directory. Thread-safe."""

    def __init__(self, disk: Registry) -> None:
        self._disk = disk
        self._lock = threading.Lock()
        self._tokens = float(TOKENS_MAX)
        self._filled_s = time.monotonic()
        self._counted: dict[CachedDirectory, _Counted] = {}  # least recently counted first
        self._walk: _Walk | None = None

    def count(self, which: Recount) -> None:
        """Update the charges of some copies, least recently counted first. Raises DiskFailed."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            now_s = time.monotonic()
            self._tokens = min(TOKENS_MAX, self._tokens + (now_s - self._filled_s) * TOKENS_PER_S)
            self._filled_s = now_s

            due = self._selected(which)
            while self._tokens > 0:
                walk, self._walk = self._walk, None
                if walk is None and (cached := next(due, None)):
                    walk = _Walk(self._disk, cached)
                if walk is None:
                    break
                self._advance(walk)
        except DiskFailed:
            raise
        except LocalError as error:  # which must not stop an eviction
            log.warning("%s", error)
        finally:
            self._lock.release()

    def _selected(self, which: Recount) -> Iterator[CachedDirectory]:
        copies = self._in_order()
        match which:
            case Recount.ALL:
                return iter(copies)
            case Recount.DUE:
                return filter(self._is_due, copies)
            case Recount.WITH_ADDITIONS:
                return (it for it in copies if it.record.added_bytes or it.record.added_inodes)

    def _in_order(self) -> list[CachedDirectory]:
        """All copies except the one being walked, least recently counted first."""
        copies = self._disk.all()
        for removed in self._counted.keys() - copies:
            del self._counted[removed]
        order = {**dict.fromkeys(filterfalse(self._counted.__contains__, copies)), **self._counted}
        if self._walk:
            order.pop(self._walk.cached, None)
        return list(order)

    def _is_due(self, cached: CachedDirectory) -> bool:
        """Whether to count a copy again. The longer it has been quiet, the longer the pause."""
        counted = self._counted.get(cached, _Counted())
        quiet_s = counted.at_s - max(counted.changed_s, cached.record.used_s)
        return abs(time.time() - counted.at_s) >= min(PAUSE_MAX_S, quiet_s * QUIET_SHARE)

    def _advance(self, walk: _Walk) -> None:
        """Continue a walk until the tokens run out, or record its result if it ends."""
        disk = self._disk
        cached = walk.cached
        record = walk.record
        if not walk.is_current():
            return

        last = self._counted.pop(cached, _Counted())
        self._counted[cached] = _Counted(time.time(), last.changed_s)

        with disk.gate.visit(), disk_errors(f"measure {os.fsdecode(record.root)}"), walk.files:
            for tokens in walk.steps:
                self._tokens -= tokens
                if self._tokens <= 0:
                    self._walk = walk
                    return

        with disk.lock:
            if walk.is_current() and walk.added != record.added:
                disk.charges.set_added(record, walk.added)
                cached.saved = False
                self._counted[cached] = _Counted(time.time(), time.time())


class _Walk:
    """One pass over a copy. ``steps`` yields the tokens of each step, and raises OSError."""

    def __init__(self, disk: Registry, cached: CachedDirectory) -> None:
        self.cached = cached
        self.record = cached.record
        self.files = disk.files(self.record.user, chmod=False)
        self.added = NOTHING
        self.steps = self._steps()
        self._disk = disk

    def is_current(self) -> bool:
        """Whether the copy is still as it was when the walk began."""
        is_present = self._disk.get(self.record.directory_id) is self.cached
        return is_present and self.cached.record is self.record and not self.cached.busy

    def _steps(self) -> Iterator[int]:
        """Add up in ``added`` the growth of listed files, and then all unlisted paths."""
        record = self.record
        listing = self.cached.listing
        # What lies beside the files of a list is not removed with it, so it is the user's own.
        name_count = None if record.scope is Scope.SELECTION else NameCount(record, self.files)

        for index in range(len(listing.firsts)):
            entries = listing.segment(index)
            if name_count is not None:
                name_count.count(entries.values())
            yield self._add_segment(entries)

        if name_count is not None and not listing.lost:
            for top in name_count.unlisted():
                yield from self._add_tree(top)
        yield from self._add_tree(rescued_path(record.root))

        if record.scope is Scope.EXTRACTION:  # it lists nothing, and has counted its top too
            self.added -= Size(record.stored_bytes, record.inodes - 1)
        yield STATUS_TOKENS

    def _add_segment(self, entries: Mapping[bytes, Entry]) -> int:
        """Count the growth of a segment's writable files, and return the segment's tokens."""
        examined = [entry.kind for entry in entries.values()].count(Kind.DIRECTORY)
        for name in self.record.writable_among(list(entries)):
            if entries[name].kind is Kind.FILE:
                self._add_growth(entries[name])
                examined += 1
        return len(entries) + examined * STATUS_TOKENS

    def _add_tree(self, top: bytes) -> Iterator[int]:
        """Count all at and below an unlisted path, and yield the tokens for each entry."""
        is_directory = self._add(top)
        yield STATUS_TOKENS

        if is_directory:
            for path, _ in self.files.walk(top, self._is_own):
                self._add(path)
                yield STATUS_TOKENS

    def _add_growth(self, entry: Entry) -> None:
        """Count how much a writable file has grown, unless an inner copy counts that."""
        path = self.record.path_of(entry.name)
        for other in self._disk.covering(self.record.user, path):
            if other is self.cached:
                break
            if other.owns(path) and other.record.is_writable(other.record.name_of(path) or b""):
                return

        status = self.files.status(path)
        if status is not None and is_writable(status):
            listed = entry_bytes(entry, self.record, self._disk.charges.block_bytes, replica=False)
            self.added += Size(512 * status.st_blocks) - Size(listed)

    def _is_own(self, path: bytes) -> bool:
        """Whether a path is outside all cached directories that lie within this one."""
        innermost_first = self._disk.directories_around(self.record.user, path)
        return not innermost_first or innermost_first[0] is self.cached

    def _add(self, path: bytes) -> bool:
        """Count an unlisted path, unless it is charged as a replica or to another copy.

        Returns whether it is a directory that the walk should enter.
        """
        status = self.files.status(path) if self._is_own(path) else None
        if status is None:
            return False

        is_directory = stat.S_ISDIR(status.st_mode)
        others = self._disk.covering(self.record.user, path)
        listed = any(other is not self.cached and other.owns(path) for other in others)
        if not (listed or self._disk.editor.replica_at(path, status)):
            link_count = 1 if is_directory else status.st_nlink or 1
            self.added += Size(512 * status.st_blocks // link_count, 1)
        return is_directory
