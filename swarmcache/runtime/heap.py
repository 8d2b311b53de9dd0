"""Returns the free memory of this process's heap to the system."""

from __future__ import annotations

import ctypes


def trim_heap() -> None:
    """glibc keeps what threads have freed, unless it is at the end of a heap. musl does not."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
