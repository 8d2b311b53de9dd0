"""Hashes the small files of cached directories, for ``verify`` and for the scrubber."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from enum import Enum

from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.directories.damage import Damage
from swarmcache.store.directories.file_digests import stored_digests
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.surplus import is_of_single_request
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import CachedDirectory, Scope


class Verdict(Enum):
    """Why a small file does not have its digest."""

    CORRUPT = "the next get rewrites it"
    REPLACED = "a later request has replaced it, so its digest no longer applies"


def verify_segment(disk: Registry, cached: CachedDirectory, index: int) -> dict[bytes, Verdict]:
    """Hash the small files of a segment, and invalidate each segment that has a corrupt one.

    Returns the files that are not intact, by path. Raises LocalError.
    """
    with disk.lock:
        record = cached.record
        listing = cached.listing

    with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
        check = CopyCheck(disk, record, listing, files)
        changed = {record.path_of(entry.name): entry for entry in check.changed_files(index)}
        if not changed and not listing.lost:
            return {}

        # A file that nothing has touched has decayed, whatever the records say.
        touched = {path for path in changed if _is_touched(check, index, files, path)}
        replaced = _replaced_among(disk, cached, index, files, {p: changed[p] for p in touched})
        is_updated = cached.record is not record
        if stored_digests(record, listing, index) is None and (replaced or is_updated):
            # It is not known which file differs, so one replaced file explains all.
            replaced = set(changed)
        elif is_updated:
            replaced = touched

        if not is_updated and (listing.lost or len(replaced) < len(changed)):
            disk.invalidate(cached, [index])
        if record.replaced_more:  # these may be damaged as well, so they are rewritten all the same
            replaced |= touched
        statuses = {path: status for path in changed if (status := files.status(path))}

    replaced -= Damage(disk, cached, statuses, statuses.keys() - replaced).spread()
    return dict.fromkeys(changed, Verdict.CORRUPT) | dict.fromkeys(replaced, Verdict.REPLACED)


def _replaced_among(
    disk: Registry,
    cached: CachedDirectory,
    index: int,
    files: UserFiles,
    touched: dict[bytes, Entry],
) -> set[bytes]:
    """Those files of a segment that a later request has replaced or removed."""
    record = cached.record
    intact_ns = record.written_ns.get(index, 0)  # a note from before then is out of date
    overlapping = disk.overlapping(cached)
    later_copies = [other for other in overlapping if other.record.scanned_s > record.scanned_s]
    return {
        path
        for path, entry in touched.items()
        if record.replaced_ns(entry.name) > intact_ns
        or is_of_single_request(disk, path, files.status(path))
        or any(_has_other_state(other, path, entry) for other in later_copies)
    }


def _is_touched(check: CopyCheck, index: int, files: UserFiles, path: bytes) -> bool:
    """Whether a file was removed, replaced or written, as opposed to having decayed on the disk."""
    status = files.status(path)
    return status is None or not check.is_as_written(index, path, status)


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
        if index in record.checksums:  # or else it shares a corrupt file with an earlier one
            verify_segment(due[stalest], stalest, index)
        pace(record.pack_sizes.get(index, 0))

    record.verified_s = time.time()
    stalest.saved = False
    return True


def _verified_s(cached: CachedDirectory) -> float:
    return max(cached.record.verified_s, cached.record.created_s)
