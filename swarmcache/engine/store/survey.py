"""Lists the files in a node's cache for ``replicas``, each with its users and their reasons."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache

from swarmcache.directories.store.catalog import select
from swarmcache.directories.store.stays import USES, Reason, Stay, Stays
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.cache_dir import CacheDir
from swarmcache.engine.store.cache_listing import pin_owner_name
from swarmcache.engine.store.disk_set import DiskSet
from swarmcache.engine.wire.control import HeldReplica, ReplicaUser
from swarmcache.engine.wire.snapshot import is_synthetic
from swarmcache.values.ids import CopyId, VersionId, as_version_ids

Keeping = tuple[Reason, str, str]  # with the names of a user and of a job


class Survey:
    """One listing of the files whose source path is ``wanted``, for these users (none: all)."""

    def __init__(
        self, disks: DiskSet, wanted: Callable[[bytes], bool], users: Collection[str]
    ) -> None:
        self._disks = disks
        self._wanted = wanted
        self._users = users
        self._name_of = cache(pin_owner_name)
        self._of_directories: dict[CopyId, list[Keeping]] = {}
        self._through_directories: dict[VersionId, list[Keeping]] = defaultdict(list)

    def pages(self) -> Iterator[list[HeldReplica]]:
        """The files in pages, some of which may be empty. Slow. Raises LocalError."""
        self._disks.for_each(self._examine_directories)
        yield from self._small_files()
        yield from self._disks.chain(self._replicas)

    def _examine_directories(self, disk: CacheDir) -> None:
        copies = {cached.record.directory_id: cached for cached in disk.registry.all()}
        in_use = disk.registry.protection.seen_in_use(copies)
        stays = Stays(disk.registry, disk.store.newest_evictable_s()).why(copies, in_use)
        for key, cached in copies.items():
            self._of_directories[key] = self._keeping(stays[key], [cached.record.user])
            for version_id in list(cached.kept):
                self._through_directories[version_id] += self._of_directories[key]

    def _small_files(self) -> Iterator[list[HeldReplica]]:
        selected = select(self._disks.in_use, b"/", None)
        for number, selection in enumerate(selected):
            record = selection.record
            if not (users := self._listed(self._of_directories.get(record.directory_id, ()))):
                continue
            for page in selection.pages(selected[:number]):
                yield [
                    HeldReplica(page.file_id(path), path, size_bytes, _idle_s(record.used_s), users)
                    for path, size_bytes in page.files
                    if self._wanted(path)
                ]

    def _replicas(self, disk: CacheDir) -> Iterator[list[HeldReplica]]:
        stays = Stays(disk.registry, disk.store.newest_evictable_s())
        for page in disk.listing.survey(lambda it: self._wanted(it) and not is_synthetic(it)):
            ids = as_version_ids(row.version_id for row in page)
            entries, charged = disk.index.entries_of(ids), disk.index.charged(ids)
            replicas = (entry.replica for entry in entries.values())
            files = ((each.version_id, each.stamp.inode, each.created_s) for each in replicas)
            stays_of_page = stays.why(entries, self._disks.opened(disk, files))

            found = []
            for key, row in zip(ids, page, strict=True):
                if key not in entries:  # it was evicted meanwhile
                    continue
                requesters = [User(-1, name) for name in charged.get(key, [""])]
                keeping = self._keeping(stays_of_page[key], entries[key].links or requesters)
                if users := self._listed([*keeping, *self._through_directories.get(key, ())]):
                    idle_s = _idle_s(row.last_used_s)
                    found.append(HeldReplica(key, row.path, row.size_bytes, idle_s, users))
            yield found

    def _keeping(self, stay: Stay, users: Iterable[User]) -> list[Keeping]:
        """The reason of each user who has a copy, and of each other one who has pinned it."""
        names = {user.uid: user.name for user in users}
        names |= {uid: self._name_of(uid) for uid in stay.pinned_by - names.keys()}

        keeping = []
        for uid, name in names.items():
            own = stay.of(uid)
            jobs = {Reason.CLAIMED: own.claimed_by, Reason.HELD: own.held_by}.get(own.reason)
            keeping.append((own.reason, name, str(min(jobs)) if jobs else ""))
        return keeping

    def _listed(self, keeping: Iterable[Keeping]) -> list[ReplicaUser]:
        """The selected users, each with the highest of their reasons."""
        highest = {
            user: ReplicaUser(user, USES[reason], job) for reason, user, job in sorted(keeping)
        }
        return [each for each in highest.values() if not self._users or each.user in self._users]


def _idle_s(used_s: float) -> float:
    return round(max(time.time() - used_s, 0.0), 3)
