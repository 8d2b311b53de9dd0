"""Buffers for bulk data that outlives the call which fills them."""

from __future__ import annotations

import mmap

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES


def own_buffer(size_bytes: int) -> memoryview:
    """A buffer that lives as long as its views. Raises OSError.

    A large one is mapped, since ``malloc`` would keep its memory. Up to the size of a chunk its
    pages are allocated in one call, which is faster than a fault for each.
    """
    if size_bytes < CHUNK_SIZE_MIN_BYTES:
        return memoryview(bytearray(size_bytes))
    populate = mmap.MAP_POPULATE if size_bytes <= CHUNK_SIZE_MAX_BYTES else 0
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | populate
    return memoryview(mmap.mmap(-1, size_bytes, flags=flags))


def drop_tracebacks(error: BaseException) -> None:
    """Free the buffers in the frames of an expected error, without waiting for the collector."""
    error.__traceback__ = None
    for each in (error.__cause__, error.__context__):
        if each is not None and each.__traceback__ is not None:
            drop_tracebacks(each)
