"""Makes the entry of a regular file in a scan: its rights, and what its hard links share."""

from __future__ import annotations

import os
import stat
from typing import NamedTuple

from blake3 import blake3

from swarmcache.chunks import sparse_data_bytes
from swarmcache.directories.client.known_modes import KnownModes
from swarmcache.directories.client.root import Root
from swarmcache.directories.client.scan_records import FILE_KEY_BYTES, ScanRecords
from swarmcache.directories.workers.operations import FILE
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.system import open_files
from swarmcache.system.files.attributes import known_group, may_hide_acl, rights_of
from swarmcache.system.logic.copy_modes import Rights

_READABLE_BY_ALL = stat.S_IRGRP | stat.S_IROTH


class Status(NamedTuple):
    """What a scan needs of an ``lstat``, in the order of ``fields_of``."""

    st_mode: int
    st_ino: int
    st_dev: int
    st_nlink: int
    st_uid: int
    st_size: int
    st_blocks: int
    st_mtime_ns: int
    st_ctime_ns: int
    st_gid: int


class ScannedFiles:
    """Adds the files of one scan to its ``records``. ``sparse``: see ``Snapshot``."""

    def __init__(self, root: Root, task: Scan) -> None:
        self._root = root
        self._task = task
        self._uid = os.geteuid()
        self._known_modes = KnownModes(task.former)
        self.records = ScanRecords(self._known_modes)
        self.sparse: dict[bytes, int] = {}

    def needs_no_call(self, status: Status) -> bool:
        """Whether ``add`` neither waits nor fails."""
        plain = stat.S_ISREG(status.st_mode) and abs(status.st_mtime_ns) < 2**63
        mode_tells_all = self._mode_grants_reading(status) and not may_hide_acl(status.st_mode)
        return plain and not self._task.careful and mode_tells_all

    def add(self, name: bytes, source: bytes, status: Status) -> None:
        """Record a regular file. Raises OSError if it cannot be read."""
        if self._task.careful or not self._is_readable(source or name, status):
            fd = open_files.track(os.open(source or name, FILE, dir_fd=self._root.fd))
            try:
                os.read(fd, 1)
            finally:
                open_files.close(fd)
        if abs(status.st_mtime_ns) >= 2**63:
            raise OSError(0, "its modification time is out of range")

        rights = self._rights(source or name, status).for_reader(self._uid, status.st_uid)
        stable = self._task.stable_inodes and status.st_dev == self._root.status.st_dev
        entry = Entry(
            name,
            Kind.FILE,
            status.st_size,
            status.st_mtime_ns,
            status.st_ctime_ns,
            status.st_ino if stable else 0,
            bool(status.st_mode & 0o111),
            source=source,
            mode=rights.mode,
            group=rights.group,
            own_program=rights.own_program,
        )
        if entry.large and (data_bytes := sparse_data_bytes(status)) is not None:
            self.sparse[name] = data_bytes
        # A large file from outside is stored once in any case, under its real path.
        linked = entry.packed if source else status.st_nlink > 1
        self.records.add(entry, _file_key(source, status) if linked else None)

    def _rights(self, path: bytes, status: Status) -> Rights:
        """The rights of a file. ``getxattr`` takes no directory descriptor, hence ``/proc``."""
        if may_hide_acl(status.st_mode):
            marks = (status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)
            if (mode := self._known_modes.mode_of(marks, status.st_mode)) is not None:
                return Rights(mode, known_group(status.st_gid))

        reachable = os.path.join(b"/proc/self/fd/%d" % self._root.fd, path)
        return rights_of(status.st_mode, status.st_gid, reachable)

    def _is_readable(self, path: bytes, status: Status) -> bool:
        """Whether the user may read a file, judged without opening it.

        If an ACL denies it nevertheless, the pack fails and the next scan is ``careful``.

        Access through a group is checked at the source. The mode does not tell which group an ACL
        admits, and when a user leaves it the file does not change, so a peer would send its pack.
        """
        if self._mode_grants_reading(status):
            return True
        is_own = status.st_uid == self._uid
        return not is_own and os.access(path, os.R_OK, dir_fd=self._root.fd, effective_ids=True)

    def _mode_grants_reading(self, status: Status) -> bool:
        needed = stat.S_IRUSR if status.st_uid == self._uid else _READABLE_BY_ALL
        return status.st_mode & needed == needed


def _file_key(real_path: bytes, status: Status) -> bytes:
    """A key that is equal for all names of one file.

    It includes the size and times, since Btrfs subvolumes behind one export repeat inode numbers.
    """
    marks = (status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    only_name = real_path if status.st_nlink < 2 else b""
    return blake3(b"%d %d %d %d %d " % marks + only_name).digest(FILE_KEY_BYTES)
