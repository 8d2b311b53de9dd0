"""Counts what overlapping copies share once, and tells what the removal of one would free.

The shared entries are summed by the set of copies that list them: the regions of a Venn diagram.
So a copy can leave, and the sizes can be attributed in any order, without reading a snapshot.

Invariant: each shared entry is in exactly one region, and a region has at least two copies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar

Key = TypeVar("Key", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Size:
    """What entries take on a disk. ``files``: how many of them are small files."""

    size_bytes: int = 0
    inodes: int = 0
    files: int = 0

    def __add__(self, other: Size) -> Size:
        return Size(
            self.size_bytes + other.size_bytes, self.inodes + other.inodes, self.files + other.files
        )

    def __sub__(self, other: Size) -> Size:
        """Subtract field by field, stopping at zero."""
        return Size(
            max(0, self.size_bytes - other.size_bytes),
            max(0, self.inodes - other.inodes),
            max(0, self.files - other.files),
        )

    def at_most(self, other: Size) -> Size:
        """The minimum of the two sizes, field by field."""
        return self - (self - other)


NOTHING = Size()


class Overlaps(Generic[Key]):
    """The sizes that copies share. It is immutable, so it can be read without a lock."""

    def __init__(self, regions: Iterable[tuple[frozenset[Key], Size]] = ()) -> None:
        self._regions: dict[frozenset[Key], Size] = {}
        self._shared: dict[Key, Size] = {}
        for keys, size in regions:
            if len(keys) > 1 and size != NOTHING:
                self._regions[keys] = self._regions.get(keys, NOTHING) + size
                for key in keys:
                    self._shared[key] = self.shared(key) + size

    def adding(self, key: Key, common: Mapping[frozenset[Key], Size]) -> Overlaps[Key]:
        """Return the overlaps after the copy ``key`` has been added.

        ``common``: the entries of a new copy, by the set of all other copies that list them.
        """
        rest = ((keys, size - common.get(keys, NOTHING)) for keys, size in self._regions.items())
        return Overlaps([*rest, *((keys | {key}, size) for keys, size in common.items())])

    def without(self, key: Key) -> Overlaps[Key]:
        if key not in self._shared:
            return self
        return Overlaps((keys - {key}, size) for keys, size in self._regions.items())

    def shared(self, key: Key) -> Size:
        """What stays for others if a copy is removed."""
        return self._shared.get(key, NOTHING)

    def discounts(self, rank: Callable[[Key], float]) -> dict[Key, Size]:
        """What each copy is not charged for, if a region is charged to its copy of highest rank."""
        discounts = dict(self._shared)
        for keys, size in self._regions.items():
            discounts[max(keys, key=rank)] -= size
        return discounts
