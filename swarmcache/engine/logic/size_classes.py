"""Size classes, which keep small work from waiting for large work.

A limit on one user's concurrent work applies to each class separately. So work waits only for work
of a similar size, and the fixed number of classes still bounds threads and memory.
"""

from __future__ import annotations

from bisect import bisect_left

# The largest size in each class but the last. Each is 16 times the one before.
_BOUNDS_BYTES = (1 << 20, 16 << 20, 256 << 20, 4 << 30, 64 << 30, 1 << 40)
SIZE_CLASSES = len(_BOUNDS_BYTES) + 1
# An entry of a directory takes about as long to cache as so many bytes of a large file.
ENTRY_COST_BYTES = 64 << 10


def size_class(size_bytes: int, entry_count: int = 0) -> int:
    """The class of a file, or of a directory with so many entries: from 0 for the smallest."""
    return bisect_left(_BOUNDS_BYTES, size_bytes + entry_count * ENTRY_COST_BYTES)
