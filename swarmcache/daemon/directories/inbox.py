"""The *inbox* of a session: memory that the daemon shares with its client, for the packs it reads.

It has one place for each read in flight. The client can write there at any time, so the daemon
never maps it, and copies a pack out before it hashes it.
"""

from __future__ import annotations

import os
import weakref

from swarmcache.core.directories.pack_groups import READ_MAX_BYTES
from swarmcache.core.directories.snapshot import PACKS_IN_FLIGHT
from swarmcache.errors import SourceFailed
from swarmcache.runtime.buffers import new_shared_memory, own_buffer

INBOX_BYTES = PACKS_IN_FLIGHT * READ_MAX_BYTES


class Inbox:
    """Hands out the places. The constructor raises OSError.

    The descriptor is closed with the last reference, since a thread may outlive its session.
    """

    def __init__(self) -> None:
        self.fd = new_shared_memory(INBOX_BYTES)
        weakref.finalize(self, os.close, self.fd).atexit = False
        self.free_offsets = list(reversed(range(0, INBOX_BYTES, READ_MAX_BYTES)))

    def take(self) -> Place | None:
        """A free place, if there is one: the latest to be used, since its pages exist."""
        return Place(self, self.free_offsets.pop()) if self.free_offsets else None


class Place:
    """The place of one read. It is free again when its last reference has gone."""

    def __init__(self, inbox: Inbox, offset: int) -> None:
        self._inbox = inbox
        self.offset = offset

    def __del__(self) -> None:
        self._inbox.free_offsets.append(self.offset)

    def copy_out(self, size_bytes: int) -> memoryview:
        """The daemon's own copy of the pack. For a thread. Raises SourceFailed, OSError."""
        pack = own_buffer(size_bytes)
        if os.preadv(self._inbox.fd, [pack], self.offset) < size_bytes:
            raise SourceFailed("the pack could not be copied out of the shared memory")
        return pack
