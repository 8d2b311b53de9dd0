"""Tells and records whether a finished extraction is changed, extended or outdated."""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Iterable
from contextlib import suppress

from swarmcache.errors import NoSpace
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.status_checksums import entries_of, status_checksum
from swarmcache.store.records.record import CachedDirectory, Record


def outdate_extractions(disks: Iterable[Registry], is_outdated: Callable[[Record], bool]) -> None:
    """Outdate the extractions with a known source for which ``is_outdated`` holds. Does not block.

    One that a migration has retired is left to the ordinary eviction, since the jobs that got it
    from the earlier release have no claims.
    """
    for disk in disks:
        for cached in disk.extractions():
            record = cached.record
            if record.source and not record.passes_pins_on and is_outdated(record):
                set_outdated(disk, cached, is_outdated=True)


def set_outdated(disk: Registry, cached: CachedDirectory, *, is_outdated: bool) -> None:
    """Record whether the archive of an extraction has a later version."""
    with disk.lock:
        cached.saved &= cached.record.outdated == is_outdated
        cached.record.outdated = is_outdated


def verify_extraction(disk: Registry, cached: CachedDirectory) -> bool:
    """Whether all that was unpacked is unchanged. If not, the extraction is superseded.

    This takes one ``stat`` for each entry. Raises LocalError.
    """
    record = cached.record
    # A view's hard links change the checksums, under this lock.
    with cached.checking, disk.visiting(record.user, f"check {os.fsdecode(record.root)}") as files:
        disk.replicas.root.check_mounted()
        # Every recorded checksum must still be there. Entries that a job has added do not matter.
        if record.status_checksums and all(
            set(array("I", checksums))
            <= {status_checksum(*item) for item in entries_of(record, files, directory)}
            for directory, checksums in record.status_checksums.items()
        ):
            return True

        record.superseded = True
        with suppress(NoSpace):  # the change is noticed again after a restart
            disk.invalidate(cached)
    return False


def has_additions(disk: Registry, record: Record) -> bool:
    """Whether a job has added an entry to an extraction. Raises LocalError."""
    if record.added_inodes:
        return True
    with disk.visiting(record.user, f"check {os.fsdecode(record.root)}") as files:
        return any(
            len(list(entries_of(record, files, directory))) > len(array("I", checksums))
            for directory, checksums in record.status_checksums.items()
        )
