"""The hidden directories in which ``cp -r`` keeps its entries until it publishes them.

Each existing directory that receives entries gets one. So an entry inherits the same group, default
ACL, striping and project quota as at its final place, and its rename stays within one file system.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress

from swarmcache.system import open_files
from swarmcache.system.clock import now_s
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.temp_files import (
    ABANDONED_AFTER_S,
    LOCK_NAME,
    make_staging,
    open_directory,
    remove_own_left_over,
    remove_staging,
)

# Each lock takes a descriptor. After a kill, further staging directories stay until they are old.
LOCKED_MAX = 64
TOUCH_EVERY_S = ABANDONED_AFTER_S / 24


class Staging:
    """The staging directories of one command's threads. ``notes``: remarks for the user."""

    def __init__(self) -> None:
        self.notes: list[str] = []
        self._paths: dict[bytes, bytes] = {}  # by the directory that contains them
        self._lock_fds: list[int] = []
        self._unused_locks = threading.Semaphore(LOCKED_MAX)
        self._making: dict[bytes, threading.Lock] = {}  # by directory
        self._touched_s = now_s()

    def __bool__(self) -> bool:
        return bool(self._paths)

    def path_for(self, target: bytes) -> bytes:
        """Where the entry waits that will be renamed to ``target``. Raises OSError."""
        directory, name = os.path.split(target)
        directory = directory or b"."
        with self._making.setdefault(directory, threading.Lock()):
            if directory not in self._paths:
                self._make(directory)
        return os.path.join(self._paths[directory], name)

    def _make(self, directory: bytes) -> None:
        """Create a staging directory in ``directory``, and remove abandoned ones beside it."""
        locked = self._unused_locks.acquire(blocking=False)
        fd, self._paths[directory] = make_staging(directory, locked=locked)
        self._lock_fds.append(open_files.track(fd))
        status = os.fstat(fd)
        if not locked:
            self._lock_fds.remove(fd)
            open_files.close(fd)

        with suppress(PermissionError), open_directory(directory) as directory_fd:
            self.notes.extend(remove_own_left_over(directory_fd, status))

    def keep_alive(self) -> None:
        """Show other hosts, which may not see the locks, that the writer is alive."""
        if now_s() < self._touched_s + TOUCH_EVERY_S:
            return
        self._touched_s = now_s()
        for path in list(self._paths.values()):
            with suppress(OSError):  # the publication reports a lost directory
                os.utime(os.path.join(path, os.fsencode(LOCK_NAME)))

    def close(self) -> None:
        """Remove the staging directories with all that was not published."""
        lock_fds, self._lock_fds = self._lock_fds, []
        for_each(open_files.close, lock_fds)  # first, because NFS keeps a removed file that is open

        notes = for_each(_remove, list(self._paths.values()))
        self.notes.extend(filter(None, notes))
        self._paths.clear()
        self._unused_locks = threading.Semaphore(LOCKED_MAX)


def _remove(path: bytes) -> str:
    """Remove a staging directory, and return a note if that fails."""
    try:
        remove_staging(path)
    except FileNotFoundError:
        pass  # it is unlocked, so another copy may remove it
    except OSError as error:
        return f"cannot remove {os.fsdecode(path)!r}: {error.strerror}"
    return ""
