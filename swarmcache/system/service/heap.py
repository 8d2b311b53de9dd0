"""Returns the free memory of this process's heap to the system."""

from __future__ import annotations

import ctypes

from swarmcache.system.libc import libc

_M_ARENA_MAX = -8  # from malloc.h


def use_one_arena() -> None:
    """Let all threads that start from now on allocate from the main heap.

    glibc spreads them over eight heaps per core. Each grows to its own peak, and ``trim_heap``
    cannot shorten them. The GIL serializes most allocations anyway.
    """
    mallopt = getattr(libc, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Return freed memory, which glibc keeps unless it is at the end of a heap."""
    trim = getattr(libc, "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
