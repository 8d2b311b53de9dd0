"""Groups: the files of one request, swarmed as a single file version.

A swarm, a lease, a partial file and a transaction cost several milliseconds, whatever the size of
the file. The files of a group share them. A chunk of a group consists of whole files, which become
ordinary replicas as soon as it arrives. So a group needs no partial file, and any node that holds
its files can serve it.

Pure values. Released daemons must keep agreeing on ids, chunks and digests, so a change to any of
them needs another ``_ID_PREFIX``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate

from blake3 import blake3

from swarmcache.chunks import (
    CHUNK_SIZE_MAX_BYTES,
    CHUNK_SIZE_MIN_BYTES,
    ChunkLayout,
    FileVersion,
    chunks_in,
)

_ID_PREFIX = b"group 1\0"
# The chunk size of each file's own manifest, which is the default for all sizes that are grouped.
MEMBER_CHUNK_BYTES = CHUNK_SIZE_MIN_BYTES
MEMBERS_MIN = 2
MEMBER_MAX_BYTES = CHUNK_SIZE_MAX_BYTES
# A node can pass a file on only when all of it has arrived. So a file that is larger than this is
# grouped only if it is at most one in ``PARTS_MIN`` parts of its request.
ALWAYS_MAX_BYTES = 1 << 20
PARTS_MIN = 16
# How long a request waits for a file that another node's group is to bring. The group may be large
# or that node slow, so the file is then read a second time.
CLAIM_WAIT_S = 30.0


def group_id(member_ids: Iterable[bytes]) -> bytes:
    return blake3(_ID_PREFIX + b"".join(member_ids)).digest()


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


@dataclass(frozen=True, slots=True)
class GroupLayout(ChunkLayout):
    """The concatenation of some files. A chunk is one file, or several small ones.

    ``chunk_size_bytes`` is the mean, from which the tracker derives the same number of chunks.
    ``offsets``: where each file begins. ``firsts``: the first file of each chunk. Both have one
    more entry for the end.
    """

    offsets: tuple[int, ...] = ()
    firsts: tuple[int, ...] = ()

    @classmethod
    def of(cls, sizes_bytes: Sequence[int]) -> GroupLayout:
        offsets = (0, *accumulate(sizes_bytes))
        firsts = [0]
        for index in range(1, len(sizes_bytes)):
            filled_bytes = offsets[index] - offsets[firsts[-1]]
            if max(filled_bytes, sizes_bytes[index]) >= MEMBER_CHUNK_BYTES:
                firsts.append(index)
        mean_bytes = -(-offsets[-1] // len(firsts))
        layout = cls(offsets[-1], mean_bytes, offsets, (*firsts, len(sizes_bytes)))
        assert layout.chunk_count == len(firsts), "the tracker would count other chunks"
        return layout

    def offset_bytes(self, chunk: int) -> int:
        return self.offsets[self.firsts[chunk]]

    def length_bytes(self, chunk: int) -> int:
        if chunk < 0:
            raise IndexError(f"chunk {chunk} of a group")
        return self.offset_bytes(chunk + 1) - self.offset_bytes(chunk)

    def mask_bytes(self, mask: int) -> int:
        return sum(map(self.length_bytes, chunks_in(mask)))

    def members(self, first: int, count: int = 1) -> range:
        """The indexes of the files in ``count`` chunks from ``first`` on."""
        return range(self.firsts[first], self.firsts[first + count])

    def member_at(self, offset_bytes: int) -> int:
        return bisect_right(self.offsets, offset_bytes) - 1

    def digest(self, chunk: int, of_members: dict[int, bytes]) -> bytes:
        """The digest of a chunk, from the concatenated chunk digests of each of its files.

        One pass of hashing thus verifies the chunk and yields the files' manifests.
        """
        return blake3(b"".join([of_members[index] for index in self.members(chunk)])).digest()


@dataclass(frozen=True)
class Group(FileVersion):
    """A group as a file version. Its ``path`` is for display.

    ``request``: the batch that wants it on this node.
    """

    members: tuple[FileVersion, ...] = field(default=(), kw_only=True, repr=False)
    request: int = field(default=0, kw_only=True, compare=False)

    @classmethod
    def of(cls, members: Sequence[FileVersion], request: int = 0) -> Group:
        path = b"%s and %d more" % (members[0].path, len(members) - 1)
        size_bytes = sum(each.size_bytes for each in members)
        return cls(path, size_bytes, 0, members[0].origin, members=tuple(members), request=request)

    @cached_property
    def member_ids(self) -> list[bytes]:
        return [each.version_id for each in self.members]

    @cached_property
    def version_id(self) -> bytes:
        return group_id(self.member_ids)

    @cached_property
    def layout(self) -> GroupLayout:
        return GroupLayout.of([each.size_bytes for each in self.members])


def layout_of(version: FileVersion, chunk_size_bytes: int) -> ChunkLayout:
    """The layout of a file with this chunk size, or that of a group."""
    if isinstance(version, Group):
        return version.layout
    return ChunkLayout(version.size_bytes, chunk_size_bytes)
