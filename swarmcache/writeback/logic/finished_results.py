"""Decides what ``cp -r`` withholds beside binary files that are still growing. Pure logic.

Such a file could be part of a checkpoint, even if its name does not say so. All paths are real
paths at the destination. A *marker* declares other files complete, and a *shard* is one of the
files of one save.

Invariant: what is delivered is older than the last write to each growing file, replaces nothing,
and is either a complete new directory or a file that looks like neither a marker nor a shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from itertools import accumulate
from typing import NamedTuple


class Entry(NamedTuple):
    """A file or link that is being copied. ``replaces``: the destination has one of that name."""

    mtime_ns: int
    may_be_marker: bool
    replaces: bool


def withheld(
    entries: Mapping[bytes, Entry], new_directories: Set[bytes], growing: Set[bytes]
) -> set[bytes]:
    """The entries and new directories to leave out. ``growing`` are among the entries."""
    written_ns = min(entries[path].mtime_ns for path in growing)
    growing_series = {series(path) for path in growing}
    incomplete = new_directories & {parent for path in growing for parent in parents(path)}
    complete = new_directories - incomplete

    result = set()
    parts = set()  # each is delivered whole or not at all
    for path, entry in entries.items():
        directory = next((parent for parent in parents(path) if parent in complete), None)
        part = directory or path
        parts.add(part)

        is_independent = not (
            entry.may_be_marker or entry.replaces or series(path) in growing_series
        )
        if entry.mtime_ns >= written_ns or not (directory or is_independent):
            result.add(part)

    # Also leave out a new directory around a growing file if nothing in it is delivered.
    needed = {parent for part in parts - result for parent in parents(part)}
    return result.union(incomplete - needed)


def parents(path: bytes) -> Iterator[bytes]:
    """The directories above an absolute path, from the top down and without the root."""
    return accumulate(b"/" + name for name in path.split(b"/")[1:-1])


def series(path: bytes) -> tuple[bytes, bytes]:
    """What the shards of one save have in common: their directory, and a suffix but for digits."""
    directory, _, name = path.rpartition(b"/")
    suffix = name.rpartition(b".")[2] if b"." in name else b""
    return directory, suffix.translate(None, b"0123456789")
