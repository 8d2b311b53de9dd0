"""Reserves the room (bytes and inodes) for one build: how much it needs, and from where.

Example: one request has cached ``/data/train``, and a second wants ``/data``. The files of
``train`` are on the disk only once, so the second reserves no room for them. But then it must not
evict the first copy, and holds it until the build starts. ``RoomSource`` lists what is tried if
that fails.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from enum import Enum

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.layout.object_files import INODES_PER_COPY
from swarmcache.engine.wire.directories import Need
from swarmcache.errors import NoSpace
from swarmcache.store.building.admission import NoRoom, ReservedRoom, demand_for
from swarmcache.store.building.disk import Disk
from swarmcache.store.building.planning import Plan
from swarmcache.store.directories.registry import Registry, held_replicas
from swarmcache.store.directories.single_files import is_in_use
from swarmcache.store.records.charges import CommonEntries
from swarmcache.store.records.record import CachedDirectory, Record
from swarmcache.store.room.space import Demand, Earmark


class RoomSource(Enum):
    """The ways in which a build can get its disk space, in order of preference."""

    FREE = "without eviction"
    EVICTED = "by evicting copies that it shares no file with"
    UNSHARED = "by evicting any other copies, so it needs room for the shared files too"
    REUSED = "also from the former versions of its large files, unless the copy is in use"
    RECLAIMED = "also by evicting other users' copies that have links to its former small files"
    ON_ALL_DISKS = "the large files find their own, on several disks"


class Room:
    """The space of one build on one disk. Methods raise LocalError.

    ``earmarks``: each download's share of the reservation, by real path. ``is_reused``: the build
    counts on the room of the former large files. ``total``: the finished copy's bytes and inodes.
    """

    def __init__(
        self,
        directory: Disk,
        disks: Callable[[], Sequence[Registry]],
        cached: CachedDirectory,
        record: Record,
        plan: Plan,
        common: CommonEntries,
    ) -> None:
        """``record``: the new one. ``common``: the entries that overlapping copies have too."""
        self.earmarks: dict[bytes, Earmark] = {}
        self.is_reused = False
        self.total = (record.stored_bytes, record.inodes)
        self._directory, self._disk, self._disks = directory, directory.registry, disks
        self._cached, self._old, self._record = cached, cached.record, record
        self._plan, self._common = plan, common
        self._reserved: ReservedRoom | None = None
        self._others_held = ExitStack()  # the copies whose files the reservation counts on
        # The size of the old files that views keep by hard links. ``start`` charges it to those.
        self._left_to_views = plan.staying_size
        if plan.staying_size != NOTHING and not directory.views.have_directory(
            record.user, record.root
        ):
            self._left_to_views = NOTHING
        self._view_charges = ExitStack()
        self._own = NOTHING  # the reserved room, without that of the large files

    @property
    def download_bytes(self) -> int:
        """The room that the large files need, beyond that of their former versions."""
        return sum(size_bytes - former for size_bytes, former in self._plan.downloads.values())

    @property
    def own_bytes(self) -> int:
        """The room for all but the large files, if the copies that share files with it stay."""
        return self._needed(self._common.total).size_bytes

    @property
    def demand(self) -> Demand:
        """The room for the whole copy, if the copies that share files with it stay."""
        own = self._needed(self._common.total)
        inodes = own.inodes + INODES_PER_COPY * len(self._plan.downloads)
        return demand_for(self._record, own.size_bytes + self.download_bytes, inodes)

    def refused(self, refusal: NoSpace) -> NoRoom:
        """Turn a ``NoSpace`` into a ``NoRoom``, which says how much space this copy needs."""
        record = self._record
        pinned = self._disk.protection.pins().keys() - {record.directory_id}
        whole = Size(*self.total) - self._common.with_any(pinned)
        whole -= self._disk.charges.of_other_users(record)
        for size_bytes, _ in self._plan.downloads.values():
            whole += Size(size_bytes, INODES_PER_COPY)
        whole += Size(sum(self._plan.resumed.values()), 0)

        replicas = {*held_replicas(record), *self._plan.present}
        pinned_copies = (disk.get(key) for disk in self._disks() for key in pinned)
        unpinned = replicas.difference(*(other.kept for other in pinned_copies if other))
        for disk in self._disks():
            with disk.gate.visit():
                for replica in filter(None, map(disk.replicas.index.find, unpinned)):
                    whole += Size(replica.stored_bytes, INODES_PER_COPY)

        total = demand_for(record, whole.size_bytes, whole.inodes)
        growth = (self.demand.size_bytes, self.demand.inodes) if self._old.pinned_by else None
        return NoRoom(refusal, Need((total.size_bytes, total.inodes), growth), replicas)

    def _needed(self, shared: Size) -> Size:
        """The room to reserve, given the part that is ``shared`` with copies that stay.

        This is what is missing on the disk, or the growth of the accounted usage if that is more.
        """
        plan, record = self._plan, self._record
        whole = Size(*self.total) + record.added + self._left_to_views
        charges = self._disk.charges
        growth = whole - shared - charges.of_other_users(record) - charges.exclusive(self._old)
        missing = Size(plan.missing_bytes.total(), plan.missing_inodes.total())
        return missing + (growth - missing)  # the maximum: subtracting sizes stops at zero

    def _hold_others(self) -> Size:
        """Protect the copies that share entries with this one from eviction, until ``start``.

        Returns the size of the entries that those copies provide.
        """
        disk, held = self._disk, set()
        for key in {sharer.directory_id for sharers in self._common.sizes for sharer in sharers}:
            disk.replicas.uses.hold(key)
            self._others_held.callback(disk.replicas.uses.release, key)
            with disk.lock:
                if (other := disk.get(key)) is not None and not other.busy:
                    held.add(key)
        return self._common.with_any(held)

    def admit(self, source: RoomSource) -> bool:
        """Reserve the room in the way that ``source`` names. Raises NoSpace.

        Returns False if this way offers no more than the preceding one.
        """
        plan = self._plan
        self._others_held.close()
        if source is RoomSource.UNSHARED and not self._common.sizes:
            return False
        if source is RoomSource.REUSED:
            has_former = any(former for _, former in plan.downloads.values())
            self.is_reused = has_former and not is_in_use(self._disk, self._cached)
            if not self.is_reused:
                return False
        self._disk.holds.add(self._cached, [*plan.present, *plan.resumed])
        if source is RoomSource.RECLAIMED and not self._reclaim():
            return False

        downloads = {
            path: 0 if source is RoomSource.ON_ALL_DISKS else size_bytes - former * self.is_reused
            for path, (size_bytes, former) in plan.downloads.items()
        }
        if source is RoomSource.UNSHARED:  # only files that the old copy has are sure to stay
            shared = self._common.total.at_most(self._disk.charges.shared(self._old))
        else:
            shared = self._hold_others()
        self._own = self._needed(shared)
        self._reserved = ReservedRoom(
            self._directory,
            self._record,
            self._own.size_bytes + sum(downloads.values()),
            self._own.inodes + INODES_PER_COPY * len(plan.downloads),
            may_evict=source is not RoomSource.FREE,
        )
        self.earmarks = {path: self._reserved.earmark(size) for path, size in downloads.items()}
        return True

    def _reclaim(self) -> bool:
        """Evict the other users' copies that keep the files which this build replaces.

        Those are its site copies and all that link to them; for a site copy, all that link to it.
        The evictor would not choose them: they free nothing while this copy has those files too.
        Returns False if one has to stay, or if the room would still not suffice.
        """
        charges = self._disk.charges
        freed = charges.of_other_users(self._old) - charges.of_other_users(self._record)
        if freed == NOTHING:
            return False
        attainable_bytes = self._directory.estimates.attainable_bytes(self._record.user.name)
        if self.own_bytes + self.download_bytes > attainable_bytes + freed.size_bytes:
            return False

        own_id = self._old.directory_id
        site_copies = charges.site_copies_of(own_id) or {own_id}
        sharers = {*site_copies, *charges.linking_to(site_copies)} - {own_id}
        existing = [key for key in sorted(sharers) if self._disk.get(key) is not None]
        return self._directory.remover.take_all_or_none(existing)

    def start(self) -> None:
        """Once the copy has its new record: keep only the room for what is not on the disk yet."""
        assert self._reserved is not None, "started before it was admitted"
        if self._left_to_views != NOTHING:
            user, root = self._record.user, self._record.root
            self._view_charges.enter_context(
                self._directory.views.transferring(user, root, self._left_to_views)
            )
        self._reserved.spend(
            self._own.size_bytes - self._plan.missing_bytes.total(),
            self._own.inodes - self._plan.missing_inodes.total(),
        )
        self._others_held.close()

    def spend(self, size_bytes: int, inodes: int) -> None:
        """Turn reserved room into used room."""
        if self._reserved is not None:
            self._reserved.spend(size_bytes, inodes)

    def close(self) -> None:
        """Release the holds on other copies, and the reservation."""
        self._others_held.close()
        self._view_charges.close()
        if self._reserved is not None:
            self._reserved.close()
