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


class StaleNames:
    """Checks whole paths, and lists each directory on them only once. Thread-safe.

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
        if self.are_possible_on(status.st_dev):
            inodes = self._listing(directory, status.st_dev)
            if inodes is not None and inodes.get(name) != status.st_ino:
                return True

        if stat.S_ISLNK(status.st_mode) and links_left:
            return self.are_on(os.path.join(directory, os.readlink(path)), links_left - 1)
        return False

    def _listing(self, directory: bytes, device: int) -> dict[bytes, int] | None:
        """The inodes in a directory; None if it is on another device, or may not be listed."""
        if os.stat(directory).st_dev != device:
            return None

        with self._listing_locks.setdefault(directory, threading.Lock()):
            if directory not in self._listings:
                try:
                    self._listings[directory] = listed_inodes(directory, self._gate)
                except PermissionError:
                    self._listings[directory] = None
        return self._listings[directory]
