"""Compares and splits normalised paths as text, without access to the file system."""

from __future__ import annotations

TYPE_CHECKING = False  # a cache hit imports this module, and must not import collections
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import AnyStr


def is_within(path: bytes, directory: bytes) -> bool:
    """Whether a path is the directory or lies below it."""
    return path == directory or path.startswith(directory.rstrip(b"/") + b"/")


def overlap(one: bytes, other: bytes) -> bool:
    """Whether two paths are the same, or one lies below the other."""
    return is_within(one, other) or is_within(other, one)


def is_below(path: bytes, directory: bytes) -> bool:
    """Whether a path lies below a directory, which has no final slash: the root is ``b""``."""
    return path.startswith(directory + b"/")


def parent_of(path: bytes) -> bytes:
    """The directory of a path or a relative name; empty at the top."""
    return path.rpartition(b"/")[0]


def with_ancestors(path: bytes) -> Iterator[bytes]:
    """An absolute path and the directories above it, without ``/``."""
    while path:
        yield path
        path = path.rpartition(b"/")[0]


def common_start(names: Sequence[AnyStr]) -> AnyStr:
    """The longest text that all of these names begin with. There must be at least one.

    It replaces ``os.path.commonprefix``, which 3.15 deprecates.
    """
    first, last = min(names), max(names)  # all others lie between them
    for index in range(len(first)):
        if first[index] != last[index]:
            return first[:index]
    return first
