"""Reserves the room for a copy before anything is copied, and charges it as it is used."""

from __future__ import annotations

import threading

from swarmcache.chunks import FileVersion
from swarmcache.directories.records.record import Record, copies_for
from swarmcache.directories.store.disk import Disk
from swarmcache.engine.store.space import OVERHEAD_BYTES, Demand, Earmark
from swarmcache.engine.wire.directories import Need
from swarmcache.errors import NoSpace
from swarmcache.values.ids import NO_VERSION, VersionId


class NoRoom(NoSpace):
    """The copy of a directory does not fit.

    ``need``: the space that it needs. ``replicas``: its large files that are cached already.
    """

    def __init__(self, refusal: NoSpace, need: Need, replicas: set[VersionId]) -> None:
        super().__init__(refusal.problem, remedy=refusal.remedy, reason_code=refusal.reason_code)
        self.need = need
        self.replicas = replicas


def demand_for(record: Record, size_bytes: int, inodes: int) -> Demand:
    """The request for space that covers these bytes and inodes of a cached directory.

    The space account counts files as single copies, so the inodes are converted to those.
    """
    copies = copies_for(inodes)
    total_bytes = size_bytes + copies * OVERHEAD_BYTES
    return Demand(FileVersion(record.root, 0, 0), total_bytes, inodes, copies, record.user.name)


class Allowance:
    """The space reserved for one build, which shrinks as the build writes. Thread-safe."""

    def __init__(
        self,
        directory: Disk,
        record: Record,
        size_bytes: int,
        inodes: int,
        *,
        may_evict: bool,
    ) -> None:
        """Reserve the bytes and inodes on the disk of ``directory``.

        Raises NoSpace, having evicted nothing if eviction cannot make enough room.
        """
        demand = demand_for(record, size_bytes, inodes)
        self._partials = directory.partials
        self._reservation = directory.downloads.reserve(
            demand, {NO_VERSION: size_bytes}, may_evict=may_evict
        )
        self._lock = threading.Lock()
        self.size_bytes, self.inodes = size_bytes, inodes

    def spend(self, size_bytes: int, inodes: int = 0) -> None:
        """Reduce the reservation by an amount that is now charged elsewhere or not needed."""
        with self._lock:
            self.size_bytes = max(0, self.size_bytes - size_bytes)
            self.inodes = self._reservation.inodes = max(0, self.inodes - inodes)
            batches = self._partials.account.batches
            if self._reservation in batches:
                batches[self._reservation] = (self.size_bytes, copies_for(self.inodes))

    def earmark(self, size_bytes: int) -> Earmark:
        """The part of the reservation that is for one download of this size."""
        return Earmark(self._partials.account, size_bytes, self.spend)

    def close(self) -> None:
        """Release what is left of the reservation."""
        with self._lock:
            self._partials.give_back(self._reservation)
