"""The room of a copy under construction: reserved first, charged as used, and freed on an abort.

Example: a request is killed after half of a directory's large files, and a second request needs the
room. ``min_age`` would protect those files, since the build's own requests count as uses. But no
job has their paths. So they are in ``LargeFileHolds.build_only``, and may go with the copy at any
age.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.directories import Need
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.building.disk import Disk
from swarmcache.store.directories.registry import Registry, held_replicas
from swarmcache.store.records.record import CachedDirectory, Record, copies_for
from swarmcache.store.room.space import OVERHEAD_BYTES, Demand, Earmark
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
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
    version = FileVersion(record.root, 0, 0)
    return Demand(version, total_bytes, inodes, copies, record.user.name, archive=record.source)


class ReservedRoom:
    """The space reserved for one build, which shrinks as the build writes. Thread-safe."""

    def __init__(
        self,
        directory: Disk,
        record: Record,
        size_bytes: int,
        inodes: int,
        *,
        may_evict: bool,
        taken_bytes: int = 0,
    ) -> None:
        """Reserve the bytes and inodes on the disk of ``directory``, besides ``taken_bytes``.

        Raises NoSpace, having evicted nothing if eviction cannot make enough room.
        """
        demand = replace(demand_for(record, size_bytes, inodes), taken_bytes=taken_bytes)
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


def note_build_only(
    disk: Registry,
    disks: Sequence[Registry],
    present: Collection[VersionId],
    resumed: Collection[VersionId],
) -> None:
    """Note those held files that ``min_age`` does not protect now, before the build uses them."""
    build_only, streamed = disk.holds.build_only, disk.replicas.hooks.streamed
    build_only.update([key for key in (*present, *resumed) if key in streamed])

    unknown = set(present) - build_only
    build_only.update(unknown)  # first, so that a job that gets one meanwhile takes it off the list
    try:
        young = {key for each in disks for key in _young_among(each, unknown)}
    except LocalError:
        young = unknown
    disk.holds.note_given(young)


def release_after_abort(disk: Registry, disks: Sequence[Registry], cached: CachedDirectory) -> None:
    """Let a copy hold only the files that its eviction would free.

    A file that arrives later is a single copy, because ``large_bytes`` would not count it. Like a
    streamed file, it is exempt from ``min_age`` until a job asks for it.
    """
    record, build_only = cached.record, disk.holds.build_only
    arrived = {key for each in disks for key in _stored_among(each, list(cached.kept))}
    late = (cached.kept - arrived) & build_only
    disk.replicas.hooks.streamed.update(dict.fromkeys(late, time.monotonic()))

    if not record.used_s:  # no job has the copy, so a given file stays for its own sake
        arrived &= build_only
        with disk.lock:
            record.extra_replicas = [key for key in record.extra_replicas if key in build_only]
    disk.holds.keep_only(cached, arrived.union(held_replicas(record)))


def may_be_given(disk: Registry, version_id: VersionId, user: User) -> bool:
    """Whether a job may rely on a user's path of a replica. Raises LocalError."""
    with disk.gate.visit():
        if user not in disk.replicas.index.links(version_id):
            return False
    return disk.replicas.uses.held(version_id) or bool(_young_among(disk, [version_id]))


def _young_among(disk: Registry, version_ids: Collection[VersionId]) -> set[VersionId]:
    """The replicas of a disk that were served or read within ``min_age``. Raises LocalError."""
    store = disk.replicas
    newest_s = store.newest_evictable_s()

    with disk.gate.visit():
        young = {key for key in version_ids if store.last_used_s(key) > newest_s}
        for some in batches(version_ids, FILES_MAX):
            young |= store.index.wanted(some, newest_s, pins=False)
    return young


def _stored_among(disk: Registry, version_ids: Sequence[VersionId]) -> set[VersionId]:
    """The replicas that a disk has, as far as it can tell."""
    with suppress(LocalError), disk.gate.visit():
        return disk.replicas.index.listed_among(version_ids)
    return set()
