"""Notices that a cache with a job's copies has been removed, as by ``rm -r``.

A path cannot tell that, because the daemon creates its directories again. So the directories are
held open, and /proc says whether they still have a name. That asks no disk, which may hang.
"""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.system.copies import user_directory_of
from swarmcache.system.linux import O_PATH
from swarmcache.values.locations import LOCK_FILE, OWN_DIRECTORY
from swarmcache.values.paths import is_within


class HeldCaches:
    """The caches that have a job's copies. Each is named by the user's directory in it."""

    def __init__(self) -> None:
        self._fds: dict[bytes, list[int]] = {}

    def add(self, copy: bytes) -> None:
        """Keep the directories of this copy's cache open, so that their removal can be noticed."""
        if any(is_within(copy, disk) for disk in self._fds):
            return

        disk = user_directory_of(copy)
        if not disk:
            return

        # The user's directory outlasts ``rm -r`` if it has a mount point. The daemon's has none.
        of_daemon = os.path.join(os.path.dirname(disk), os.fsencode(OWN_DIRECTORY))
        # ``find -type f -delete`` leaves directories.
        lock_file = os.path.join(of_daemon, os.fsencode(LOCK_FILE))
        self._fds[disk] = []
        for path in (disk, of_daemon, lock_file):
            with suppress(OSError):
                self._fds[disk].append(os.open(path, O_PATH))

    def take_removed(self) -> list[bytes]:
        """The caches that have been removed since the last call."""
        removed = [disk for disk, fds in self._fds.items() if any(map(_is_removed, fds))]
        for disk in removed:
            self._release(disk)
        return removed

    def close(self) -> None:
        for disk in list(self._fds):
            self._release(disk)

    def _release(self, disk: bytes) -> None:
        for fd in self._fds.pop(disk):
            os.close(fd)


def _is_removed(fd: int) -> bool:
    with suppress(OSError):
        return os.readlink(f"/proc/self/fd/{fd}").endswith(" (deleted)")
    return False
