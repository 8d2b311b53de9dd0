"""Decides whether a job can spare the memory for the names of an overlay. Pure logic.

The names are in a tmpfs, so they count against the job, and the kernel cannot reclaim them.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmcache.directories.logic.orders import OrderedDirectory

MEMORY_SHARE = 0.1
NAME_BYTES = 256  # a dentry of 192 bytes, and its place in the directory's index
_DIRECTORY_BYTES = 1024  # an inode
_INLINE_NAME_MAX_BYTES = 31  # a longer name is stored outside its dentry, in up to twice its size


def fit_in_memory(
    directories: Iterable[OrderedDirectory], earlier_names: int, memory_bytes: int
) -> bool:
    """``earlier_names``: how many the job's other overlays have."""
    needed_bytes = earlier_names * NAME_BYTES
    for directory in directories:
        long_names = (name for name in directory.names if len(name) > _INLINE_NAME_MAX_BYTES)
        needed_bytes += _DIRECTORY_BYTES + len(directory.names) * NAME_BYTES
        needed_bytes += 2 * sum(map(len, long_names))
    return needed_bytes <= MEMORY_SHARE * memory_bytes
