"""Hashes the chunks of a range from its pieces, which threads bring in any order.

A chunk that lies in several pieces must be hashed in order. No thread waits for that. The hash so
far and the next piece meet at their common offset, and the thread that comes second goes on.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Generic, TypeVar

from blake3 import blake3

from swarmcache.chunks import ChunkLayout
from swarmcache.values.ids import Digest

Owner = TypeVar("Owner")


@dataclass(slots=True)
class Hashed(Generic[Owner]):
    """What one call has finished: digests by chunk, and the owners of data that is now free."""

    digests: dict[int, Digest] = field(default_factory=dict)
    owners: list[Owner] = field(default_factory=list)


@dataclass(slots=True)
class _Head(Generic[Owner]):
    """The start of a piece, which continues a chunk of the piece before."""

    data: memoryview
    owner: Owner


class ChunkHashes(Generic[Owner]):
    """The unfinished hashes of one range. Thread-safe, since ``dict.setdefault`` is atomic."""

    def __init__(self, layout: ChunkLayout) -> None:
        self._layout = layout
        self._waiting: dict[int, blake3 | _Head[Owner]] = {}  # by offset

    def add(self, offset: int, data: memoryview, owner: Owner) -> Hashed[Owner]:
        """Hash a piece. Its data must stay valid until this or a later call returns ``owner``."""
        hashed: Hashed[Owner] = Hashed()
        chunk_bytes = self._layout.chunk_size_bytes
        head_bytes = min(-offset % chunk_bytes, len(data))

        # The last chunk comes first, because the next piece needs its hash.
        for start in reversed(range(head_bytes, len(data), chunk_bytes)):
            self._hash(blake3(), offset + start, data[start : start + chunk_bytes], hashed)
        if not head_bytes:
            hashed.owners.append(owner)
            return hashed

        head = _Head(data[:head_bytes], owner)
        met = self._waiting.setdefault(offset, head)
        if not isinstance(met, _Head):
            del self._waiting[offset]
            hashed.owners.append(owner)
            self._hash(met, offset, head.data, hashed)
        return hashed

    def _hash(self, hasher: blake3, offset: int, data: memoryview, hashed: Hashed[Owner]) -> None:
        """Add a part of a chunk to its hash, and then the following parts that are waiting."""
        chunk = offset // self._layout.chunk_size_bytes
        chunk_end = self._layout.offset_bytes(chunk) + self._layout.length_bytes(chunk)
        while True:
            hasher.update(data)
            offset += len(data)
            if offset == chunk_end:
                hashed.digests[chunk] = Digest(hasher.digest())
                return

            met = self._waiting.setdefault(offset, hasher)
            if not isinstance(met, _Head):
                return
            del self._waiting[offset]
            hashed.owners.append(met.owner)
            data = met.data
