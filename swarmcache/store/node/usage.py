"""Adds up the usage of a node's cache from its indexes and records, without walking a tree.

A file that several users have counts for those who keep it, in equal parts. If Ann's running job
and Bob's ended one have got the same 10 GB, they are claimed by Ann, and Bob has none. So the
figures add up to what ``du`` shows. Only those of ``loose_files.py`` come from an earlier walk.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Hashable
from contextlib import suppress

from swarmcache.engine.logic.pin_owners import OWNER_MIN
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.directories.protection import ProcessScans
from swarmcache.store.eviction.victims import IdlePartials
from swarmcache.store.index.rows import Occupant
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.node.disk_set import DiskSet
from swarmcache.store.room.space import allocated_bytes
from swarmcache.store.stays import Stays
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, disk_errors
from swarmcache.system.files.in_use import OpenFiles
from swarmcache.values.ids import VersionId
from swarmcache.values.path_expansion import user_name
from swarmcache.values.usage import UsageByUser, Use

Keepers = tuple[Stay, Collection[str]]  # with the names of the users for whom it counts


class Sightings:
    """What processes use, from one look into /proc, which several measurements may share.

    The look is taken when it is first needed.
    """

    def __init__(self, disks: DiskSet) -> None:
        file_systems = (disk.store.use_check.file_system for disk in disks.in_use)
        self.open_files = OpenFiles(file_systems, scans_once=True)
        self.paths: ProcessScans = {}

    @property
    def cpu_s(self) -> float:
        """What the look has cost so far."""
        return self.open_files.cpu_s + sum(paths.cpu_s for paths in list(self.paths.values()))


def measure_usage(disks: DiskSet, sightings: Sightings | None = None) -> UsageByUser:
    """The usage of all disks that work. Takes a few seconds for each million files.

    Raises LocalError.
    """
    tally = _Tally(disks, sightings or Sightings(disks))
    disks.for_each(tally.add_directories)  # first, since a large file may be on another disk
    disks.for_each(tally.add_replicas)
    disks.for_each(tally.add_rest)
    return +tally.usage


def state_of(disks: DiskSet) -> Hashable:
    """A value that changes with what ``measure_usage`` adds up, at a small part of its cost.

    It misses what no record tells: that a copy has grown old, or that a process has opened it.
    Raises LocalError.
    """
    return tuple(disks.ask(_state_of_disk))


def _state_of_disk(disk: CacheDir) -> Hashable:
    registry = disk.registry
    directories = tuple(
        (cached.directory_id, cached.busy, cached.record.used_s, *cached.record.pinned_by)
        for cached in registry.all()
    )
    return (
        disk.index.database.changed_rows,
        hash(directories),
        registry.claims.revision,
        hash(frozenset(disk.store.hooks.holders.copy())),
        disk.account.reserved_bytes(),
        len(disk.partials.open),
        tuple(disk.account.directory_usage()),
        frozenset(registry.loose.items()),
    )


class _Tally:
    def __init__(self, disks: DiskSet, sightings: Sightings) -> None:
        self.usage = UsageByUser()
        self._sightings = sightings
        self._disks = disks
        self._through_directories: dict[VersionId, list[Keepers]] = defaultdict(list)

    def add_directories(self, disk: CacheDir) -> None:
        registry = disk.registry
        registry.claims.review()
        copies = {cached.record.directory_id: cached for cached in registry.all()}
        # Without command lines and environments, which would double the cost of the look.
        in_use = registry.protection.seen_in_use(copies, to_evict=False, look=self._sightings.paths)
        stays = Stays(registry, disk.store.newest_evictable_s()).why(copies, in_use)

        for summary in disk.remover.directories.summaries():
            if (cached := copies.get(summary.directory_id)) is None:
                continue
            stay = stays[summary.directory_id]
            users = _keeping_users(stay) or {summary.user}
            added_bytes = summary.added_bytes if stay.is_kept else 0
            self.usage[summary.user, Use.ADDED] += added_bytes

            is_unfinished = cached.busy and not cached.record.is_finished
            use = Use.UNFINISHED if is_unfinished else stay.reason
            self._share(users, use, summary.own_bytes - added_bytes)
            for version_id in list(cached.kept):
                self._through_directories[version_id].append((stay, users))

        for trashed in registry.trash.copies():
            self.usage[trashed.record.user.name, Use.IDLE] += trashed.left.size_bytes

    def add_replicas(self, disk: CacheDir) -> None:
        stays = Stays(disk.registry, disk.store.newest_evictable_s())
        held = set(disk.store.uses.all_held()) - self._through_directories.keys()
        held |= disk.store.hooks.holders.keys()

        for page in disk.index.occupants():
            unclaimed = (row for row in page if not row.is_marked)  # a claim ranks above use
            files = ((row.version_id, row.inode, row.created_s) for row in unclaimed)
            opened = self._disks.opened(disk, files, self._sightings.open_files)
            for row, stay in zip(page, stays.why_of_rows(page, opened, held), strict=True):
                self._add_replica(row, stay)

    def _add_replica(self, row: Occupant, stay: Stay) -> None:
        users: Collection[str] = _keeping_users(stay) or row.users
        if of_directories := self._through_directories.get(row.version_id):
            stay, users = _strongest([(stay, users), *of_directories])
        self._share(set(filter(None, users)) or {""}, stay.reason, row.stored_bytes)

    def _share(self, users: Collection[str], use: Use, size_bytes: int) -> None:
        for user in users:
            self.usage[user, use] += size_bytes // len(users)

    def add_rest(self, disk: CacheDir) -> None:
        """Add the downloads, the trees of jobs, the loose files and the daemon's own."""
        account, idle_partials = disk.account, IdlePartials(disk.store)
        for version_id, size_bytes in list(account.partials.items()):
            is_idle = idle_partials.find(version_id) and version_id not in disk.partials.open
            user = account.requesters.get(version_id, "")
            self.usage[user, Use.IDLE if is_idle else Use.UNFINISHED] += size_bytes
        for batch, (size_bytes, _) in list(account.batches.items()):
            self.usage[batch.user, Use.UNFINISHED] += size_bytes

        for user, _, size_bytes in disk.views.usage():
            self.usage[user, Use.JOB_TREES] += size_bytes
        self.usage += disk.registry.loose
        with disk_errors("measure the index"):
            for fd in (disk.root.own_fd, disk.store.objects.fd):
                self.usage["", Use.OVERHEAD] += _entries_bytes(fd)


def _strongest(keepers: Collection[Keepers]) -> Keepers:
    """The stay with the highest rank, and the users of all that have this rank."""
    top = max((stay for stay, _ in keepers), key=lambda stay: stay.rank)
    return top, [user for stay, users in keepers if stay.rank == top.rank for user in users]


def _keeping_users(stay: Stay) -> set[str]:
    """The users who cause the strongest reason, if it has any. The site list is no user: ""."""
    if not (stay.pinned_by or stay.claimed_by or stay.held_by):
        return set()
    uids = stay.pinned_by or {job.uid for job in stay.claimed_by or stay.held_by}
    return {user_name(uid) if uid < OWNER_MIN else "" for uid in uids}


def _entries_bytes(directory_fd: int) -> int:
    """The space of the entries of one directory, without what lies below them."""
    total_bytes = 0
    fd = os.open(".", OPEN_DIRECTORY, dir_fd=directory_fd)  # with a position of its own
    with closing_fd(fd):
        for name in os.listdir(fd):
            with suppress(FileNotFoundError):
                total_bytes += allocated_bytes(os.lstat(name, dir_fd=fd))
    return total_bytes
