"""Hashes the small files of cached directories, for ``verify`` and for the scrubber."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable

from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.record import CachedDirectory
from swarmcache.storage.directories.registry import Registry


def verify_segment(disk: Registry, cached: CachedDirectory, index: int) -> bool:
    """If a file of the segment is corrupt, the next ``get`` rewrites it. Raises LocalError."""
    with disk.lock:
        record, listing = cached.record, cached.listing
    with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
        if CopyCheck(disk, record, listing, files).has_checksum(index):
            return True
        if cached.record is record:
            disk.invalidate(cached, [index])
    return False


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
