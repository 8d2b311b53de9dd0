"""Decides of which files each job of a shared cache gets real copies without ``--writable``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

# Enough for templates and code. 128 tasks on a node then take 8 GiB and 256,000 inodes at most.
PRIVATE_COPY_MAX_BYTES = 64 << 20
PRIVATE_COPY_ENTRIES_MAX = 2000


def fits_private_copy(sizes_bytes: Iterable[int]) -> bool:
    """Whether entries of these sizes are within both limits. Stops reading them at a limit."""
    total_bytes = 0
    for count, size_bytes in enumerate(sizes_bytes, start=1):
        total_bytes += size_bytes
        if total_bytes > PRIVATE_COPY_MAX_BYTES or count > PRIVATE_COPY_ENTRIES_MAX:
            return False
    return True


def smallest_that_fit(sizes_bytes: Mapping[bytes, int]) -> set[bytes]:
    """As many of these files as are together within the limit on bytes."""
    chosen, left_bytes = set(), PRIVATE_COPY_MAX_BYTES
    for path in sorted(sizes_bytes, key=lambda path: (sizes_bytes[path], path)):
        left_bytes -= sizes_bytes[path]
        if left_bytes >= 0:
            chosen.add(path)
    return chosen
