"""Keeps what a running job has added to a copy that ``forget --force`` takes from it.

Example: a job has written a checkpoint into its copy of ``/data``, and the admin needs the room.
The cached files go. The checkpoint stays, as the only content of an unfinished copy that the job
claims. So it is still charged, and is removed once the job has ended.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator, Set
from contextlib import suppress

from swarmcache.engine.logic.claims import Job
from swarmcache.errors import NoSpace
from swarmcache.store.directories.editor import rescued_path
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.status_checksums import entries_of, status_checksum
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.record import PostponedRemoval, Record, Scope


def running_claimants(disk: Registry, record: Record) -> Set[Job]:
    """The running jobs that have got a copy, or a file of it. Slow."""
    return disk.claims.running_among(disk.claims.jobs_on([record.user.uid], record.claim_key))


def written_by_jobs(disk: Registry, record: Record) -> set[bytes]:
    """The paths of the files and links that jobs have made or changed in a copy.

    The copy of a list has none, since its removal takes only the listed files. Raises LocalError.
    """
    with disk.visiting(record.user, f"examine {os.fsdecode(record.root)}") as files:
        if record.scope is Scope.SELECTION:
            return set()
        if record.scope is Scope.EXTRACTION:
            return set(_files_below(files, record.root)).difference(_unpacked(files, record))

        paths = _files_below(files, record.root)
        written = {path for path in paths if disk.editor.is_of_job(files, path, files.status(path))}
        return written.union(_files_below(files, rescued_path(record.root)))


def _files_below(files: UserFiles, top: bytes) -> list[bytes]:
    return [
        path for path, is_subdirectory in files.walk(top, lambda _: True) if not is_subdirectory
    ]


def _unpacked(files: UserFiles, record: Record) -> Iterator[bytes]:
    """The files of an extraction that are as they were unpacked."""
    for directory, checksums in record.status_checksums.items():
        recorded = set(array("I", checksums))
        for name, status in entries_of(record, files, directory):
            if not is_directory(status) and status_checksum(name, status) in recorded:
                yield record.path_of(directory) + b"/" + name


def keep_for(jobs: Set[Job], disk: Registry, removed: Record) -> None:
    """Record what is left of a removed copy as an unfinished one, which goes after these jobs."""
    record = Record(removed.user, removed.root, removed.scope, source=removed.source)
    record.created_s, record.used_s = removed.created_s, removed.used_s
    record.added_bytes, record.added_inodes = removed.added_bytes, removed.added_inodes
    record.postponed = PostponedRemoval(parts={b""})

    cached = disk.acquire(record)
    try:
        for job in jobs:
            disk.claims.claim(job, [record.claim_key])
        with suppress(NoSpace):  # the next flush tries again
            disk.save(cached)
    finally:
        disk.release(cached)
