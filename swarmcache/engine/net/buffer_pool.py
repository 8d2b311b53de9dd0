"""The receive buffers of the data plane, within a memory budget."""

from __future__ import annotations

import mmap
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES
from swarmcache.system.service.executor import current_call

# What the pool keeps while no buffer is lent: enough for one download of the largest chunks.
IDLE_MAX_BYTES = 4 * CHUNK_SIZE_MAX_BYTES


class BufferPool:
    """Page-aligned buffers of at most ``bytes_max`` in total. Thread-safe.

    Sizes are powers of two from 256 KiB. The smallest free buffer that fits is reused, and among
    equal ones the latest, which favours the CPU cache.
    """

    def __init__(self, bytes_max: int) -> None:
        assert bytes_max >= CHUNK_SIZE_MAX_BYTES, "the largest chunk must find a buffer"
        self._bytes_max = bytes_max
        self._mapped_bytes = 0
        self._free: list[mmap.mmap] = []
        self._queue = threading.Lock()  # FIFO, so that small requests cannot starve a large one
        self._changed = threading.Condition()
        _pools.add(self)

    def unmap_free(self) -> None:
        """Give the buffers that are not lent back to the system."""
        with self._changed:
            self._shrink_to(0)

    @property
    def mapped_bytes(self) -> int:
        """The total size of all buffers, lent and free."""
        return self._mapped_bytes

    @contextmanager
    def lend(self, size_bytes: int) -> Iterator[memoryview]:
        """Lend a buffer of exactly ``size_bytes``, waiting for the budget if necessary.

        Raises OSError if the system is out of memory. The buffer of a hung call that was abandoned
        no longer counts against the budget.
        """
        buffer = self._take(size_bytes)
        lent, is_in_budget = True, True

        def call_ended(_: object) -> None:
            """A call that ends with the buffer still lent was abandoned: stop counting that."""
            nonlocal is_in_budget
            with self._changed:
                if lent:
                    is_in_budget = False
                    self._mapped_bytes -= len(buffer)
                    self._changed.notify()

        call = current_call()
        if call is not None:
            call.future.add_done_callback(call_ended)
        try:
            yield memoryview(buffer)[:size_bytes]
        finally:
            with self._changed:
                lent = False
                if is_in_budget:
                    self._free.append(buffer)
                    if sum(map(len, self._free)) == self._mapped_bytes:  # none is lent
                        self._shrink_to(IDLE_MAX_BYTES)
                    self._changed.notify()

    def _shrink_to(self, size_bytes: int) -> None:
        """Drop free buffers, oldest first, until all buffers fit this size or none is free."""
        while self._free and self._mapped_bytes > size_bytes:
            self._mapped_bytes -= len(self._free.pop(0))

    def _take(self, size_bytes: int) -> mmap.mmap:
        """Reuse or map a buffer of at least this size, waiting until the budget allows it."""
        assert 0 < size_bytes <= CHUNK_SIZE_MAX_BYTES, "no chunk is larger"
        capacity = max(CHUNK_SIZE_MIN_BYTES, 1 << (size_bytes - 1).bit_length())
        with self._queue, self._changed:
            while True:
                if fitting := [each for each in reversed(self._free) if len(each) >= capacity]:
                    self._free.remove(buffer := min(fitting, key=len))
                    return buffer
                self._shrink_to(self._bytes_max - capacity)
                if self._mapped_bytes + capacity <= self._bytes_max:
                    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
                    buffer = mmap.mmap(-1, capacity, flags=flags)
                    self._mapped_bytes += capacity  # only after mmap has succeeded
                    return buffer
                self._changed.wait()


_pools: weakref.WeakSet[BufferPool] = weakref.WeakSet()


def unmap_free_buffers() -> None:
    """``unmap_free`` for all pools of this process. Call it in the thread that creates them."""
    for pool in _pools:
        pool.unmap_free()
