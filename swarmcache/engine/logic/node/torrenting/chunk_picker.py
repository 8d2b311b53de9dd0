"""Rarest-first chunk selection, with random tie-breaking.

The picker counts the holders of each chunk; it does not know which nodes they are.

Rarest first comes close to the ideal spread of chunks (Legout et al., IMC 2006), whereas file order
loses a factor of 4 to 7.

A set of chunks is a bit mask in a Python integer: 0b110 is chunks 1 and 2. There is one mask, or
*level*, per number of holders. Of three chunks, let one partner have 0b110 and another 0b100. The
levels are then [0b001, 0b010, 0b100]: no partner has chunk 0, and chunk 1 is the rarest. Each
operation takes one step per level, however many chunks it concerns.

Invariant: every chunk is in exactly one level, and level n holds the chunks with n known holders.
"""

from __future__ import annotations

from random import Random

from swarmcache.chunks import full_mask, nth_chunk


class ChunkPicker:
    """Counts the holders of every chunk and picks among the rarest."""

    def __init__(self, chunk_count: int, rng: Random) -> None:
        self._full = full_mask(chunk_count)
        self._levels = [self._full]
        self._rng = rng

    @property
    def available(self) -> int:
        """Mask of the chunks that have at least one holder."""
        return self._full ^ self._levels[0]

    def add(self, mask: int) -> None:
        """Each chunk in ``mask`` has one more holder."""
        assert mask <= self._full, "the file has no such chunk"
        if mask & self._levels[-1]:
            self._levels.append(0)
        self._move(mask, +1)

    def remove(self, mask: int) -> None:
        """Each chunk in ``mask`` has one holder less."""
        assert not mask & self._levels[0], "a chunk without holders lost one"
        self._move(mask, -1)

    def _move(self, mask: int, step: int) -> None:
        """Move each chunk in ``mask`` up or down by one level."""
        levels = self._levels
        holders = 0
        while mask:
            if moved := levels[holders] & mask:
                levels[holders] ^= moved
                levels[holders + step] |= moved
                mask ^= moved
            holders += 1

    def forget(self, mask: int) -> None:
        """Count no holders for the chunks in ``mask``, which are no longer wanted."""
        others = self._full ^ mask
        self._levels = [level & others for level in self._levels]
        self._levels[0] |= mask

    def pick(self, candidates: int) -> int | None:
        """One of the rarest chunks in ``candidates`` that has a holder, or None."""
        for level in self._levels[1:]:
            rarest = level & candidates
            if rarest:
                return self._any_of(rarest)
        return None

    def _any_of(self, mask: int) -> int:
        """Choose uniformly. All partners of a leaseholder choose among the same few chunks, and
        should choose different ones."""
        return nth_chunk(mask, int(self._rng.random() * mask.bit_count()))

    def check(self) -> None:
        """Assert the invariant."""
        seen = 0
        for level in self._levels:
            assert not seen & level, "a chunk is in two levels"
            seen |= level
        assert seen == self._full, "a chunk is in no level"
