"""Gives the files and directories of one copy their mode, group and owner.

``system/logic/copy_modes.py`` chooses those. The user's client has made the snapshot, and the user
can move any file of their tree to any name in it, including one that other users have links to.

Invariant: root's daemon never gives away a small file that exists, never changes one that has a
further name, and makes no content readable that was not.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.directories.records.record import Record
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.system.files.attributes import set_attributes
from swarmcache.system.files.disk_calls import write_all
from swarmcache.system.logic.copy_modes import NO_ID, UNKNOWN, Attributes


class CopyAttributes:
    """The attributes in one copy. For one thread. Methods raise OSError and LocalError."""

    def __init__(self, disk: Registry, record: Record, files: UserFiles) -> None:
        self._disk = disk
        self._record = record
        self._files = files
        self._modes = files.modes
        self.by_rights = files.attributes_for(record.reader)

    def of(self, entry: Entry, *, writable: bool = False) -> Attributes:
        """What a new file gets."""
        if writable:
            return self._modes.of_writable_file(entry.rights, entry.executable, self._record.reader)
        return self.by_rights(entry)

    def can_be_borrowed(self, status: os.stat_result, entry: Entry) -> bool:
        """Whether root's file with this status can stand for an entry."""
        wanted = self._nearest(status, entry)
        return wanted.owner == NO_ID and wanted.open_alike(status)

    def has_right_ones(self, entry: Entry, status: os.stat_result) -> bool:
        """Whether a small file needs no correction."""
        return entry.mode == UNKNOWN or self._nearest(status, entry).are_those_of(status)

    def _nearest(self, status: os.stat_result, entry: Entry) -> Attributes:
        """What an existing file should have. A scan in a user namespace sees no groups, so it
        leaves a file as it is if that would be right for the file's present group."""
        if entry.group == NO_ID:
            in_its_group = self.by_rights(replace(entry, group=status.st_gid))
            if in_its_group.are_those_of(status):
                return in_its_group
        return self.of(entry)

    def correct_file(self, index: int, entry: Entry, status: os.stat_result) -> bool:
        """Correct a small file of a segment, for which ``is_copy`` holds.

        Returns False if it has to be written from its pack instead.
        """
        if self.has_right_ones(entry, status):
            return True
        if index in self._record.loans and self.can_be_borrowed(status, entry):
            return True  # root's next request corrects its group

        wanted = self._nearest(status, entry)
        path = self._record.path_of(entry.name)
        with self._files.opened(path) as fd:
            status = os.fstat(fd)
            if not self._files.is_copy(status, entry):
                return False
            if status.st_uid == self._record.user.uid or self._modes.daemon.uid != 0:
                set_attributes(fd, wanted)
            elif not status.st_mode & stat.S_IROTH:
                return False
            elif status.st_nlink == 1 and wanted.owner == NO_ID:
                set_attributes(fd, wanted)
            else:
                return self._rewrite(index, entry, fd, wanted)
        return True

    def _rewrite(self, index: int, entry: Entry, fd: int, wanted: Attributes) -> bool:
        """Replace an open file by a new one with the same content; False if it is gone."""
        disk, record, files = self._disk, self._record, self._files
        path = record.path_of(entry.name)
        content = os.pread(fd, entry.size_bytes, 0)
        record.has_users_files |= wanted.owner != NO_ID

        new_file = files.new_file(entry, lambda new_fd: write_all(new_fd, content, 0), wanted)
        with new_file as scratch, disk.replicas.lock:
            present = files.status(path)
            if present is None or not os.path.samestat(present, os.fstat(fd)):
                return False
            files.rename(scratch, path)

        with disk.lock:
            if record.loans.pop(index, None):  # the copy is charged for the segment from now on
                disk.charges.update_loans(record)
            if (cached := disk.get(record.directory_id)) is not None:
                cached.saved = cached.synced = False
                cached.generation += 1
        return True

    def correct_directory(self, path: bytes, entry: Entry, status: os.stat_result) -> bool:
        """Give a directory the rights of an entry, if it has any. Returns whether it changed."""
        if entry.mode == UNKNOWN or self._modes.daemon.uid not in (0, self._record.user.uid):
            return False

        groups = [entry.group] if entry.group != NO_ID else [NO_ID, status.st_gid]
        rights = [entry.rights._replace(group=group) for group in groups]
        acceptable = [self._modes.of_directory(each, self._record.reader) for each in rights]
        if any(attributes.are_those_of(status) for attributes in acceptable):
            return False

        with suppress(PermissionError):  # a job has closed it, which the next build undoes
            set_attributes(self._files.directory(path, make=True), acceptable[0])
        return True
