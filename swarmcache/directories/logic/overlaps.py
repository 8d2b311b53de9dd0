"""Counts what overlapping copies share once, and tells what the removal of one would free.

Example: one request caches ``/data`` (10 GB), and another ``/data/train`` (8 GB of those). The
first copy is charged 10 GB, and the second nothing. Removing the first frees 2 GB, and the second
then pays for 8 GB.

The shared entries are summed by the set of copies that list them: the regions of a Venn diagram.
So a copy can leave, and the sizes can be attributed in any order, without reading a snapshot.

Invariant: each shared entry is in exactly one region, and a region has at least two copies.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from itertools import count
from typing import Any, Generic, TypeVar

from msgspec import Struct

Key = TypeVar("Key", bound=Hashable)
Rank = Callable[[Key], Any]  # a sort key; the copy of the highest rank pays first


class Size(Struct, frozen=True):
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
    """The sizes that copies share. The copy of a region that joined first pays for it.

    Each copy whose figures change is added to ``changed``.
    """

    def __init__(self, changed: set[Key]) -> None:
        self._changed = changed
        self._regions: dict[Key, dict[frozenset[Key], Size]] = {}  # under each of its copies
        self._shared: dict[Key, Size] = {}
        self._discounts: dict[Key, Size] = {}
        self._numbers: dict[Key, int] = {}  # in the order of joining
        self._counter = count()

    def add(self, key: Key, common: Mapping[frozenset[Key], Size]) -> None:
        """Add a copy. ``common``: its entries, by the set of all other copies that list them."""
        self._regions[key], self._numbers[key] = {}, next(self._counter)
        self._shared[key] = self._discounts[key] = NOTHING
        for keys, size in common.items():
            self._resize(keys, self._size_of(keys) - size)
            self._resize(keys | {key}, size)

    def remove(self, key: Key) -> None:
        for keys, size in list(self._regions.get(key, {}).items()):
            self._resize(keys, NOTHING)
            self._resize(keys - {key}, self._size_of(keys - {key}) + size)
        for table in (self._regions, self._numbers, self._shared, self._discounts):
            table.pop(key, None)

    def _size_of(self, keys: frozenset[Key]) -> Size:
        return self._regions[next(iter(keys))].get(keys, NOTHING) if keys else NOTHING

    def _resize(self, keys: frozenset[Key], size: Size) -> None:
        """Set the size of a region, and correct the totals of its copies."""
        former = self._size_of(keys)
        if len(keys) < 2 or size == former:
            return

        payer = min(keys, key=self._numbers.__getitem__)
        for key in keys:
            self._regions[key][keys] = size
            if size == NOTHING:
                del self._regions[key][keys]
            self._shared[key] += size
            self._shared[key] -= former
            if key != payer:
                self._discounts[key] += size
                self._discounts[key] -= former
        self._changed.update(keys)

    def shared(self, key: Key) -> Size:
        """What stays for others if a copy is removed."""
        return self._shared.get(key, NOTHING)

    def discount(self, key: Key, rank: Rank[Key] | None = None) -> Size:
        """What a copy is not charged for. With ``rank``, the highest copy of each region pays."""
        if rank is None:
            return self._discounts.get(key, NOTHING)
        regions = self._regions.get(key, {}).items()
        return sum((size for keys, size in regions if max(keys, key=rank) != key), NOTHING)

    def check(self) -> None:
        for key, regions in self._regions.items():
            assert all(self._regions[k][keys] == regions[keys] for keys in regions for k in keys)
            assert self.shared(key) == sum(regions.values(), NOTHING)
            assert self.discount(key) == self.discount(key, lambda each: -self._numbers[each])
