"""File versions, chunks and their digests.

A *file version* identifies a file's content by its real path, size, mtime and origin (owner, file
system, inode and ctime). It is split into *chunks* of equal size, of which the last may be shorter.
A *manifest* lists the BLAKE3 digest of every chunk and a root digest over them. A set of
chunks is a *bit mask*: 0b101 has chunks 0 and 2.

Pure values: nothing here opens a file or a socket.

Invariant: two parties that agree on ``version_id`` and ``chunk_size_bytes`` agree on where every
chunk begins and ends.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple, Protocol

from blake3 import blake3
from msgspec import Struct

from swarmcache.values.ids import Digest, VersionId

DIGEST_BYTES = 32
CHUNK_SIZE_MIN_BYTES = 256 * 1024
CHUNK_SIZE_MAX_BYTES = 16 * 1024 * 1024
CHUNK_SIZE_STEP_BYTES = 128 * 1024
# A pipeline of M chunks over N nodes needs M + log2(N) steps instead of M (Mundinger, Weber, Weiss,
# J. Scheduling 2008). That is 2.1 % more with 10,000 nodes; a torrent of that size loses about 70
# steps in practice.
CHUNKS_WANTED = 640
# Timestamp resolution. Most file systems use the writing kernel's tick, 100 Hz or more; some have
# whole seconds (Lustre, ext3, SFTP), and FAT has two seconds.
TIME_STEP_NS_MAX = 2 * 10**9
TICK_NS_MAX = 10**7
# Prefix of the ``home`` of files on a mount made by a user other than root; see ``origin_of``.
MOUNTED_BY = "mounted-by-"
# The same for a file system that may be remote, but is not known to be equal on other nodes.
NODE_LOCAL = "node-"
# The assumed maximum skew between the synchronised clocks of nodes and file servers.
CLOCKS_APART_NS_MAX = 10**9
_NO_UID = 2**32 - 1  # Linux gives it to no user


class Origin(NamedTuple):
    """The fields of ``FileVersion.origin``, which ``origin_with_identity`` joins with spaces.

    ``origin_of`` has only the first two fields, and omits the owner if that is root.
    """

    home: str = ""  # the only machine or user that sees the file; empty on a shared file system
    owner: str = "0"  # a uid, or a word for a snapshot or pack
    file_id: str = ""  # the file system and the inode
    ctime: str = "-"  # in nanoseconds; "-" if it is not part of the version

    @property
    def inode(self) -> str:
        """The end of ``file_id``, after the name of the file system."""
        return self.file_id.rpartition(":")[2]


@dataclass(frozen=True)
class FileVersion:
    """One state of one source file."""

    path: bytes  # the real path
    size_bytes: int
    mtime_ns: int
    origin: str = ""  # tells apart files that agree in all else; see ``origin_with_identity``

    # The other fields say how to store a copy, and are not part of the identity. The first four
    # have their defaults if the source was not examined.
    executable: bool | None = field(default=None, compare=False, kw_only=True)
    mode: int = field(default=0, compare=False, kw_only=True)
    group: int = field(default=-1, compare=False, kw_only=True)
    # The one user who gets this version from root's daemon, and owns its replica; -1 if none.
    sole_reader: int = field(default=-1, compare=False, kw_only=True)
    # The allocated bytes of a sparse file; see ``sparse_data_bytes``.
    data_bytes: int | None = field(default=None, compare=False, kw_only=True)

    @property
    def stored_bytes(self) -> int:
        """The expected disk space of a copy: its size, or a sparse file's data."""
        return self.size_bytes if self.data_bytes is None else min(self.data_bytes, self.size_bytes)

    @property
    def shared(self) -> bool:
        """Whether other machines may see the same file."""
        return not self.home

    @property
    def home(self) -> str:
        """The only machine or user that sees this file; empty on a shared file system."""
        return self.origin_fields.home

    @property
    def owner_uid(self) -> int:
        """The uid of the source's owner. If the field is malformed, a uid that no user has."""
        uid = _number(self.origin_fields.owner)
        return _NO_UID if uid is None else uid

    @property
    def ctime_ns(self) -> int | None:
        """The change time of the source; None if it is not part of this version."""
        return _number(self.origin_fields.ctime)

    @property
    def changed_ns(self) -> int:
        """When the source got this state, as far as its times tell."""
        return self.ctime_ns or self.mtime_ns

    def succeeds(self, other: FileVersion) -> bool:
        """Whether this is a later state of the same source.

        The source's times decide, not the order in which a node has seen the two. So of two
        versions at most one succeeds the other, even if a client sees an old state again.
        """
        if (self.path, self.home) != (other.path, other.home):
            return False
        if self.ctime_ns is None or other.ctime_ns is None:
            return self.mtime_ns > other.mtime_ns
        return self.ctime_ns > other.ctime_ns

    @property
    def untouched(self) -> bool:
        """Whether the last change to the source was the write that set its mtime."""
        return self.ctime_ns == self.mtime_ns

    @property
    def without_identity(self) -> FileVersion:
        """This version as the first release names it: without file system, inode and ctime."""
        return replace(self, origin=origin_of(self.home, self.owner_uid))

    @cached_property
    def origin_fields(self) -> Origin:
        """``origin``, parsed. Further fields, such as a reader's uid, are ignored."""
        return Origin(*self.origin.split(" ")[: len(Origin._fields)])

    @cached_property
    def version_id(self) -> VersionId:
        """BLAKE3 over path, size, mtime and origin; 32 bytes. NUL cannot occur in a path."""
        name = b"\0".join(
            (self.path, b"%d" % self.size_bytes, b"%d" % self.mtime_ns, os.fsencode(self.origin))
        )
        return VersionId(blake3(name).digest())

    def settled_in_s(self, now_ns: int) -> float:
        """How long to wait before reading, so that a later write must change the timestamps.

        Two writes within one tick of the file server's clock leave the same timestamp. ``now_ns``
        is this node's wall clock. The server's may differ, but a whole tick from now is always
        enough. So a file that was just written waits 10 ms, or 2 s if its times are whole seconds.
        """
        by_our_clock = bool(self.home) and not self.home.startswith((MOUNTED_BY, NODE_LOCAL))
        apart_ns = 0 if by_our_clock else CLOCKS_APART_NS_MAX
        wait_ns = 0
        for time_ns in (self.mtime_ns, self.changed_ns):
            step_ns = time_step_ns(time_ns)
            left_ns = time_ns + step_ns + apart_ns - now_ns
            if 0 < left_ns <= step_ns + 2 * apart_ns:  # otherwise long ago, or in the future
                wait_ns = max(wait_ns, min(left_ns, step_ns))
        return wait_ns / 1e9


def _number(text: str) -> int | None:
    """Parse an integer in canonical form. None for any other text, such as ``+1`` or ``01``."""
    try:
        number = int(text)
    except ValueError:
        return None
    return number if str(number) == text else None


def time_step_ns(time_ns: int) -> int:
    """The coarsest resolution that the clock behind this timestamp may have."""
    return TICK_NS_MAX if time_ns % 10**9 else TIME_STEP_NS_MAX


def origin_with_identity(home: str, owner_uid: int, file_id: str, ctime_ns: int | None) -> str:
    """The fields of ``origin_of``, then one word for file system and inode, then the ctime."""
    return f"{home} {owner_uid} {file_id} {'-' if ctime_ns is None else ctime_ns}"


class _Allocated(Protocol):
    """The part of a file's status that tells whether it is sparse."""

    @property
    def st_size(self) -> int: ...
    @property
    def st_blocks(self) -> int: ...


def sparse_data_bytes(status: _Allocated) -> int | None:
    """The allocated bytes of a file that looks sparse; None for any other file.

    Only an estimate of its data: compressed and archived (HSM) files also have fewer blocks than
    their size, and some FUSE file systems report none.
    """
    allocated_bytes = 512 * status.st_blocks
    return allocated_bytes if status.st_size - allocated_bytes > CHUNK_SIZE_MIN_BYTES else None


def origin_of(home: str, owner_uid: int) -> str:
    """The origin of a file: where it is visible, and its owner.

    A user who can write to a directory can replace another user's file with one of the same size
    and mtime, either to obtain the cached bytes of the original or to have their own served in its
    place. The owner tells the two apart, because users cannot give files away.

    ``home`` is empty on a shared file system; otherwise it names the only machine or user that sees
    this file. Root's files on a shared file system have an empty origin.
    """
    return f"{home} {owner_uid}" if owner_uid else home


class ChunkLayout(Struct, frozen=True):
    """Where the chunks of a file of ``size_bytes`` begin and end. An empty file has no chunks."""

    size_bytes: int
    chunk_size_bytes: int

    @property
    def chunk_count(self) -> int:
        return -(-self.size_bytes // self.chunk_size_bytes)

    def offset_bytes(self, chunk: int) -> int:
        return chunk * self.chunk_size_bytes

    def length_bytes(self, chunk: int) -> int:
        """Length of one chunk. Raises IndexError for a chunk that the file does not have."""
        rest_bytes = self.size_bytes - chunk * self.chunk_size_bytes
        if chunk < 0 or rest_bytes <= 0:
            raise IndexError(f"chunk {chunk} of a file that has {self.chunk_count}")
        return self.chunk_size_bytes if rest_bytes > self.chunk_size_bytes else rest_bytes

    def span_bytes(self, first: int, count: int) -> int:
        """Total size of ``count`` chunks from ``first`` on. Raises IndexError."""
        last = first + count - 1
        return self.offset_bytes(last) + self.length_bytes(last) - self.offset_bytes(first)

    def mask_bytes(self, mask: int) -> int:
        """Total size of the chunks in a bit mask."""
        total = mask.bit_count() * self.chunk_size_bytes
        # The last chunk may be shorter.
        if self.chunk_count and mask >> (self.chunk_count - 1) & 1:
            total -= self.chunk_count * self.chunk_size_bytes - self.size_bytes
        return total


class Manifest(Struct, frozen=True):
    """The digests of all chunks of one file version, in order."""

    layout: ChunkLayout
    digests: tuple[Digest, ...]

    @property
    def root(self) -> Digest:
        """BLAKE3 over size, chunk size and the chunk digests in order; 32 bytes."""
        hasher = blake3(b"%d %d" % (self.layout.size_bytes, self.layout.chunk_size_bytes))
        hasher.update(b"".join(self.digests))
        return Digest(hasher.digest())


class TinyFile(Struct, frozen=True):
    """A whole file in memory."""

    version_id: VersionId
    digest: bytes  # that of its chunk, or those of several, concatenated
    data: bytes | memoryview


def choose_chunk_size(size_bytes: int) -> int:
    """Chunk size for a file: size / 640, rounded down to whole steps, within the limits.

    A file of 100 MiB gets 256 KiB, one of 500 MiB gets 768 KiB, and one of 10 GiB gets 16 MiB.
    """
    steps = size_bytes // (CHUNKS_WANTED * CHUNK_SIZE_STEP_BYTES)
    return min(max(steps * CHUNK_SIZE_STEP_BYTES, CHUNK_SIZE_MIN_BYTES), CHUNK_SIZE_MAX_BYTES)


def chunk_digests(chunk_size_bytes: int, data: memoryview) -> bytes:
    """The concatenated digests of the consecutive chunks in ``data``."""
    starts = range(0, len(data), chunk_size_bytes)
    return b"".join([blake3(data[at : at + chunk_size_bytes]).digest() for at in starts])


def split_digests(digests: bytes) -> tuple[Digest, ...]:
    starts = range(0, len(digests), DIGEST_BYTES)
    return tuple([Digest(digests[at : at + DIGEST_BYTES]) for at in starts])


def full_mask(chunk_count: int) -> int:
    """The bit mask that has every chunk."""
    return (1 << chunk_count) - 1


def range_mask(first: int, count: int) -> int:
    """The bit mask of ``count`` chunks from ``first`` on."""
    return ((1 << count) - 1) << first


def mask_of(chunks: Iterable[int]) -> int:
    mask = 0
    for chunk in chunks:
        mask |= 1 << chunk
    return mask


def chunks_in(mask: int) -> list[int]:
    """The chunks of a bit mask, lowest first."""
    chunks: list[int] = []
    while mask:
        lowest = mask & -mask
        rest = mask & (mask + lowest)  # the carry clears the lowest run of consecutive chunks
        chunks.extend(range(lowest.bit_length() - 1, (mask ^ rest).bit_length()))
        mask = rest
    return chunks


def nth_chunk(mask: int, number: int) -> int:
    """The ``number``-th chunk of a bit mask, counting from 0."""
    assert 0 <= number < mask.bit_count(), "a bit mask has no such chunk"
    chunk = 0
    while number > 8:  # below that, clearing bits one by one is as fast as halving
        half = mask.bit_length() // 2
        low = mask & ((1 << half) - 1)
        before = low.bit_count()
        if number < before:
            mask = low
        else:
            mask >>= half
            chunk += half
            number -= before
    for _ in range(number):
        mask &= mask - 1
    return chunk + (mask & -mask).bit_length() - 1


def mask_to_bytes(mask: int) -> bytes:
    """A bit mask as the shortest little-endian byte string."""
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def mask_from_bytes(data: bytes) -> int:
    """The inverse of ``mask_to_bytes``."""
    return int.from_bytes(data, "little")
