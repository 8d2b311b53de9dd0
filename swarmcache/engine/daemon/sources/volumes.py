"""The volumes of this node: the mounts on which an inode number and a ctime identify a file.

The type of an NFS mount does not tell. If the server exports Btrfs, its subvolumes repeat inode
numbers behind one device, and two files that were written in one tick of the clock look the same.
Btrfs gives every directory one link, and other file systems give it at least two.
"""

from __future__ import annotations

import logging
import os

from swarmcache.system.files.mount_table import Mount

log = logging.getLogger(__name__)

_NFS = frozenset({"nfs", "nfs4"})
EXPORTS_MAX = 4096


class Volumes:
    """Remembers which NFS mounts have unique inode numbers. Thread-safe."""

    def __init__(self) -> None:
        self._has_unique_inodes: dict[Mount, bool] = {}

    def examine(self, mount: Mount) -> None:
        """Look at an NFS mount, unless that is done. May block on a slow file server."""
        if mount.fs_type not in _NFS or mount in self._has_unique_inodes:
            return
        try:
            links = os.stat(mount.point).st_nlink
        except OSError as error:
            log.debug("cannot stat a mount point: %s", error)
            return

        if len(self._has_unique_inodes) >= EXPORTS_MAX:
            self._has_unique_inodes.clear()
        self._has_unique_inodes[mount] = links > 1

    def of(self, mount: Mount) -> str:
        """``Mount.volume``; empty for an NFS mount that is not known to have one. Never blocks."""
        if mount.fs_type in _NFS and not self._has_unique_inodes.get(mount):
            return ""
        return mount.volume
