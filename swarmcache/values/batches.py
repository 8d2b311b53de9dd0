"""Divides any iterable into batches, as ``itertools.batched`` does from Python 3.12 on."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

Item = TypeVar("Item")


def batches(items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    """Yield consecutive lists of ``size`` items. The last one may be shorter."""
    rest = iter(items)
    while batch := list(islice(rest, size)):
        yield batch
