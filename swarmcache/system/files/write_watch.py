"""Tells a write to a file from a change of its names, which changes its ctime too."""

from __future__ import annotations

import os

from swarmcache.system.libc import last_error, libc

# IN_MODIFY, and IN_CLOSE_WRITE, which is the only trace of a write through a mapping.
_IN_WRITES = 0x2 | 0x8
_EVENTS_BYTES = 4096


class WriteWatch:
    """An inotify watch on one open file. It takes one of the user's few inotify instances."""

    def __init__(self, fd: int) -> None:
        """Raises OSError."""
        self._fd: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._fd < 0:
            raise last_error()
        if libc.inotify_add_watch(self._fd, b"/proc/self/fd/%d" % fd, _IN_WRITES) < 0:
            error = last_error()
            self.close()
            raise error

    def take_writes(self) -> bool:
        """Whether the file was written, or closed by a writer, since the last call."""
        try:
            return bool(os.read(self._fd, _EVENTS_BYTES))
        except BlockingIOError:
            return False

    def close(self) -> None:
        os.close(self._fd)
