"""The *inbox* of a session: memory that the daemon shares with its client, for the packs it reads.

It has one place for each read in flight. The client can write there at any time, so the daemon
never maps it, and copies a pack out before it hashes it.
"""

from __future__ import annotations

import os
import weakref

from swarmcache.engine.logic.groups import READ_MAX_BYTES
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT
from swarmcache.errors import SourceFailed
from swarmcache.system.files.disk_calls import punch_hole
from swarmcache.system.service.buffers import new_shared_memory, own_buffer
from swarmcache.system.service.worker_count import worker_count

INBOX_BYTES = PACKS_IN_FLIGHT * READ_MAX_BYTES
# So many free places keep their pages, and one more for each file worker. The others give theirs
# up, so that a request which waits for the disk has little memory here.
WARM_MAX = 1


class Inbox:
    """Hands out the places. The constructor raises OSError.

    The descriptor is closed with the last reference, since a thread may outlive its session.
    ``warm``, ``cold``: the offsets of the free places with pages, and of those without.
    """

    def __init__(self) -> None:
        self.fd = new_shared_memory(INBOX_BYTES)
        weakref.finalize(self, os.close, self.fd).atexit = False
        self.warm: list[int] = []
        self.cold = list(range(0, INBOX_BYTES, READ_MAX_BYTES))
        self.warm_max = WARM_MAX + worker_count()

    def take(self) -> Place | None:
        """A free place, if there is one. Call it from one thread only."""
        free = self.warm or self.cold
        return Place(self, free.pop()) if free else None


class Place:
    """The place of one read. It is free again when its last reference has gone."""

    def __init__(self, inbox: Inbox, offset: int) -> None:
        self._inbox = inbox
        self._free = inbox.warm
        self.offset = offset

    def __del__(self) -> None:
        self._free.append(self.offset)

    def copy_out(self, size_bytes: int) -> memoryview:
        """The daemon's own copy of what was read. For a thread. Raises SourceFailed, OSError."""
        inbox, data = self._inbox, own_buffer(size_bytes)
        if os.preadv(inbox.fd, [data], self.offset) < size_bytes:
            raise SourceFailed("a pack could not be copied out of the shared memory")

        if len(inbox.warm) >= inbox.warm_max:
            punch_hole(inbox.fd, self.offset, READ_MAX_BYTES)
            self._free = inbox.cold
        return data
