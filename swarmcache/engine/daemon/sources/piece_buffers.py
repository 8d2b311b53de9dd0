"""The page-aligned buffers into which pieces are read. Thread-safe.

Idle buffers are kept across ranges, because a new buffer costs a page fault for each page.
"""

from __future__ import annotations

import mmap
from collections import deque

from swarmcache.engine.logic.read_sizes import buffer_bytes

IDLE_MAX_BYTES = 64 << 20  # of each size

_idle: dict[int, deque[memoryview]] = {}  # by size


def take_buffer(size_bytes: int) -> memoryview:
    """A buffer for a piece of this size: the one used last, which may be in the CPU's cache."""
    capacity = buffer_bytes(size_bytes)
    try:
        return _idle[capacity].pop()
    except (KeyError, IndexError):
        return memoryview(mmap.mmap(-1, capacity, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def give_back_buffer(buffer: memoryview, further_requests: int = 0) -> None:
    """Keep a buffer for a later piece, unless enough are idle.

    The pieces of a bucket end in waves, so each of its ``further_requests`` keeps a buffer too.
    """
    capacity = len(buffer)
    idle = _idle.setdefault(capacity, deque())
    if len(idle) < IDLE_MAX_BYTES // capacity + further_requests:
        idle.append(buffer)


def drop_idle_buffers() -> None:
    """Give back the memory of the buffers that no read is using."""
    _idle.clear()
