"""Decides of which files in a shared cache a job gets its own copies without ``--writable``.

Under ``--share``, a small input and the small indexes of a file become real copies in its view.

A mounted file may get a *duplicate*: a copy for one job, with the original's mode. The files of a
permanent daemon are read-only, and ``cp`` passes that mode on. Its result could not be edited.

Invariant: the duplicates of one round of mounts take at most ``DUPLICATES_MAX_BYTES``. They are
counted in blocks of the usual size, so that the modes that a job sees do not depend on the disk.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from swarmcache.values.blocks import USUAL_BLOCK_BYTES, in_blocks
from swarmcache.values.paths import parent_of

# Enough for templates and code. 128 tasks on a node then take 8 GiB and 256,000 inodes at most.
PRIVATE_COPY_MAX_BYTES = 64 << 20
PRIVATE_COPY_ENTRIES_MAX = 2000
# Enough for templates, settings and scripts. They are not in the cache, and 128 jobs may share a
# node.
DUPLICATES_MAX_BYTES = 4 << 20
_WRITE_BY_OWNER = 0o200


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


def lacks_write(copy_mode: int, original_mode: int) -> bool:
    """Whether ``cp`` of a copy would give a file that is wrongly read-only."""
    return bool(original_mode & ~copy_mode & _WRITE_BY_OWNER)


def duplicable(sizes_bytes: Mapping[bytes, int]) -> set[bytes]:
    """The files for whose duplicates there is room, given the size of each by its path.

    A directory with many files usually holds data, which jobs only read. So the files of the least
    crowded directories come first, and among those the smallest.
    """
    crowds = Counter(map(parent_of, sizes_bytes))

    def rank(path: bytes) -> tuple[int, int, bytes]:
        return crowds[parent_of(path)], sizes_bytes[path], path

    chosen = set()
    left_bytes = DUPLICATES_MAX_BYTES
    for path in sorted(sizes_bytes, key=rank):
        stored_bytes = in_blocks(sizes_bytes[path], USUAL_BLOCK_BYTES)
        if stored_bytes <= min(left_bytes, DUPLICATES_MAX_BYTES // 4):
            chosen.add(path)
            left_bytes -= stored_bytes
    return chosen
