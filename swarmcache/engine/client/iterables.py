"""Reads a caller's iterable far ahead of the loop that consumes it, where that changes nothing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, MappingView, Sequence, Set
from typing import Generic, TypeVar

Item = TypeVar("Item")


def is_container(items: Iterable[object]) -> bool:
    """Whether an iterable holds its items. Any other may block, or share them among workers.

    ``Collection`` would include wrappers such as ``tqdm``, whatever they wrap.
    """
    is_array = hasattr(type(items), "__array__")
    return is_array or isinstance(items, Sequence | Set | Mapping | MappingView)


def iterator_of(items: Iterable[Item]) -> Iterator[Item]:
    """``iter``, except that the iterator of a list goes on after its end if the list grows."""
    return _ListIterator(items) if type(items) is list else iter(items)


class _ListIterator(Generic[Item]):
    def __init__(self, items: list[Item]) -> None:
        self._items = items
        self._taken = 0

    def __iter__(self) -> Iterator[Item]:
        return self

    def __next__(self) -> Item:
        if self._taken >= len(self._items):
            raise StopIteration
        self._taken += 1
        return self._items[self._taken - 1]
