"""Keeps the records of shared copies valid while views get or lose hard links to their files.

Such a link changes the file's ctime. The next check would then read a directory's small files
again, and discard an extraction.

Invariant: a new ctime is accepted only for a file that had passed its check just before.
"""

from __future__ import annotations

import os
import time
from array import array
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import SourceChanged
from swarmcache.store.directories.checks import Examined, replica_names
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.status_checksums import status_checksum
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.record import CachedDirectory, Record

Found = tuple[bytes, os.stat_result]  # a path, and its status in the shared copy


class CopyChanged(SourceChanged):
    """A shared copy is no longer as its last request has left it."""

    def __init__(self, path: bytes) -> None:
        super().__init__(f"the copy of {os.fsdecode(path)!r} has changed")


@contextmanager
def relinking_segment(
    disk: Registry,
    cached: CachedDirectory,
    record: Record,
    index: int,
    entries: Iterable[Entry],
    files: UserFiles,
) -> Iterator[list[Examined]]:
    """Let the block change links to the read-only small files among a segment's entries.

    Yields them with their statuses, except those that a request for a single file has made
    replicas. No request replaces a file during the block.
    """
    small_files = record.plain_among(entries)
    with cached.checking, disk.replicas.lock:
        statuses = files.statuses(record.root, small_files)
        written_ns = record.written_ns.get(index, disk.history.started_ns)
        was_checked = all(status and status.st_ctime_ns <= written_ns for status in statuses)
        examined = list(zip(small_files, statuses, strict=True))
        yield _without_replicas(disk, record, examined)

        with disk.lock:
            if was_checked and cached.record is record:
                record.written_ns[index] = time.time_ns()
                cached.saved = False


def _without_replicas(disk: Registry, record: Record, examined: list[Examined]) -> list[Examined]:
    names = examined and replica_names(disk, record, [entry.name for entry, _ in examined])
    if not names:
        return examined
    return [
        (entry, status)
        for entry, status in examined
        if not (entry.name in names and disk.editor.replica_at(record.path_of(entry.name), status))
    ]


@contextmanager
def relinking_extraction(cached: CachedDirectory, files: UserFiles) -> Iterator[list[Found]]:
    """Let the block change links to the files of an extraction. Raises CopyChanged.

    Yields all that was unpacked, parents first.
    """
    record = cached.record
    with cached.checking:
        before = {
            name: _unpacked_in(record, name, files) for name in sorted(record.status_checksums)
        }
        try:
            yield [
                (record.path_of(entry.name), status)
                for found in before.values()
                for entry, status in found
            ]
        finally:
            record.status_checksums = {
                name: _checksums_now(record, name, before[name], files) for name in before
            }
            cached.saved = False


def _unpacked_in(
    record: Record, directory: bytes, files: UserFiles
) -> list[tuple[Entry, os.stat_result]]:
    """The recorded entries of one directory, without what jobs have added. Raises CopyChanged."""
    path = record.path_of(directory)
    prefix = directory + b"/" if directory else b""
    entries = [Entry(prefix + name, Kind.FILE) for name in files.names(path)]
    statuses = files.statuses(record.root, entries)
    if not directory:  # the top lists itself too
        entries, statuses = [Entry(b"", Kind.DIRECTORY), *entries], [files.status(path), *statuses]

    recorded = set(array("I", record.status_checksums[directory]))
    unpacked, seen = [], set()
    for entry, status in zip(entries, statuses, strict=True):
        if status and (checksum := status_checksum(entry.name[len(prefix) :], status)) in recorded:
            unpacked.append((entry, status))
            seen.add(checksum)
    if seen != recorded:
        raise CopyChanged(path)
    return unpacked


def _checksums_now(
    record: Record, directory: bytes, before: list[tuple[Entry, os.stat_result]], files: UserFiles
) -> bytes:
    """A directory's status checksums, with the new ctime of each otherwise equal entry."""
    linked = [entry for entry, status in before if not is_directory(status)]
    after = iter(files.statuses(record.root, linked))
    start = len(directory) + 1 if directory else 0

    checksums = array("I")
    for entry, old in before:
        new = old if is_directory(old) else next(after)
        status = new if new and _without_ctime(new) == _without_ctime(old) else old
        checksums.append(status_checksum(entry.name[start:], status))
    return checksums.tobytes()


def _without_ctime(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns
