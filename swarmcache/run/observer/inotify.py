"""The observer's inotify instance, within its share of the user's limits."""

from __future__ import annotations

import errno
import mmap
import os
from contextlib import suppress
from pathlib import Path

from swarmcache.run import system_calls
from swarmcache.run.inotify_events import events_in
from swarmcache.run.logic.observer_limits import watch_allowance
from swarmcache.system.procfs import inotify_watch_counts

_IN_ONLYDIR, _IN_DONT_FOLLOW = 0x1000000, 0x2000000
_READ_BYTES = 1 << 20  # about a full queue
_LIMITS = Path("/proc/sys/fs/inotify")


class Inotify:
    """An instance. If the user has none to spare, it takes no watches."""

    def __init__(self) -> None:
        self._fd: int | None = None
        self._allowance = 0
        self._buffer = mmap.mmap(-1, _READ_BYTES, mmap.MAP_PRIVATE)
        with suppress(OSError):
            self._fd = system_calls.open_inotify()
            self._allowance = _allowance()

        if not self._allowance:
            self.close()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def watch(self, directory: bytes, mask: int) -> int | None:
        """Return the number of the directory's watch, or None if it cannot have one."""
        if self._fd is None or self._allowance <= 0:
            return None

        try:
            number = system_calls.watch(self._fd, directory, mask | _IN_ONLYDIR | _IN_DONT_FOLLOW)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self._allowance = 0
            return None
        self._allowance -= 1
        return number

    def unwatch(self, number: int) -> None:
        if self._fd is not None:
            with suppress(OSError):  # the directory is gone
                system_calls.unwatch(self._fd, number)

    def take_events(self) -> list[bytes]:
        """The events since the last call."""
        if self._fd is None:
            return []

        events: list[bytes] = []
        with suppress(BlockingIOError):
            read_bytes = _READ_BYTES
            while read_bytes > _READ_BYTES // 2:
                read_bytes = os.readv(self._fd, [self._buffer])
                events += events_in(self._buffer, read_bytes)
        return events


def _allowance() -> int:
    """How many watches this observer may add, given the user's limits. Raises OSError."""
    counts = inotify_watch_counts(os.geteuid())
    return watch_allowance(
        instances=len(counts),
        instances_max=int((_LIMITS / "max_user_instances").read_text()),
        watches=sum(counts),
        watches_max=int((_LIMITS / "max_user_watches").read_text()),
    )
