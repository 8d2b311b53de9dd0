"""The chunks of a group, which is a concatenation of *members*: files or packs.

A chunk is one member, several tiny ones, or a *part* of one. A node can pass on only whole chunks,
so a group of few members spreads much faster in parts.

Pure values. All nodes must compute the same layout for a group's id; see ``groups.py``.

A *fragment* is the bytes of one member that lie in some consecutive chunks.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, ChunkLayout, chunks_in, mask_of, range_mask

# Eight simulated nodes reach 0.82 of the link rate with 40 chunks, and 0.94 with 160. A file has
# more, but a part costs a copy in memory and a check of the source.
SPLIT_CHUNKS_WANTED = 256
PART_MIN_BYTES = 2 * CHUNK_SIZE_MIN_BYTES


def part_count(member_bytes: int, group_bytes: int) -> int:
    """Into how many parts a split group divides a member."""
    part_bytes = max(group_bytes // SPLIT_CHUNKS_WANTED, PART_MIN_BYTES)
    return max((member_bytes + part_bytes // 2) // part_bytes, 1)


@dataclass(frozen=True, slots=True)
class Fragment:
    """The bytes of one member that lie in some consecutive ``chunks``.

    ``start_bytes`` counts from the start of the member. ``whole``: they are all of its bytes.
    """

    member: int
    chunks: range
    start_bytes: int
    size_bytes: int
    whole: bool

    @property
    def in_member(self) -> slice:
        return slice(self.start_bytes, self.start_bytes + self.size_bytes)


@dataclass(frozen=True, slots=True)
class GroupLayout(ChunkLayout):
    """Where the members (``offsets``) and the chunks (``starts``) of a group begin.

    Both have one more entry for the end. ``chunk_size_bytes`` is the mean.
    """

    offsets: tuple[int, ...] = ()
    starts: tuple[int, ...] = ()

    @classmethod
    def of(cls, members_bytes: Sequence[int], chunks_bytes: Sequence[int]) -> GroupLayout:
        """The layout with members and chunks of these sizes."""
        offsets = (0, *accumulate(members_bytes))
        starts = (0, *accumulate(chunks_bytes))
        assert offsets[-1] == starts[-1], "the chunks do not cover the members"

        mean_bytes = -(-offsets[-1] // len(chunks_bytes))
        return cls(offsets[-1], mean_bytes, offsets, starts)

    @property
    def chunk_count(self) -> int:
        return len(self.starts) - 1

    def offset_bytes(self, chunk: int) -> int:
        return self.starts[chunk]

    def length_bytes(self, chunk: int) -> int:
        if chunk < 0:
            raise IndexError(f"chunk {chunk} of a group")
        return self.starts[chunk + 1] - self.starts[chunk]

    def mask_bytes(self, mask: int) -> int:
        return sum(map(self.length_bytes, chunks_in(mask)))

    def chunk_at(self, offset_bytes: int) -> int:
        return bisect_right(self.starts, offset_bytes) - 1

    def member_at(self, offset_bytes: int) -> int:
        return bisect_right(self.offsets, offset_bytes) - 1

    def member_bytes(self, member: int) -> int:
        return self.offsets[member + 1] - self.offsets[member]

    def members(self, first: int, count: int = 1) -> range:
        """The members that have bytes in ``count`` chunks from ``first`` on."""
        last = self.member_at(self.starts[first + count] - 1)
        return range(self.member_at(self.starts[first]), last + 1)

    def chunks_of(self, member: int) -> range:
        """The chunks that have bytes of a member."""
        last = self.chunk_at(self.offsets[member + 1] - 1)
        return range(self.chunk_at(self.offsets[member]), last + 1)

    def mask_of(self, member: int) -> int:
        """``chunks_of`` as a bit mask."""
        chunks = self.chunks_of(member)
        return range_mask(chunks.start, len(chunks))

    def last_chunks(self) -> int:
        """The mask of the chunks in which a member ends."""
        return mask_of(self.chunk_at(end - 1) for end in self.offsets[1:])

    def fragments(self, first: int, count: int = 1) -> list[Fragment]:
        """The bytes of ``count`` chunks from ``first`` on, member by member."""
        fragments = []
        for member in self.members(first, count):
            start = max(self.offsets[member], self.starts[first])
            end = min(self.offsets[member + 1], self.starts[first + count])
            chunks = range(self.chunk_at(start), self.chunk_at(end - 1) + 1)
            whole = end - start == self.member_bytes(member)
            fragments.append(
                Fragment(member, chunks, start - self.offsets[member], end - start, whole)
            )
        return fragments

    def cut(self, fragment: Fragment) -> dict[int, slice]:
        """Where each chunk of a fragment lies in that fragment's bytes."""
        origin = self.offsets[fragment.member] + fragment.start_bytes
        places = {}
        for chunk in fragment.chunks:
            start = max(self.starts[chunk] - origin, 0)
            places[chunk] = slice(start, min(self.starts[chunk + 1] - origin, fragment.size_bytes))
        return places
