"""Hashes the small files of cached directories, for ``verify`` and for the scrubber."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from enum import Enum

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.records.record import CachedDirectory, Scope
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.surplus import is_of_single_request


class Verdict(Enum):
    """The result of verifying the small files of one segment."""

    INTACT = "the files have their checksum"
    CORRUPT = "the next get rewrites them"
    REPLACED = "a later request has replaced one, so their checksum no longer applies"


def verify_segment(disk: Registry, cached: CachedDirectory, index: int) -> Verdict:
    """Hash the small files of a segment, and invalidate it if corrupt. Raises LocalError."""
    with disk.lock:
        record = cached.record
        listing = cached.listing

    with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
        if CopyCheck(disk, record, listing, files).has_checksum(index):
            return Verdict.INTACT

        overlapping = disk.overlapping(cached)
        later_copies = [other for other in overlapping if other.record.scanned_s > record.scanned_s]
        for name, entry in listing.segment(index).items():
            if not entry.packed or name in record.large_files:
                continue
            path = record.path_of(name)
            if is_of_single_request(disk, path, files.status(path)):
                return Verdict.REPLACED
            if any(_has_other_state(other, path, entry) for other in later_copies):
                return Verdict.REPLACED

        if cached.record is not record:  # the copy was updated meanwhile
            return Verdict.REPLACED
        disk.invalidate(cached, [index])
    return Verdict.CORRUPT


def _has_other_state(other: CachedDirectory, path: bytes, entry: Entry) -> bool:
    """Whether the scan of another copy found a small file changed or removed."""
    other_entry = other.entry_at(path)
    if other_entry is None:
        return other.record.scope is Scope.DIRECTORY and other.record.name_of(path) is not None

    if other_entry.kind is Kind.HARD_LINK:
        other_entry = other.listing.get(other_entry.target) or other_entry
    return not other_entry.packed or other_entry.ctime_ns != entry.ctime_ns


def scrub_stalest(disks: Iterable[Registry], before_s: float, pace: Callable[[int], None]) -> bool:
    """Verify one copy that has not been verified since ``before_s``; False if there is none.

    ``pace`` is called with the bytes of each pack. Raises LocalError.
    """
    due = {
        cached: disk
        for disk in disks
        for cached in disk.all()
        if cached.ready and _verified_s(cached) < before_s
    }
    if not due:
        return False

    stalest = min(due, key=_verified_s)
    record = stalest.record
    for index in list(record.checksums):
        if stalest.record is not record or stalest.busy:
            return True  # it is being updated or removed
        verify_segment(due[stalest], stalest, index)
        pace(record.pack_sizes.get(index, 0))

    record.verified_s = time.time()
    stalest.saved = False
    return True


def _verified_s(cached: CachedDirectory) -> float:
    return max(cached.record.verified_s, cached.record.created_s)
