"""Limits the memory of a group's download. The *members* of a group are its files or packs.

A member is *open* from the request for its first chunk until it is on the disk. A file is stored
with its last chunk, and a pack when it has been unpacked. At its limit a download requests only the
rest of its open members, so that they can be stored and their memory freed.

A download may always open one member, so it never waits for another, whose file server may hang.
"""

from __future__ import annotations

from swarmcache.chunks import FileVersion, range_mask
from swarmcache.engine.logic.groups import Group, GroupLayout, PackGroup

NODE_MAX_BYTES = 128 << 20  # shared equally by the downloads of a node
# Of complete packs: enough to keep the disk busy, and each of the node's file workers.
UNPACKING_MAX_BYTES = 32 << 20
UNPACKING_PER_WORKER_BYTES = 12 << 20
# Leases open members whatever the limit. If peers cannot complete them, the group ends at this much
# above its limit.
EXCESS_MAX_BYTES = 96 << 20


class OpenMembers:
    """The open members of one download. Sets of chunks are bit masks.

    A ``member`` below is the mask of one member's chunks.
    """

    def __init__(self, layout: GroupLayout, *, unpacks: bool) -> None:
        self.unpacks = unpacks  # the members are packs
        self.limit_bytes = NODE_MAX_BYTES  # its share of the memory, which the node sets
        self.workers = 0  # the number of file workers, which the node sets too
        self._layout = layout
        self._complete = 0  # the members that have arrived whole
        self._stored = 0  # the members that are on the disk
        self._open = 0
        self._open_bytes = 0
        self._unpacking_bytes = 0
        self._begun = 0  # the chunks that are on their way, or have arrived

    @property
    def is_full(self) -> bool:
        unpacking_max_bytes = max(UNPACKING_MAX_BYTES, self.workers * UNPACKING_PER_WORKER_BYTES)
        return self._open_bytes >= self.limit_bytes or self._unpacking_bytes >= unpacking_max_bytes

    @property
    def overflows(self) -> bool:
        return self._open_bytes >= self.limit_bytes + EXCESS_MAX_BYTES

    @property
    def waits_for_disk(self) -> bool:
        """A member has arrived and is not stored yet."""
        return self._unpacking_bytes > 0

    def allowed(self, chunks: int) -> int:
        """The part of ``chunks`` that may be requested: at the limit, only open members."""
        return chunks & self._open if self.is_full else chunks

    def siblings(self, chunk: int) -> int:
        """All chunks of the member to which a chunk belongs."""
        return self._layout.mask_of(self._layout.member_at(self._layout.starts[chunk]))

    def block_of(self, chunk: int, count: int) -> int:
        """The chunks of those ``count`` consecutive members to one of which a chunk belongs."""
        layout = self._layout
        first = layout.members(chunk).start // count * count
        last = min(first + count, len(layout.offsets) - 1) - 1
        start, stop = layout.chunks_of(first).start, layout.chunks_of(last).stop
        return range_mask(start, stop - start)

    def begin(self, chunks: int) -> None:
        """Open the members of these chunks, which are on their way into memory."""
        self._begun |= chunks
        chunks &= ~self._open & ~self._stored
        while chunks:
            member = self.siblings(chunks.bit_length() - 1)
            self._open |= member
            self._open_bytes += self._bytes_of(member)
            chunks &= ~member

    def cancel(self, chunks: int) -> None:
        """Note that these chunks are missing again, and close the members that have no others."""
        self._begun &= ~chunks
        while chunks:
            member = self.siblings(chunks.bit_length() - 1)
            if not member & self._begun:
                self._close(member)
            chunks &= ~member

    def arrived(self, chunks: int, held: int) -> None:
        """These chunks have joined those that are ``held``."""
        self.begin(chunks)
        while chunks:
            member = self.siblings(chunks.bit_length() - 1)
            if not member & ~held:
                self._note_complete(member)
            chunks &= ~member

    def _note_complete(self, member: int) -> None:
        self._complete |= member
        if not member & self._stored:  # its event may have overtaken that of a chunk
            self._unpacking_bytes += self._bytes_of(member)
        if not self.unpacks:
            self._store(member)

    def unpacked(self, member_index: int) -> None:
        self._store(self._layout.mask_of(member_index))

    def check(self) -> None:
        """Assert that the open members are counted correctly."""
        assert self._open_bytes == self._layout.mask_bytes(self._open), "memory is miscounted"
        unpacking = self._complete & ~self._stored
        assert self._unpacking_bytes == self._layout.mask_bytes(unpacking), "packs are miscounted"
        assert not self._open & self._stored, "a stored member is open"
        assert not self._begun & ~self._open & ~self._stored, "a chunk in memory is not counted"

    def _store(self, member: int) -> None:
        if member & self._complete & ~self._stored:
            self._unpacking_bytes -= self._bytes_of(member)
        self._stored |= member
        self._close(member)

    def _close(self, member: int) -> None:
        if member & self._open:
            self._open ^= member
            self._open_bytes -= self._bytes_of(member)

    def _bytes_of(self, member: int) -> int:
        count = member.bit_count()
        return self._layout.span_bytes(member.bit_length() - count, count)


def open_members_of(version: FileVersion) -> OpenMembers | None:
    """The accounting for a new download; None if its chunks go straight to the disk."""
    if isinstance(version, PackGroup):
        return OpenMembers(version.layout, unpacks=True)
    if isinstance(version, Group) and version.split:
        return OpenMembers(version.layout, unpacks=False)
    return None
