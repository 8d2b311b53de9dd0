"""Reserves the room for a copy before anything is copied, and charges it as it is used."""

from __future__ import annotations

import threading

from swarmcache.chunks import FileVersion
from swarmcache.storage.directories.disk import Disk
from swarmcache.storage.directories.records.record import Record, copies_for
from swarmcache.storage.space import OVERHEAD_BYTES, Demand


def demand_for(record: Record, size_bytes: int, inodes: int) -> Demand:
    """The room that these bytes and inodes of a copy need."""
    copies = copies_for(inodes)
    total_bytes = size_bytes + copies * OVERHEAD_BYTES
    return Demand(FileVersion(record.root, 0, 0), total_bytes, inodes, copies, record.user.name)


class Allowance:
    """A reservation that shrinks. Thread-safe."""

    def __init__(
        self,
        directory: Disk,
        record: Record,
        size_bytes: int,
        inodes: int,
        *,
        may_evict: bool,
    ) -> None:
        """Raises NoSpace, having evicted nothing if eviction cannot make enough room."""
        demand = demand_for(record, size_bytes, inodes)
        self._partials = directory.partials
        self._reservation = directory.downloads.reserve(
            demand, {b"": size_bytes}, may_evict=may_evict
        )
        self._lock = threading.Lock()
        self.size_bytes, self.inodes = size_bytes, inodes

    def spend(self, size_bytes: int, inodes: int = 0) -> None:
        """Give up a part, which is now counted elsewhere or not needed."""
        with self._lock:
            self.size_bytes = max(0, self.size_bytes - size_bytes)
            self.inodes = self._reservation.inodes = max(0, self.inodes - inodes)
            batches = self._partials.account.batches
            if self._reservation in batches:
                batches[self._reservation] = (self.size_bytes, copies_for(self.inodes))

    def close(self) -> None:
        with self._lock:
            self._partials.give_back(self._reservation)
