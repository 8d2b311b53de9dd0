"""Rack awareness for one download: the chunks that partners are fetching into this rack.

Links between racks have less capacity than those within one, so each chunk should enter a rack once
and spread from there. This needs no leader. A node that requests a chunk from another rack
announces that to its partners in its own rack, which leave the chunk to it. If the chunk does not
arrive (the node died, or its peer is slow), the announcement expires and they may request it
themselves.

Invariant: every incoming chunk belongs to a partner in this rack and has an expiry time.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.chunks import chunks_in, mask_of
from swarmcache.engine.logic.timers import Timers

# How long an incoming chunk is left to a partner. Equal to the stall timeout of its transfer
# (``download.STALL_S``).
COMING_S = 2.0


class RackView:
    """The ``partners`` of one download in this node's rack. ``rack``: the rack's label."""

    def __init__(self, rack: str) -> None:
        self.label = rack
        self.partners: set[str] = set()
        self._coming = 0
        self._by: dict[int, str] = {}  # the partner that fetches each incoming chunk
        self._timers: Timers[int] = Timers()

    def meet(self, node: str, rack: str) -> bool:
        """Add a partner if it is in this rack, and return whether it is. An empty label never
        matches."""
        if not rack or rack != self.label:
            return False
        self.partners.add(node)
        return True

    def part(self, node: str) -> None:
        """Remove a partner and its incoming chunks."""
        self.partners.discard(node)
        for chunk in [chunk for chunk, by in self._by.items() if by == node]:
            self._forget(chunk)

    def brings(self, node: str, chunks: Sequence[int], now_s: float) -> None:
        """Replace the set of chunks that a partner is fetching from other racks."""
        if node not in self.partners:
            return
        former = [chunk for chunk, by in self._by.items() if by == node]
        for chunk in former:
            if chunk not in chunks:
                self._forget(chunk)
        for chunk in chunks:
            if self._by.setdefault(chunk, node) == node:
                self._coming |= 1 << chunk
                self._timers.set(chunk, now_s + COMING_S)

    def coming(self, now_s: float) -> int:
        """Mask of the chunks that partners are fetching into this rack."""
        for chunk in self._timers.pop_due(now_s):
            self._forget(chunk)
        return self._coming

    def came(self, chunks: int) -> None:
        """These chunks have arrived in the rack."""
        for chunk in chunks_in(chunks & self._coming):
            self._forget(chunk)

    def wake_at_s(self) -> float | None:
        """When the next incoming chunk expires."""
        return self._timers.next_at_s()

    def _forget(self, chunk: int) -> None:
        del self._by[chunk]
        self._coming ^= 1 << chunk
        self._timers.set(chunk, None)

    def check(self) -> None:
        """Assert the invariant."""
        self._timers.check()
        assert self._coming == mask_of(self._by), "an incoming chunk without a partner"
        for chunk, node in self._by.items():
            assert node in self.partners, "an incoming chunk of a removed partner"
            assert self._timers.at_s(chunk) is not None, "an incoming chunk without an expiry time"
