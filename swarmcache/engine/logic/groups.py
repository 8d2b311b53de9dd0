"""Groups: the files or the packs of one request, exchanged as a single file version.

A torrent, a lease, a partial file and a transaction cost several milliseconds, whatever the size of
the file. The members of a group share them. Each member is stored in its usual form as soon as its
chunks (``GroupLayout``) have arrived. So a group needs no partial file, and any node that holds
its members can serve it.

Pure values. All nodes must agree on ids, chunks and digests, so a change to any of them needs a new
``NETWORK_PROTOCOL``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, pairwise

from blake3 import blake3
from msgspec import Struct

from swarmcache.chunks import (
    CHUNK_SIZE_MAX_BYTES,
    CHUNK_SIZE_MIN_BYTES,
    DIGEST_BYTES,
    ChunkLayout,
    FileVersion,
    chunks_in,
    mask_of,
    range_mask,
)
from swarmcache.values.ids import Digest, VersionId

_ID_PREFIX = b"group 1\0"
_SPLIT_ID_PREFIX = b"split group 1\0"
# The chunk size of each file's own manifest, which is the default for all sizes that are grouped.
MEMBER_CHUNK_BYTES = CHUNK_SIZE_MIN_BYTES
MEMBERS_MIN = 2
MEMBER_MAX_BYTES = CHUNK_SIZE_MAX_BYTES
# Unless its group is split, a node passes a file on only when all of it has arrived. So a file that
# is larger than this is grouped only if it is at most one in ``PARTS_MIN`` parts of its request.
ALWAYS_MAX_BYTES = 1 << 20
PARTS_MIN = 16
# How long a request waits for a file that another node's group is to bring. The group may be large
# or that node slow, so the file is then read a second time.
CLAIM_WAIT_S = 30.0
READ_MAX_BYTES = CHUNK_SIZE_MAX_BYTES  # the packs that a client reads in one task
# Eight simulated nodes reach 0.82 of the link rate with 40 chunks, and 0.94 with 160. A file has
# more, but a part costs a copy in memory and a check of the source.
SPLIT_CHUNKS_WANTED = 256
PART_MIN_BYTES = 2 * CHUNK_SIZE_MIN_BYTES


def group_id(member_ids: Iterable[VersionId], *, split: bool = False) -> VersionId:
    prefix = _SPLIT_ID_PREFIX if split else _ID_PREFIX
    return VersionId(blake3(prefix + b"".join(member_ids)).digest())


def groupable(versions: Sequence[FileVersion]) -> list[FileVersion]:
    """Those files of one request that may be grouped, in an order that all nodes agree on."""
    fitting = [
        each
        for each in versions
        if 0 < each.size_bytes <= MEMBER_MAX_BYTES and each.data_bytes is None
    ]
    limit_bytes = max(ALWAYS_MAX_BYTES, sum(each.size_bytes for each in fitting) // PARTS_MIN)
    chosen = [each for each in fitting if each.size_bytes <= limit_bytes]
    return sorted(chosen, key=lambda each: (each.path, each.version_id))


def gains_from_split(sizes_bytes: Sequence[int]) -> bool:
    """Whether a split group of files of these sizes has any parts."""
    return part_count(max(sizes_bytes), sum(sizes_bytes)) > 1


def layout_of_files(sizes_bytes: Sequence[int], *, split: bool = False) -> GroupLayout:
    """The layout of a group of files. Tiny ones share a chunk, and a part of a large one consists
    of chunks of its own manifest."""
    group_bytes = sum(sizes_bytes)
    chunks_bytes: list[int] = []
    last_has_room = False
    for size_bytes in sizes_bytes:
        is_tiny = size_bytes < MEMBER_CHUNK_BYTES
        if is_tiny and last_has_room:
            chunks_bytes[-1] += size_bytes
        else:
            count = part_count(size_bytes, group_bytes) if split else 1
            chunks_bytes += _part_sizes(size_bytes, count)
        last_has_room = is_tiny and chunks_bytes[-1] < MEMBER_CHUNK_BYTES
    return GroupLayout.of(sizes_bytes, chunks_bytes)


def _part_sizes(size_bytes: int, count: int) -> list[int]:
    """Divide a file into ``count`` similar parts, at the boundaries of its own chunks."""
    own_chunks = -(-size_bytes // MEMBER_CHUNK_BYTES)
    starts = [own_chunks * part // count * MEMBER_CHUNK_BYTES for part in range(count)]
    return [end - start for start, end in pairwise([*starts, size_bytes])]


def own_digests_at(own_digests: bytes, place: slice) -> bytes:
    """Of the concatenated digests of a file's own chunks, those for this slice of the bytes."""
    first = place.start // MEMBER_CHUNK_BYTES
    end = -(-place.stop // MEMBER_CHUNK_BYTES)
    return own_digests[first * DIGEST_BYTES : end * DIGEST_BYTES]


def digests_of_files(
    layout: GroupLayout, fragments: Iterable[tuple[Fragment, bytes]]
) -> dict[int, Digest]:
    """The digests of a group's chunks, given their fragments in order, each with its own digests.

    One pass of hashing thus verifies the chunks and yields the files' manifests.
    """
    own_by_chunk: dict[int, bytes] = defaultdict(bytes)
    for fragment, own_digests in fragments:
        for chunk, place in layout.cut(fragment).items():
            own_by_chunk[chunk] += own_digests_at(own_digests, place)
    return {chunk: Digest(blake3(own).digest()) for chunk, own in own_by_chunk.items()}


def part_count(member_bytes: int, group_bytes: int) -> int:
    """Into how many parts a split group divides a member."""
    part_bytes = max(group_bytes // SPLIT_CHUNKS_WANTED, PART_MIN_BYTES)
    return max((member_bytes + part_bytes // 2) // part_bytes, 1)


class Fragment(Struct, frozen=True):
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


class GroupLayout(ChunkLayout, frozen=True):
    """Where the members (``offsets``) and the chunks (``starts``) of a group begin.

    A group is the concatenation of its members. A chunk is one member, several tiny ones, or a
    *part* of one. A node can pass on only whole chunks, so a group of few members spreads much
    faster in parts.

    Both lists have one more entry for the end. ``chunk_size_bytes`` is the mean.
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


@dataclass(frozen=True)
class BaseGroup(FileVersion):
    """A group as a file version. Its ``path`` is for display.

    ``split``: its large members travel in parts. Only a group that no node holds is split.
    """

    members: tuple[FileVersion, ...] = field(default=(), kw_only=True, repr=False)
    layout: GroupLayout = field(default=GroupLayout(0, 0), kw_only=True, repr=False)
    split: bool = field(default=False, kw_only=True)
    # Other nodes have its members. It is never read from the file server, because a holder that
    # cannot serve the whole group may still have most of them.
    is_of_holders: bool = field(default=False, kw_only=True, compare=False)

    @cached_property
    def member_ids(self) -> list[VersionId]:
        return [member.version_id for member in self.members]

    @cached_property
    def version_id(self) -> VersionId:
        return group_id(self.member_ids, split=self.split)


@dataclass(frozen=True)
class Group(BaseGroup):
    """A group of files. ``request``: the batch that wants it on this node."""

    request: int = field(default=0, kw_only=True, compare=False)

    @classmethod
    def of(
        cls,
        members: Sequence[FileVersion],
        request: int = 0,
        *,
        split: bool = False,
        is_of_holders: bool = False,
    ) -> Group:
        layout = layout_of_files([member.size_bytes for member in members], split=split)
        identity = (_path_of(members), layout.size_bytes, 0, members[0].origin)
        return cls(
            *identity,
            members=tuple(members),
            layout=layout,
            split=split,
            is_of_holders=is_of_holders,
            request=request,
        )


@dataclass(frozen=True)
class PackGroup(BaseGroup):
    """A group of packs; see ``directories/logic/pack_groups.py``."""

    @classmethod
    def of(cls, members: Sequence[FileVersion], layout: GroupLayout, *, split: bool) -> PackGroup:
        identity = (_path_of(members), layout.size_bytes, 0, members[0].origin)
        return cls(
            *identity, members=tuple(members), layout=layout, split=split, is_of_holders=not split
        )


def _path_of(members: Sequence[FileVersion]) -> bytes:
    return b"%s and %d more" % (members[0].path, len(members) - 1)


def layout_of(version: FileVersion, chunk_size_bytes: int) -> ChunkLayout:
    """The layout of a file with this chunk size, or that of a group."""
    if isinstance(version, BaseGroup):
        return version.layout
    return ChunkLayout(version.size_bytes, chunk_size_bytes)


def nominal_size_bytes(layout: ChunkLayout) -> int:
    """The size from which the tracker derives the right number of chunks.

    It exceeds the real one only for a group of tiny packs, whose mean size is rounded up.
    """
    return max(layout.size_bytes, (layout.chunk_count - 1) * layout.chunk_size_bytes + 1)
