"""Finds stale names: those that this node resolves to another file than the file server does.

Lustre's client never looks a name up again while it is a mount point in any namespace of the node.
If another node renames the file away, all processes here keep reaching it under the old name. The
client of GlusterFS does the same for as long as a process uses the name several times a second.
The listing of the directory is current, so its inode number then differs from that of ``lstat``.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable

from swarmcache.system.linux import MAXSYMLINKS

# The file systems that have stale names, and those on which a mount causes them.
STALE_NAME_TYPES = {"fuse.glusterfs", "lustre"}
STALE_UNDER_MOUNT_TYPES = {"lustre"}


def listed_inodes(directory: bytes, step: Callable[[], object] = lambda: None) -> dict[bytes, int]:
    """The inode number of each name in a listing, calling ``step`` for each. Raises OSError."""
    inodes = {}
    with os.scandir(directory) as listing:
        for entry in listing:
            step()
            inodes[entry.name] = entry.inode()
    return inodes


def disagree(listed_inode: int | None, inode: int) -> bool:
    """Whether a listing lacks the inode that ``lstat`` gave.

    Without READDIRPLUS, GlusterFS lists the numbers on its servers' disks, which say nothing. They
    lack the highest bit, which all of its own have.
    """
    return listed_inode is None or (listed_inode != inode and listed_inode >> 63 == inode >> 63)


class StaleNames:
    """Checks whole paths, and lists each quiet directory on them only once. Thread-safe.

    ``type_of`` gives the file system's type for a device. ``gate`` precedes each operation.
    """

    def __init__(self, type_of: Callable[[int], str], gate: Callable[[], object]) -> None:
        self._type_of = type_of
        self._gate = gate
        self._directories: dict[bytes, bool] = {b"/": False}  # whether each has a stale name
        self._listings: dict[bytes, dict[bytes, int] | None] = {}
        self._listing_locks: dict[bytes, threading.Lock] = {}

    def are_possible_on(self, device: int) -> bool:
        return self._type_of(device) in STALE_NAME_TYPES

    def are_on(self, path: bytes, links_left: int = MAXSYMLINKS) -> bool:
        """Whether the lookup of an absolute path passes a stale name. Raises OSError."""
        directory, name = os.path.split(b"/" + path.lstrip(b"/"))
        if directory not in self._directories:
            self._directories[directory] = self.are_on(directory, links_left)
        if self._directories[directory]:
            return True
        if name in (b"", b".", b".."):
            return False

        self._gate()
        status = os.lstat(path)
        is_listed = self.are_possible_on(status.st_dev) and _is_on(directory, status.st_dev)
        if is_listed and self.is_stale(directory, name, status.st_ino):
            return True

        if stat.S_ISLNK(status.st_mode) and links_left:
            return self.are_on(os.path.join(directory, os.readlink(path)), links_left - 1)
        return False

    def is_stale(self, directory: bytes, name: bytes, inode: int) -> bool:
        """Whether a name for which ``lstat`` has given this inode is stale. Raises OSError.

        An older listing proves nothing, since the name may have been replaced meanwhile. So
        ``lstat`` must give the inode before and after a listing that disagrees.
        """
        with self._listing_locks.setdefault(directory, threading.Lock()):
            inodes = self._listings.get(directory, {})
            if inodes is None or not disagree(inodes.get(name), inode):
                return False
            try:
                inodes = self._listings[directory] = listed_inodes(directory, self._gate)
            except PermissionError:
                self._listings[directory] = None
                return False

        path = os.path.join(directory, name)
        return disagree(inodes.get(name), inode) and os.lstat(path).st_ino == inode


def _is_on(path: bytes, device: int) -> bool:
    return os.stat(path).st_dev == device
