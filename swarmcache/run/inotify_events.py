"""The format of inotify's events.

An event stays the bytes that the kernel has sent. Sets of those are compared without running Python
code for each open of the job.
"""

from __future__ import annotations

import mmap
import re
import struct
from collections.abc import Iterable
from operator import itemgetter

IN_CLOSE_WRITE, IN_OPEN, IN_MOVED_TO, IN_CREATE = 0x8, 0x20, 0x80, 0x100
IN_ISDIR, IN_MASK_ADD = 0x40000000, 0x20000000
HEAD = struct.Struct("iI")  # the start of an event: its watch and its mask
OVERFLOW = HEAD.pack(-1, 0x4000)

_FIXED_PART = struct.Struct("iIII")  # struct inotify_event, without its name
# An event ends with the length of its name, and the name. That is padded to a multiple of 16 bytes.
_NAMES = (re.escape(struct.pack("I", length)) + b".{%d}" % length for length in range(0, 1025, 16))
_EVENT = re.compile(b"(?s).{12}(?:%s)" % b"|".join(_NAMES))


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
