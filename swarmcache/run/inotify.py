"""Reads inotify's events, within a share of the user's limits.

An event stays the bytes that the kernel has sent. Sets of those are compared without running Python
code for each open of the job.
"""

from __future__ import annotations

import errno
import mmap
import os
import re
import struct
from collections.abc import Iterable
from contextlib import suppress
from operator import itemgetter
from pathlib import Path

from swarmcache.run import system_calls
from swarmcache.run.logic.observer_limits import watch_allowance
from swarmcache.system.procfs import inotify_watch_counts

IN_CLOSE_WRITE, IN_OPEN, IN_MOVED_TO, IN_CREATE = 0x8, 0x20, 0x80, 0x100
IN_ISDIR, IN_MASK_ADD = 0x40000000, 0x20000000
HEAD = struct.Struct("iI")  # the start of an event: its watch and its mask
OVERFLOW = HEAD.pack(-1, 0x4000)

_FIXED_PART = struct.Struct("iIII")  # struct inotify_event, without its name
# An event ends with the length of its name, and the name. That is padded to a multiple of 16 bytes.
_NAMES = (re.escape(struct.pack("I", length)) + b".{%d}" % length for length in range(0, 1025, 16))
_EVENT = re.compile(b"(?s).{12}(?:%s)" % b"|".join(_NAMES))
_IN_ONLYDIR, _IN_DONT_FOLLOW = 0x1000000, 0x2000000
_READ_BYTES = 1 << 20  # about a full queue
_LIMITS = Path("/proc/sys/fs/inotify")


def events_in(buffer: bytes | mmap.mmap, size_bytes: int) -> list[bytes]:
    """The events that one read has put at the start of a buffer."""
    return _EVENT.findall(buffer, 0, size_bytes)


def open_event(watch: int, name: bytes) -> bytes:
    """The event that an open of this file causes."""
    padded = name.ljust(len(name) // 16 * 16 + 16, b"\0")
    return _FIXED_PART.pack(watch, IN_OPEN, 0, len(padded)) + padded


def heads_of(events: Iterable[bytes]) -> set[bytes]:
    return set(map(itemgetter(slice(HEAD.size)), events))


def watch_of(event: bytes) -> int:
    watch: int = HEAD.unpack_from(event)[0]
    return watch


def name_in(event: bytes) -> bytes:
    """The file name in an event; empty if the event concerns the watched directory itself."""
    return event[_FIXED_PART.size :].rstrip(b"\0")


class Inotify:
    """The observer's instance. If the user has none to spare, it takes no watches."""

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
