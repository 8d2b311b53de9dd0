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
from functools import cache

from swarmcache.base.libc import last_error, libc
from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES

SPARE_MAX_BYTES = 128 << 20  # of address space; about two thirds of it have been touched
OVERSIZE_MAX = 2  # how many times larger than necessary a spare mapping may be
CAPACITY_MIN_BYTES = 64 << 10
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
    """Mapped memory. ``fd``: its descriptor, if it is shared."""

    fd: int | None = None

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

    Their sizes are powers of two, so that a spare one often fits.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()  # the garbage collector may call ``_take_back`` under it
        self._spare: list[Mapping] = []  # oldest first
        self._lent = 0

    @property
    def spare_bytes(self) -> int:
        return sum(map(len, self._spare))

    def lend(self, size_bytes: int) -> memoryview:
        """Return a buffer of this size, in a spare mapping if there is one. Raises OSError."""
        capacity = max(1 << (size_bytes - 1).bit_length(), CAPACITY_MIN_BYTES)
        mapping = self._reuse(capacity) or self._map(capacity)
        view = mapping.view()

        with self._lock:
            self._lent += 1
        weakref.finalize(view.obj, self._take_back, mapping).atexit = False
        return view[:size_bytes]

    def _reuse(self, capacity: int) -> Mapping | None:
        """Take the smallest spare mapping that fits, and among equal ones the latest."""
        sizes = range(capacity, OVERSIZE_MAX * capacity + 1)
        with self._lock:
            spare, self._spare = self._spare, []
            best = min(
                (each for each in reversed(spare) if len(each) in sizes), key=len, default=None
            )
            self._spare += [each for each in spare if each is not best]
        return best

    def _map(self, capacity: int) -> Mapping:
        """A new mapping. It is private if the process is short of descriptors, or cannot share."""
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if self._lent + len(self._spare) < descriptors_max // DESCRIPTORS_PER_MAPPING:
            with suppress(OSError):
                return Mapping.shared(new_shared_memory(capacity), capacity)
        return Mapping(-1, capacity, _PRIVATE)

    def _take_back(self, mapping: Mapping) -> None:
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
    """A buffer for a daemon, which lives as long as its views. Raises OSError.

    It may contain another user's data, so the caller must overwrite all of it. A process that forks
    must use ``private_buffer`` instead.
    """
    if 0 < size_bytes <= CHUNK_SIZE_MAX_BYTES:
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
