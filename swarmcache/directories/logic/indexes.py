"""In-memory indexes that find copies by their root and by a range of numbers, without a scan."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Hashable, Iterable
from operator import itemgetter
from typing import Generic, TypeVar

from swarmcache.values.paths import parent_of, with_ancestors

Item = TypeVar("Item", bound=Hashable)
_first_of = itemgetter(0)


class PathIndex(Generic[Item]):
    """Items by an absolute path. Any thread may read it; the caller serialises the changes."""

    def __init__(self) -> None:
        self._at: dict[bytes, dict[Item, None]] = {}
        self._within: dict[bytes, dict[Item, None]] = {}  # under its path and each one above

    def add(self, path: bytes, item: Item) -> None:
        for table, key in self._places(path):
            table.setdefault(key, {})[item] = None

    def remove(self, path: bytes, item: Item) -> None:
        for table, key in self._places(path):
            del table[key][item]
            if not table[key]:
                del table[key]

    def _places(self, path: bytes) -> list[tuple[dict[bytes, dict[Item, None]], bytes]]:
        return [(self._at, path), *((self._within, key) for key in (*with_ancestors(path), b""))]

    def covering(self, path: bytes) -> list[Item]:
        """The items at or above a path, innermost first."""
        return [item for key in with_ancestors(path) for item in list(self._at.get(key, ()))]

    def within(self, path: bytes) -> list[Item]:
        """The items at or below a path, oldest first. All lie below ``b""``."""
        return list(self._within.get(path, ()))

    def overlapping(self, path: bytes) -> list[Item]:
        return self.covering(parent_of(path))[::-1] + self.within(path)


def span_of(ranges: Iterable[tuple[int, int] | None]) -> tuple[int, int] | None:
    """The smallest range that contains these; None if there are none."""
    ends = [end for each in ranges for end in each or ()]
    return (min(ends), max(ends)) if ends else None


class RangeIndex(Generic[Item]):
    """Items by a closed range of integers. Not thread-safe.

    The ranges are grouped by the bit length of their width, and sorted by their start. So in each
    group, only a window of starts can reach a given number.
    """

    def __init__(self) -> None:
        self._ranges: dict[Item, tuple[int, int]] = {}
        self._groups: dict[int, list[tuple[int, Item]]] = {}

    def set(self, item: Item, span: tuple[int, int] | None) -> None:
        """Give an item its range, or with None remove it."""
        if former := self._ranges.pop(item, None):
            group = self._group_of(*former)
            start = bisect_left(group, former[0], key=_first_of)
            del group[group.index((former[0], item), start)]
        if span:
            self._ranges[item] = span
            insort(self._group_of(*span), (span[0], item), key=_first_of)

    def _group_of(self, first: int, last: int) -> list[tuple[int, Item]]:
        return self._groups.setdefault((last - first).bit_length(), [])

    def meeting(self, first: int, last: int) -> list[Item]:
        """The items whose range has a number in common with this one."""
        found: list[Item] = []
        for bits, group in self._groups.items():
            start = bisect_left(group, first - (1 << bits), key=_first_of)
            window = group[start : bisect_right(group, last, key=_first_of)]
            found += [item for _, item in window if self._ranges[item][1] >= first]
        return found
