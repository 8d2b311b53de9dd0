"""Lists what a node's cache holds for ``replicas``, each item with its users and their reasons.

It selects as ``forget`` does: the copies at or below a path, and a path's part of a copy above it.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from blake3 import blake3

from swarmcache.directories.logic.site import total_of
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.control import HeldReplica, ReplicaUser, SurveyReplicas
from swarmcache.engine.wire.snapshot import Kind, is_synthetic
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import pin_owner_name
from swarmcache.store.index.rows import ListedReplica
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.node.catalog import Selected, is_wanted, select
from swarmcache.store.node.disk_set import DiskSet
from swarmcache.store.records.record import LargeFile, Record, Scope
from swarmcache.store.stays import Stays
from swarmcache.values.ids import CopyId, VersionId, as_version_ids
from swarmcache.values.paths import is_within
from swarmcache.values.usage import Use


class Keeping(NamedTuple):
    """Why a copy stays for one user. Sorts by ``Stay.rank``."""

    rank: int
    user: str
    job: str
    reason: Use


def matcher(paths: Sequence[bytes]) -> Callable[[bytes], bool]:
    """The test for a source at or below one of these paths. Without any, all sources pass."""
    return lambda source: not paths or any(is_within(source, path) for path in paths)


class Survey:
    """One node's answer to a query.

    For a caller who is no admin, it looks at no directory and no process of another user, apart
    from advancing the daemon's own count of what jobs have added.
    """

    def __init__(self, disks: DiskSet, query: SurveyReplicas) -> None:
        self._disks = disks
        self._query = query
        self._wanted = matcher(query.paths)
        self._caller = None if query.caller_uid is None else User(query.caller_uid, *query.users)
        self._name_of = cache(pin_owner_name)
        self._used_paths = cache(lambda disk: disk.registry.protection.used_paths(named=False))
        self._of_directories: dict[CopyId, list[Keeping]] = {}
        self._through_directories: dict[VersionId, list[Keeping]] = defaultdict(list)
        # The same for only those directories whose own items include the large file.
        self._listed_with_directories: dict[VersionId, list[Keeping]] = defaultdict(list)

    def pages(self) -> Iterator[list[HeldReplica]]:
        """The items in pages, some of which may be empty. Slow. Raises LocalError."""
        self._disks.for_each(self._examine_directories)
        copies = [each for each in select(self._disks.in_use, b"/", None) if self._users_of(each)]
        if self._query.per_file:
            yield from self._small_files(copies)
        else:
            self._disks.for_each(lambda disk: disk.evictor.count_additions())
            yield from map(self._directory, copies)
        yield from self._disks.chain(self._replicas)

    def _examine_directories(self, disk: CacheDir) -> None:
        copies = {
            cached.record.directory_id: cached
            for cached in disk.registry.all()
            if self._caller in (None, cached.record.user)
        }
        in_use = disk.registry.protection.seen_in_use(copies)
        stays = Stays(disk.registry, disk.store.newest_evictable_s()).why(copies, in_use)
        for key, cached in copies.items():
            owner, stay = cached.record.user, stays[key]
            # Unlike a link to a file, a directory stays for its owner if any user keeps it.
            self._of_directories[key] = [_kept_for(owner, stay), *self._keeping(stay, [owner])]
            for version_id in list(cached.kept):
                self._through_directories[version_id] += self._of_directories[key]

    def _users_of(self, copy: Selected) -> list[ReplicaUser]:
        return self._listed(self._of_directories.get(copy.record.directory_id, ()))

    def _small_files(self, copies: Sequence[Selected]) -> Iterator[list[HeldReplica]]:
        for number, copy in enumerate(copies):
            record, users = copy.record, self._users_of(copy)
            idle_s, archive = _idle_s(record.used_s), _archive_of(record)
            for page in copy.pages(copies[:number]):
                yield [
                    HeldReplica(page.file_id(path), path, size_bytes, idle_s, users, None, archive)
                    for path, size_bytes in page.files
                    if self._wanted(path) or (archive and self._wanted(archive))
                ]

    def _directory(self, copy: Selected) -> list[HeldReplica]:
        """One item for a copy that is selected as a whole, or else one for each selected part."""
        record = copy.record
        if not is_wanted(record, self._wanted):
            return [item for part in self._parts(copy) for item in self._part(part)]

        large = (copy.large_files() | copy.separate_files()).values()
        self._note_listed(record, [*copy.cached.kept, *(each.version_id for each in large)])
        if record.complete or record.scope is Scope.EXTRACTION:
            files, size_bytes = record.files, record.size_bytes
        else:
            files, size_bytes = copy.counted(large)
        return [self._item(copy, files, size_bytes + record.added_bytes, large)]

    def _parts(self, copy: Selected) -> Iterator[Selected]:
        """The topmost selected paths inside a copy."""
        paths = set(self._query.paths) if copy.record.scope is not Scope.EXTRACTION else set()
        for path in sorted(paths):
            is_topmost = not any(is_within(path, other) for other in paths - {path})
            if is_topmost and (name := copy.record.name_of(path)):
                yield Selected(copy.directory, copy.cached, name)

    def _part(self, part: Selected) -> list[HeldReplica]:
        """The item for a part that has files. A single large one is listed as a replica."""
        with part.directory.gate.visit():
            entry = part.cached.listing.get(part.part)
        large = (part.large_files() | part.separate_files()).values()
        if entry is None or (large and entry.kind is not Kind.DIRECTORY):
            return []

        files, size_bytes = part.counted(large)
        if not files:
            return []
        self._note_listed(part.record, [each.version_id for each in large])
        return [self._item(part, None if entry.kind is Kind.FILE else files, size_bytes, large)]

    def _note_listed(self, record: Record, version_ids: Iterable[VersionId]) -> None:
        for version_id in version_ids:
            self._listed_with_directories[version_id] += self._of_directories[record.directory_id]

    def _item(
        self, copy: Selected, files: int | None, size_bytes: int, large: Iterable[LargeFile]
    ) -> HeldReplica:
        """The item for a copy or a part of it. All users and nodes give it the same id."""
        record = copy.record
        key = VersionId(blake3(b"\0".join([copy.path, record.selection, record.archive])).digest())
        shared_bytes = sum(each.size_bytes for each in large)
        shared_bytes += total_of(record.all_site_links).size_bytes
        return HeldReplica(
            key,
            copy.path,
            size_bytes,
            _idle_s(record.used_s),
            self._users_of(copy),
            files,
            archive=_archive_of(record),
            owner=record.user.name,
            own_bytes=max(size_bytes - shared_bytes, 0),
        )

    def _replicas(self, disk: CacheDir) -> Iterator[list[HeldReplica]]:
        stays = Stays(disk.registry, disk.store.newest_evictable_s())
        for page in disk.listing.survey(lambda it: self._wanted(it) and not is_synthetic(it)):
            ids = as_version_ids(row.version_id for row in page)
            names = disk.index.users_of(ids)
            entries = {
                VersionId(key): entry
                for key, entry in disk.index.entries_of(ids).items()
                if self._is_visible(entry, names.get(VersionId(key), ()))
            }
            stays_of_page = stays.why(entries.keys(), self._in_use(disk, entries.values()))

            found = []
            for key, row in zip(ids, page, strict=True):
                if key not in entries:  # it is not the caller's, or was evicted meanwhile
                    continue
                links = entries[key].links
                unlinked = set(names.get(key, [""])) - {link.name for link in links}
                having = [*links, *(User(-1, name) for name in unlinked)]
                keeping = self._keeping(stays_of_page[key], having)
                keeping += self._through_directories.get(key, ())
                if users := self._listed(_beyond(keeping, self._listed_with_directories.get(key))):
                    idle_s = _idle_s(row.last_used_s)
                    found.append(HeldReplica(key, row.path, row.size_bytes, idle_s, users))
            yield found

    def _is_visible(self, entry: ListedReplica, names: Collection[str]) -> bool:
        """Whether the caller is an admin, or has or keeps this replica."""
        if self._caller is None or entry.replica.version_id in self._through_directories:
            return True
        return self._caller.name in names or self._caller.uid in entry.pinned_by

    def _in_use(self, disk: CacheDir, entries: Iterable[ListedReplica]) -> Collection[VersionId]:
        """The replicas that a process uses; for a caller who is no admin, by the caller's link."""
        replicas = [entry.replica for entry in entries]
        if self._caller is None:
            files = ((each.version_id, each.stamp.inode, each.created_s) for each in replicas)
            return self._disks.opened(disk, files)
        return {
            each.version_id
            for each in replicas
            if disk.store.tree.path(self._caller, each.path) in self._used_paths(disk)
        }

    def _keeping(self, stay: Stay, users: Sequence[User]) -> list[Keeping]:
        """The reason of each user who has a copy, and of each other one who has pinned it."""
        other_uids = stay.pinned_by - {user.uid for user in users}
        others = [User(uid, self._name_of(uid)) for uid in other_uids]
        return [_kept_for(user, stay.of(user.uid)) for user in [*users, *others]]

    def _listed(self, keeping: Iterable[Keeping]) -> list[ReplicaUser]:
        """The selected users, each with the highest of their reasons."""
        selected = self._query.users
        highest = {it.user: ReplicaUser(it.user, it.reason, it.job) for it in sorted(keeping)}
        return [each for each in highest.values() if not selected or each.user in selected]


def _kept_for(user: User, stay: Stay) -> Keeping:
    """The highest reason of a stay, with a job only if it is one of the user's."""
    own = stay.of(user.uid)
    jobs = {Use.CLAIMED: own.claimed_by, Use.HELD: own.held_by}.get(stay.reason)
    return Keeping(stay.rank, user.name, str(min(jobs)) if jobs else "", stay.reason)


def _beyond(keeping: list[Keeping], of_directories: list[Keeping] | None) -> list[Keeping]:
    """What the items of a large file's directories do not tell.

    That is another user, or a hold, claim or pin of the file that is stronger than theirs.
    """
    in_use_rank = Stay({Use.IN_USE}).rank
    told = {it.user: max(it.rank, in_use_rank) for it in sorted(of_directories or ())}
    return [it for it in keeping if it.user not in told or it.rank > told[it.user]]


def _archive_of(record: Record) -> bytes | None:
    return record.source if record.scope is Scope.EXTRACTION else None


def _idle_s(used_s: float) -> float:
    return round(max(time.time() - used_s, 0.0), 3)
