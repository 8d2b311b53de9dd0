"""Decides which inputs are small enough that each job of a shared cache gets its own copy."""

from __future__ import annotations

from collections.abc import Iterable

# Enough for templates and code. 128 tasks on a node then take 8 GiB and 256,000 inodes at most.
SMALL_MAX_BYTES = 64 << 20
SMALL_ENTRIES_MAX = 2000


def is_small(sizes_bytes: Iterable[int]) -> bool:
    """Whether an input with entries of these sizes is small. Stops reading them at a limit."""
    total_bytes = 0
    for count, size_bytes in enumerate(sizes_bytes, start=1):
        total_bytes += size_bytes
        if total_bytes > SMALL_MAX_BYTES or count > SMALL_ENTRIES_MAX:
            return False
    return True
