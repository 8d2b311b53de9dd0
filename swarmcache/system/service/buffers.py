"""Buffers for bulk data that outlives the call which fills them.

They are shared memory, so that a file worker can fill or empty one through its descriptor. Fresh
pages cost more than the copy that fills them. So a mapping whose last view has gone is kept for the
next buffer, for as long as other buffers exist.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import resource
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache, cached_property

from swarmcache.system.libc import last_error, libc
from swarmcache.system.service.worker_count import worker_count

SPARE_MAX_BYTES = 32 << 20
SPARE_PER_WORKER_BYTES = 12 << 20  # with more in flight, the demand also swings more
EXCESS_MAX = 1.25  # a buffer keeps at most this many times the pages that it needs
CAPACITY_MIN_BYTES = 64 << 10
CAPACITY_MAX_BYTES = 32 << 20  # no span of packs is longer
# A shared mapping has two descriptors, so this leaves seven eighths of them for other uses.
DESCRIPTORS_PER_MAPPING = 16

# Returns the bytes that were read. It may have to copy them, so it is for a thread.
ReadData = Callable[[], memoryview]

_PRIVATE = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
# From linux/memfd.h and linux/fcntl.h.
_CLOEXEC_AND_SEALING = 0x1 | 0x2
_ADD_SEALS = 1033
_FIXED_SIZE = 0x1 | 0x2 | 0x4  # no further seal, shrinking or growth
_memfd_create = getattr(libc, "memfd_create", None)  # glibc 2.27; conda's Python lacks it in ``os``


def new_shared_memory(size_bytes: int) -> int:
    """A descriptor of zeroed memory, whose size no process can change. Raises OSError.

    Its pages exist once they are used.
    """
    if _memfd_create is None:
        raise OSError("the C library has no memfd_create")

    fd: int = _memfd_create(b"swarmcache", _CLOEXEC_AND_SEALING)
    if fd < 0:
        raise last_error()
    try:
        os.ftruncate(fd, size_bytes)
        fcntl.fcntl(fd, _ADD_SEALS, _FIXED_SIZE)
    except OSError:
        os.close(fd)
        raise
    return fd


class Mapping(mmap.mmap):
    """Mapped memory. ``fd``: its descriptor, if it is shared. ``used_bytes``: what has pages."""

    fd: int | None = None
    used_bytes = 0

    @classmethod
    def shared(cls, fd: int, size_bytes: int) -> Mapping:
        """Map shared memory, and take over its descriptor. Raises OSError."""
        try:
            mapping = cls(fd, size_bytes)
        except BaseException:
            os.close(fd)
            raise

        mapping.fd = fd
        weakref.finalize(mapping, os.close, fd).atexit = False
        return mapping

    def fit(self, size_bytes: int) -> None:
        """Note that so many bytes will be used, and free the pages behind them, if many."""
        start = size_bytes + -size_bytes % mmap.PAGESIZE
        if self.used_bytes > EXCESS_MAX * start:
            advice = mmap.MADV_DONTNEED if self.fd is None else mmap.MADV_REMOVE
            address = ctypes.c_void_p(_address(memoryview(self)) + start)
            libc.madvise(address, ctypes.c_size_t(len(self) - start), advice)  # without the GIL
            self.used_bytes = start
        self.used_bytes = max(self.used_bytes, start)

    def view(self) -> memoryview:
        """The whole memory. All slices of this view have the same ``obj``, and keep that alive."""
        exporter = _array_type(len(self)).from_buffer(self)
        vars(exporter)["fd"] = self.fd
        return memoryview(exporter).cast("B")


def shared_place(view: memoryview) -> tuple[int, int] | None:
    """The descriptor and offset at which a view lies in shared memory; None if it is private."""
    exporter = view.obj
    if not isinstance(exporter, ctypes.Array) or (fd := getattr(exporter, "fd", None)) is None:
        return None
    return fd, _address(view) - ctypes.addressof(exporter)


def copy(source: memoryview, into: memoryview) -> None:
    """``into[:] = source``, without holding the GIL if it can."""
    assert len(source) == len(into), "the buffers differ in size"
    if source.readonly or len(source) < CAPACITY_MIN_BYTES:
        into[:] = source
    else:
        ctypes.memmove(_address(into), _address(source), len(source))


def _address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


class Mappings:
    """Lends mappings, and takes each back when its last view has gone. Thread-safe.

    Their sizes are powers of two, so that a spare one is often large enough.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may call ``_take_back`` under it
        self._spare: list[Mapping] = []  # oldest first
        self._lent = 0

    @cached_property
    def spare_max_bytes(self) -> int:
        return SPARE_MAX_BYTES + worker_count() * SPARE_PER_WORKER_BYTES

    @property
    def spare_bytes(self) -> int:
        return sum(mapping.used_bytes for mapping in self._spare)

    def lend(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, in a spare mapping if there is one. Raises OSError."""
        capacity = max(1 << (size_bytes - 1).bit_length(), CAPACITY_MIN_BYTES)
        mapping = self._reuse(size_bytes) or self._map(capacity)
        mapping.fit(size_bytes)
        view = mapping.view()

        with self._lock:
            self._lent += 1
        weakref.finalize(view.obj, self._take_back, mapping).atexit = False
        return view[:size_bytes]

    def _reuse(self, size_bytes: int) -> Mapping | None:
        """Take the spare mapping whose pages are nearest to this size.

        If none is large enough, the oldest makes way for a new one.
        """
        with self._lock:
            spare, self._spare = self._spare, []
            fitting = [each for each in reversed(spare) if len(each) >= size_bytes]
            best = min(fitting, key=lambda each: abs(each.used_bytes - size_bytes), default=None)
            self._spare += spare[1:] if best is None else [it for it in spare if it is not best]
        return best

    def _map(self, capacity: int) -> Mapping:
        """A new mapping. It is private if the process is short of descriptors, or cannot share."""
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if self._lent + len(self._spare) < descriptors_max // DESCRIPTORS_PER_MAPPING:
            with suppress(OSError):
                return Mapping.shared(new_shared_memory(capacity), capacity)
        return Mapping(-1, capacity, _PRIVATE)

    def _take_back(self, mapping: Mapping) -> None:
        """Keep a returned mapping within ``spare_max_bytes``; drop all once none is lent."""
        with self._lock:
            self._lent -= 1
            self._spare.append(mapping)
            while self.spare_bytes > (self.spare_max_bytes if self._lent else 0):
                del self._spare[0]


@cache
def _array_type(size_bytes: int) -> type[ctypes.Array[ctypes.c_ubyte]]:
    return ctypes.c_ubyte * size_bytes


_mappings = Mappings()


def own_buffer(size_bytes: int) -> memoryview:
    """A buffer for a daemon, which lives as long as its views. Raises OSError.

    It may contain another user's data, so the caller must overwrite all of it. A process that forks
    must use ``private_buffer`` instead.
    """
    if 0 < size_bytes <= CAPACITY_MAX_BYTES:
        return _mappings.lend(size_bytes)
    return private_buffer(size_bytes)


def private_buffer(size_bytes: int) -> memoryview:
    """A new buffer. A large one is mapped, since ``malloc`` would keep its memory."""
    if size_bytes < CAPACITY_MIN_BYTES:
        return memoryview(bytearray(size_bytes))
    return memoryview(mmap.mmap(-1, size_bytes, _PRIVATE))


def drop_tracebacks(error: BaseException) -> None:
    """Free the buffers in the frames of an expected error, without waiting for the collector."""
    error.__traceback__ = None
    for chained in (error.__cause__, error.__context__):
        if chained is not None and chained.__traceback__ is not None:
            drop_tracebacks(chained)
