"""Buffers for bulk data that outlives the call which fills them.

Fresh pages cost more than the copy that fills them, and Python 3.11 maps them under the GIL. So a
mapping whose last view has gone is kept for the next buffer, for as long as other buffers exist.
"""

from __future__ import annotations

import ctypes
import mmap
import threading
import weakref
from contextlib import suppress
from functools import cache

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES

SPARE_MAX_BYTES = 32 << 20  # with about eight packs to choose from, one has nearly the right size
SIZE_STEP_BYTES = 64 << 10

_PRIVATE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS


class Mappings:
    """Lends mappings, and takes each back when its last view has gone. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may call ``_take_back`` under it
        self._spare: list[mmap.mmap] = []  # oldest first
        self._lent = 0

    @property
    def spare_bytes(self) -> int:
        return sum(map(len, self._spare))

    def lend(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, in a spare mapping if there is one. Raises OSError."""
        capacity = -(-size_bytes // SIZE_STEP_BYTES) * SIZE_STEP_BYTES
        mapping = self._reuse(capacity) or mmap.mmap(-1, capacity, _PRIVATE | mmap.MAP_POPULATE)
        # Every view keeps this object alive. A slice of a memoryview would not keep that view.
        exporter = _array_type(capacity).from_buffer(mapping)
        with self._lock:
            self._lent += 1
        weakref.finalize(exporter, self._take_back, mapping).atexit = False
        return memoryview(exporter).cast("B")[:size_bytes]

    def _reuse(self, capacity: int) -> mmap.mmap | None:
        """Take the spare mapping that is nearest in size, and resize it; None if that fails."""
        with self._lock:
            spare, self._spare = self._spare, []
            nearest = min(spare, key=lambda each: abs(len(each) - capacity), default=None)
            self._spare += [each for each in spare if each is not nearest]
        if nearest is not None:
            with suppress(BufferError):  # another thread has not quite freed its exporter
                nearest.resize(capacity)
                return nearest
        return None

    def _take_back(self, mapping: mmap.mmap) -> None:
        """Keep a returned mapping within ``SPARE_MAX_BYTES``; drop all once none is lent."""
        with self._lock:
            self._lent -= 1
            self._spare.append(mapping)
            while self.spare_bytes > (SPARE_MAX_BYTES if self._lent else 0):
                del self._spare[0]


@cache
def _array_type(size_bytes: int) -> type[ctypes.Array[ctypes.c_ubyte]]:
    return ctypes.c_ubyte * size_bytes


_mappings = Mappings()


def own_buffer(size_bytes: int) -> memoryview:
    """A buffer that lives as long as its views. Raises OSError.

    It may contain another user's data, so the caller must overwrite all of it. A large one is
    mapped, since ``malloc`` would keep its memory.
    """
    if size_bytes < CHUNK_SIZE_MIN_BYTES:
        return memoryview(bytearray(size_bytes))
    if size_bytes <= CHUNK_SIZE_MAX_BYTES:
        return _mappings.lend(size_bytes)
    return memoryview(mmap.mmap(-1, size_bytes, _PRIVATE))


def drop_tracebacks(error: BaseException) -> None:
    """Free the buffers in the frames of an expected error, without waiting for the collector."""
    error.__traceback__ = None
    for chained in (error.__cause__, error.__context__):
        if chained is not None and chained.__traceback__ is not None:
            drop_tracebacks(chained)
