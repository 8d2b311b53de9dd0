"""The order in which a file server lists the directories of a snapshot. Pure values.

It is no part of an ``Entry``, since one new name would then change all segments, and so all packs.

Format: a zlib-compressed msgpack map from the name of each directory with several entries to an
array. For each of its entries in sorted order, that has the entry's position in the listing.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec import Raw

from swarmcache.values.paths import is_below

_DECODED_MAX_BYTES = 1 << 30


class OrderedDirectory(NamedTuple):
    """A directory's name in its snapshot, and the names of its entries."""

    name: bytes
    names: list[bytes]
    subdirectories: set[bytes]


class Orders:
    """The orders of one scan. Several threads may ``add`` at once."""

    def __init__(self) -> None:
        self._positions: dict[bytes, Raw] = {}  # encoded, since integers take ten times the memory

    def add(self, directory: bytes, listing: Sequence[bytes]) -> None:
        if len(listing) > 1:
            positions = sorted(range(len(listing)), key=listing.__getitem__)
            self._positions[directory] = Raw(msgspec.msgpack.encode(positions))

    def remove_tree(self, top: bytes) -> None:
        for name in [name for name in self._positions if name == top or is_below(name, top)]:
            del self._positions[name]

    def encode(self) -> bytes:
        """The same bytes for the same listings; none if no order needs storing."""
        if not self._positions:
            return b""
        by_name = {name: self._positions[name] for name in sorted(self._positions)}
        return zlib.compress(msgspec.msgpack.encode(by_name), 1)

    @classmethod
    def decode(cls, data: bytes) -> Orders:
        """Empty or corrupt data has no orders."""
        orders = cls()
        try:
            encoded = zlib.decompressobj().decompress(data, _DECODED_MAX_BYTES)
            orders._positions = msgspec.msgpack.decode(encoded, type=dict[bytes, Raw])
        except (zlib.error, msgspec.MsgspecError):
            return cls()
        return orders

    def arrange(self, directory: bytes, names: list[bytes]) -> bool:
        """Put the sorted names of a directory into the order of its listing, if that is known.

        It is not if an entry has vanished between the listing and its examination.
        """
        if len(names) < 2:
            return True
        try:
            positions = msgspec.msgpack.decode(self._positions[directory], type=list[int])
        except (KeyError, msgspec.MsgspecError):
            return False
        if sorted(positions) != list(range(len(names))):
            return False

        for position, name in zip(positions, names.copy(), strict=True):
            names[position] = name
        return True
