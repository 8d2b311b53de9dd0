"""The kernel's page cache: which parts of a file are in it, and asking for others.

The queries read nothing from the disk. A read with ``RWF_NOWAIT`` would start read-ahead.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import struct

from swarmcache.system.libc import last_error, libc

# The mmap module does not expose the address of a read-only mapping.
_mmap = getattr(libc, "mmap64", None) or libc.mmap
_mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int64,
)
_mmap.restype = ctypes.c_void_p
_MAP_FAILED = ctypes.c_void_p(-1).value
_munmap = libc.munmap
_munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_mincore = libc.mincore
_mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p)

_CACHESTAT = 451  # on all architectures; since Linux 6.5
_RANGE = struct.Struct("=QQ")  # struct cachestat_range of linux/mman.h: offset, length
_Counts = ctypes.c_uint64 * 5  # struct cachestat, which begins with the cached pages


def is_in_memory(fd: int, offset_bytes: int, length_bytes: int) -> bool:
    """Whether all pages of a range are cached. The range must not be empty. Raises OSError."""
    counts = _Counts()
    if libc.syscall(_CACHESTAT, fd, _RANGE.pack(offset_bytes, length_bytes), counts, 0) != 0:
        return 0 not in _page_states(fd, offset_bytes, length_bytes)

    first_page = offset_bytes // mmap.PAGESIZE
    last_page = (offset_bytes + length_bytes - 1) // mmap.PAGESIZE
    cached_pages: int = counts[0]
    return cached_pages > last_page - first_page


def absent_pages(fd: int, offset_bytes: int, length_bytes: int) -> list[tuple[int, int]]:
    """The parts (offset, length in bytes) of a range that are not cached. Raises OSError."""
    begin = offset_bytes - offset_bytes % mmap.PAGESIZE
    runs: list[tuple[int, int]] = []
    for page, state in enumerate(_page_states(fd, offset_bytes, length_bytes)):
        at = begin + page * mmap.PAGESIZE
        if state & 1:  # the page is cached
            continue
        if runs and sum(runs[-1]) == at:  # the last run ends here
            runs[-1] = (runs[-1][0], runs[-1][1] + mmap.PAGESIZE)
        else:
            runs.append((at, mmap.PAGESIZE))
    return runs


def request_pages(fd: int, offset_bytes: int, length_bytes: int, step_bytes: int) -> None:
    """Start reading a range into the cache, without waiting for the data. Raises OSError.

    ``step_bytes``: the disk's limit for one call, beyond which the kernel ignores the advice.
    """
    end = offset_bytes + length_bytes
    for at in range(offset_bytes - offset_bytes % mmap.PAGESIZE, end, step_bytes):
        os.posix_fadvise(fd, at, min(step_bytes, end - at), os.POSIX_FADV_WILLNEED)


def _page_states(fd: int, offset_bytes: int, length_bytes: int) -> bytes:
    """One byte for each page of a range: 1 if it is cached, else 0 (mincore)."""
    begin = offset_bytes - offset_bytes % mmap.PAGESIZE
    mapped_bytes = offset_bytes + length_bytes - begin
    address = _mmap(None, mapped_bytes, mmap.PROT_READ, mmap.MAP_SHARED, fd, begin)
    if address == _MAP_FAILED:
        raise last_error()
    try:
        pages = ctypes.create_string_buffer(-(-mapped_bytes // mmap.PAGESIZE))
        if _mincore(address, mapped_bytes, pages) != 0:
            raise last_error()
    finally:
        _munmap(address, mapped_bytes)
    return pages.raw
