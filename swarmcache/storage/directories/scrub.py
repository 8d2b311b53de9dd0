"""Hashes the small files of cached directories, for ``verify`` and for the scrubber."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from enum import Enum

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.records.record import CachedDirectory, Scope
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.surplus import is_of_single_request


class Verdict(Enum):
    INTACT = "the files have their checksum"
    CORRUPT = "the next get rewrites them"
    REPLACED = "a later request has replaced one, so their checksum no longer applies"


def verify_segment(disk: Registry, cached: CachedDirectory, index: int) -> Verdict:
    """Raises LocalError."""
    with disk.lock:
        record, listing = cached.record, cached.listing
    with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
        if CopyCheck(disk, record, listing, files).has_checksum(index):
            return Verdict.INTACT
        later = [
            each for each in disk.overlapping(cached) if each.record.scanned_s > record.scanned_s
        ]
        for name, entry in listing.segment(index).items():
            if entry.packed and name not in record.large_files:
                path = record.path_of(name)
                if is_of_single_request(disk, path, files.status(path)) or any(
                    _has_other_state(each, path, entry) for each in later
                ):
                    return Verdict.REPLACED
        if cached.record is not record:
            return Verdict.REPLACED
        disk.invalidate(cached, [index])
    return Verdict.CORRUPT


def _has_other_state(other: CachedDirectory, path: bytes, entry: Entry) -> bool:
    if (theirs := other.entry_at(path)) is None:
        return other.record.scope is Scope.DIRECTORY and other.record.name_of(path) is not None
    if theirs.kind is Kind.HARD_LINK:
        theirs = other.listing.get(theirs.target) or theirs
    return not theirs.packed or theirs.ctime_ns != entry.ctime_ns


def scrub_stalest(disks: Iterable[Registry], before_s: float, pace: Callable[[int], None]) -> bool:
    """Verify one copy that has not been verified since ``before_s``; False if there is none.

    ``pace`` is called with the bytes of each pack. Raises LocalError.
    """
    due = [
        (verified_s, disk, cached)
        for disk in disks
        for cached in disk.all()
        if cached.ready and (verified_s := _verified_s(cached)) < before_s
    ]
    if not due:
        return False
    _, disk, cached = min(due, key=lambda each: each[0])
    record = cached.record
    for index in list(record.checksums):
        if cached.record is not record or cached.busy:
            return True  # it is being updated or removed
        verify_segment(disk, cached, index)
        pace(record.pack_sizes.get(index, 0))
    record.verified_s, cached.saved = time.time(), False
    return True


def _verified_s(cached: CachedDirectory) -> float:
    return max(cached.record.verified_s, cached.record.created_s)
