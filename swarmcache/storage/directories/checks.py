"""Compares a copy with its snapshot, to notice what cleaners and jobs have removed or changed."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from blake3 import blake3

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.record import LargeFile, Listing, Record, is_within
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles, is_directory, is_writable
from swarmcache.storage.user_tree import User

# The coarsest timestamp resolution of a cache disk. Two changes within it may leave equal times.
TIME_STEP_NS = 2 * 10**9
QUERIED_MAX = 500


class CopyCheck:
    """For one thread. Methods raise OSError and LocalError."""

    def __init__(self, disk: Registry, record: Record, listing: Listing, files: UserFiles) -> None:
        self._disk = disk
        self._record = record
        self._listing = listing
        self._files = files
        self._copy = disk.copy_path(record)

    def link_text(self, entry: Entry) -> bytes | None:
        """The text of the symbolic link that stands for an entry; None if it is not one.

        A hard link to a replica would change its ctime and keep its blocks after eviction, so the
        further names of a large file are symbolic links.
        """
        if entry.kind is Kind.SYMLINK:
            return entry.target
        if entry.kind is Kind.ORIGINAL:
            return entry.real_path(self._record.root)
        name = entry.target if entry.kind is Kind.HARD_LINK else entry.name
        member = self._record.large_files.get(name)
        place = self._copy + b"/" + entry.name
        if member is None or member.copy == place:
            return None
        return os.path.relpath(member.copy, os.path.dirname(place))

    def is_intact(self, entry: Entry) -> bool:
        """Judged by metadata. The replicas of members are checked by ``missing_large_files``."""
        record, files = self._record, self._files
        path = record.path_of(entry.name)
        if (text := self.link_text(entry)) is not None:
            return files.link_text(path) == text
        status = files.status(path)
        if status is None or entry.kind is Kind.DIRECTORY:
            return is_directory(status)
        if entry.kind is Kind.HARD_LINK:
            target = files.status(record.path_of(entry.target))
            return target is not None and target.st_ino == status.st_ino
        if entry.name in record.large_files:
            return True
        if record.is_writable(entry.name):
            return is_writable(status)
        return files.is_copy(status, entry) and not self._disk.remover.replica_at(path, status)

    def first_damaged(self, *, thorough: bool) -> bytes | None:
        """The name of an entry that is missing or changed; None if the copy is intact.

        Unless ``thorough``, only the entries of directories that changed since the last check are
        examined. That finds whatever was removed or replaced, but not a write by root.
        """
        record = self._record
        stamps = {name: self._stamp(name) for name in record.stamps}
        changed = {name for name, stamp in stamps.items() if stamp != record.stamps[name]}
        if gone := [name for name in changed if stamps[name] is None]:
            return min(gone)
        indexes: Iterable[int] = range(len(record.firsts))
        if not thorough:
            indexes = sorted({i for name in changed for i in self._listing.indexes_below(name)})
        for index in indexes:
            for name, entry in self._listing.segment(index).items():
                examined = thorough or name.rpartition(b"/")[0] in changed
                if examined and not self.is_intact(entry):
                    return name
        if self._listing.lost:
            return b""
        record.stamps.update({name: stamps[name] or 0 for name in changed})
        return None

    def _stamp(self, name: bytes) -> int | None:
        """A number that changes with the list of names in a directory; None if there is none.

        The ctime is included because tmpwatch restores the mtime. A recent mtime is set back, so
        that a change within the same clock tick shows.
        """
        path = self._record.path_of(name)
        status = self._files.status(path)
        if status is None or not is_directory(status):
            return None
        if status.st_mtime_ns > time.time_ns() - TIME_STEP_NS:
            fd = self._files.directory(path)
            with suppress(PermissionError):
                os.utime(fd, ns=(status.st_atime_ns, time.time_ns() - TIME_STEP_NS))
            status = os.fstat(fd)
        return hash((status.st_ino, status.st_mtime_ns, status.st_ctime_ns))

    def has_checksum(self, index: int) -> bool:
        """Read the small files of a segment; whether they are what was unpacked."""
        expected = self._record.checksums.get(index)
        if not expected:  # it is not written, or all of its files are members
            return expected is not None
        hasher = blake3()
        for entry in self._listing.segment(index).values():
            if entry.packed and not self._record.is_writable(entry.name):
                member = self._record.large_files.get(entry.name)
                if member is None:
                    path = self._record.path_of(entry.name)
                    hasher.update(self._files.read(path, entry.size_bytes + 1) or b"")
        return hasher.digest() == expected


def missing_large_files(
    disks: Sequence[Registry], user: User, members: Collection[LargeFile]
) -> set[LargeFile]:
    """The members whose replica is gone, in doubt or no longer linked for the user."""
    missing = set(members)
    for disk in disks:
        replicas = disk.replicas
        here = [each for each in members if is_within(each.copy, replicas.root.path)]
        for start in range(0, len(here), QUERIED_MAX):
            some = here[start : start + QUERIED_MAX]
            with disk.gate.visit():
                ready = replicas.index.find_ready([each.version_id for each in some], user)
                missing -= {
                    each
                    for each in some
                    if each.version_id in ready
                    and replicas.root.leads_to(each.copy, ready[each.version_id])
                }
    return missing
