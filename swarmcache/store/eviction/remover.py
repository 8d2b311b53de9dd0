"""Removes the copies that the ``Evictor``, the expiry or a command has chosen, if they are idle.

It chooses nothing, but asks ``Stays.why`` a last time. Copies are removed a few at a time: opens
are blocked by a kernel lease, the daemon stops serving them, the tracker is notified, and the files
are deleted. The store's lock is held for one file at a time.

A copy that cannot be removed, such as an immutable file, is named in the log and counts as used, so
that searches pass over it.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import contextmanager

from msgspec import Struct

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.errors import DiskFailed, LocalError, NoSpace
from swarmcache.store.directories.mounted import MountedCopy
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import link_replica
from swarmcache.store.eviction.directories import DirectoryEviction, ghost_keys
from swarmcache.store.eviction.victims import note_use
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.record import CachedDirectory, PostponedRemoval, copies_for
from swarmcache.store.room.space import Demand, Measure
from swarmcache.store.stays import Stays, Waiver, no_waiver
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, DirectoryId, VersionId
from swarmcache.values.usage import Use

log = logging.getLogger(__name__)

# Timeout for notifying the tracker, which takes milliseconds. If the daemon is stuck, freeing space
# matters more than an up-to-date tracker.
NOTIFY_MAX_S = 1.0


class Goal(Struct, frozen=True):
    """What an eviction is for.

    ``limited``: the user whose charge must fall; empty if the disk's total usage must.

    ``for_space``: the disk is short of room, so the victims count in the ``EvictionLog``.

    ``waiver``: the claims that give way. With ``force`` all do, and so do pins.

    ``spares_prefetched``: a replica counts as shared with the users who have prefetched it.
    """

    measure: Measure = Measure.DISK_BYTES
    demand: Demand | None = None
    limited: str = ""
    for_space: bool = False
    waiver: Waiver = no_waiver
    force: bool = False
    spares_prefetched: bool = False

    def amount(self, replicas: Iterable[Replica]) -> int:
        return sum(self.measure.of(replica.stored_bytes) for replica in replicas)


PLAIN = Goal()


class Remover:
    """Removes copies from one cache directory. Thread-safe.

    ``evict``, ``evict_directory`` and ``take_from`` need ``pass_lock``, which serialises passes.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._store = store = registry.replicas
        self._index, self._uses = store.index, store.uses
        self.directories = DirectoryEviction(registry)
        self.pass_lock = threading.Lock()

    def take_away(
        self,
        version_ids: Iterable[VersionId],
        newest_s: float,
        now_s: float,
        *,
        force: bool = False,
    ) -> list[Replica]:
        """Remove and return those replicas that nothing keeps, nor a use after ``newest_s``.

        Those in use are marked as used at ``now_s``. Slow. Raises LocalError.
        """
        removed: list[Replica] = []
        for batch in batches(version_ids, FILES_MAX):
            with self.pass_lock:  # per slice, so that a download that needs space can get in
                with self._store.unused(batch) as unused:
                    in_use = set(batch) - unused
                note_use(self._index, dict.fromkeys(in_use, now_s))
                going = [version_id for version_id in batch if version_id not in in_use]
                removed += self.evict(going, newest_s, Goal(force=force))
        return removed

    def take_from_user(self, user: str, version_ids: Sequence[VersionId], newest_s: float) -> None:
        """``take_away`` for one user. A replica that others have too only loses that link."""
        with self.pass_lock:
            self.take_from(user, version_ids, newest_s)

    def take_links_away(
        self, user: User, version_ids: Sequence[VersionId], newest_s: float, *, force: bool
    ) -> list[Replica]:
        """End a user's links to and prefetches of a few replicas, whatever keeps those for others.

        Returns the replicas that the user no longer has. A lease cannot tell through whose link a
        file is open, so this goes by the paths that processes use.
        """
        if not version_ids:
            return []

        with self.pass_lock:
            used_s = {key: self._uses.used_s(key) for key in version_ids}
            used_paths = self._registry.protection.used_paths(named=False)
            in_use = {
                key
                for key, replica in self._index.find_all(version_ids).items()
                if self._store.tree.path(user, replica.path) in used_paths
            }
            stays = Stays(self._registry, newest_s).why(version_ids, in_use)
            idle = [
                key for key in version_ids if stays[key].of(user.uid).allows_removal(force=force)
            ]
            given_up = (self._give_up(user, key, used_s[key]) for key in idle)
            return list(filter(None, given_up))

    def _give_up(self, user: User, version_id: VersionId, used_s: float) -> Replica | None:
        """``_unlink_if_unused``, also for a user who has only prefetched the replica."""
        with self._store.lock:
            is_linked = user.name in {each.name for each in self._index.links(version_id)}
            if not is_linked:
                if self._registry.is_held_for(user, version_id):
                    return None
                self._index.prefetches.withdraw(version_id, user.name)
                return self._index.find(version_id)
        return self._unlink_if_unused(user.name, version_id, used_s, PLAIN)

    def take_directories_away(
        self,
        directory_ids: Collection[DirectoryId],
        newest_s: float,
        *,
        force: bool = False,
        leaves_trash: bool = False,
        own_only: bool = False,
    ) -> list[DirectoryId]:
        """``take_away`` for cached directories; returns the ids of those that went."""
        stays = Stays(self._registry, newest_s).why(self.directories.without_used(directory_ids))
        idle = [DirectoryId(key) for key, stay in stays.items() if stay.allows_removal(force=force)]
        goal = Goal(force=force, spares_prefetched=own_only)
        gone = []
        with self.pass_lock:
            for key in idle:
                cached = self._registry.get(key)
                self.evict_directory(key, newest_s, goal, own_only=own_only)
                if self._registry.get(key) is not cached:  # even if that has freed nothing
                    gone.append(key)
        if not leaves_trash:
            self._registry.trash.empty()
        return gone

    def take_all_or_none(
        self, directory_ids: Collection[DirectoryId], waiver: Waiver = no_waiver
    ) -> bool:
        """Evict these cached directories for a request, unless one of them has to stay.

        This is for copies that share their files, so that only the last to go frees them.
        """
        newest_s = self._store.newest_evictable_s()
        stays = Stays(self._registry, newest_s, waiver).why(directory_ids)
        if any(
            stay.is_kept or not self._registry.get(DirectoryId(key)) for key, stay in stays.items()
        ):
            return False
        if len(self.directories.without_used(directory_ids)) < len(directory_ids):
            return False

        with self.pass_lock:
            for directory_id in directory_ids:
                self.evict_directory(directory_id, newest_s, Goal(for_space=True, waiver=waiver))
        self._registry.trash.empty()
        return True

    def evict_directory(
        self,
        directory_id: DirectoryId,
        newest_s: float,
        goal: Goal,
        *,
        own_only: bool = False,
    ) -> int:
        """Evict a cached directory with the large files that nothing else keeps; what it freed.

        ``own_only``: large files that other users have too only lose their link.
        """
        taken: list[Replica] = []
        for_large = Goal(spares_prefetched=goal.spares_prefetched)

        def take_large(user: str, version_ids: list[VersionId], used_s: float) -> None:
            from_user = user if own_only else ""
            taken.extend(self.take_from(from_user, version_ids, max(newest_s, used_s), for_large))

        cached, freed = self._registry.get(directory_id), None
        with self._skipping(directory_id, cached.record.root if cached else b""):
            freed = self.directories.evict(
                directory_id, newest_s, take_large, force=goal.force, waiver=goal.waiver
            )
        if cached is None or freed is None:
            return 0
        if goal.limited:  # what the site list pins has not counted against the limit
            listed = self._registry.listed_replicas()
            taken = [row for row in taken if row.version_id not in listed]
        else:  # a link frees no space
            taken = [row for row in taken if self._index.find(row.version_id) is None]
        record = cached.record
        if goal.for_space and record.used_s and not record.superseded:  # a job could have used it
            self._store.hooks.evictions.evicted(ghost_keys(record), freed.size_bytes, record.used_s)
            self.log_replicas(taken, goal, record.used_s)
        return goal.measure.of(freed.size_bytes, copies_for(freed.inodes)) + goal.amount(taken)

    def not_kept(
        self, version_ids: Sequence[VersionId], goal: Goal = PLAIN
    ) -> dict[VersionId, Replica]:
        """The replicas among these that are not pinned, held or claimed.

        If the goal is a user's limit, only the replicas that this user is charged for.
        """
        if goal.limited:
            charged = self._index.charged(version_ids)
            version_ids = [key for key in version_ids if goal.limited in charged.get(key, ())]
        stays = Stays(self._registry, math.inf, goal.waiver).why(version_ids)
        return self._index.find_all([key for key in version_ids if not stays[key].is_kept])

    def log_replicas(self, evicted: Iterable[Replica], goal: Goal, used_s: float = 0.0) -> None:
        """Count replicas in the eviction log, if they were evicted for space.

        ``used_s``: the last use of the directory that held them.
        """
        if not goal.for_space:
            return
        for replica in evicted:
            self._store.hooks.evictions.replica_evicted(replica, max(replica.last_used_s, used_s))

    def take_from(
        self, user: str, version_ids: Sequence[VersionId], newest_s: float, goal: Goal = PLAIN
    ) -> list[Replica]:
        """Evict replicas, and return those that ``user`` is no longer charged for.

        One that others are charged for stays, and only loses the link of ``user``. Without a user,
        replicas go regardless of their users.
        """
        taken: list[Replica] = []
        users_of = self._index.users_of if goal.spares_prefetched else self._index.charged
        for batch in batches(version_ids, FILES_MAX):
            users = users_of(batch) if user else {}
            shared = [key for key in batch if set(users.get(key, ())) - {user}]
            own = [key for key in batch if key not in shared]
            taken += self.evict(own, newest_s, goal)
            unlinked = (self._unlink(user, key, newest_s, goal) for key in shared)
            taken += filter(None, unlinked)
        return taken

    def _unlink(
        self, name: str, version_id: VersionId, newest_s: float, goal: Goal
    ) -> Replica | None:
        """Remove a user's link to an idle replica; None if the link stays."""

        def waiver(user: User, job: Job, key: bytes) -> bool:
            return user.name != name or goal.waiver(user, job, key)

        used_s = self._uses.used_s(version_id)
        stay = Stays(self._registry, newest_s, waiver).why([version_id])[version_id]
        if stay.reasons:  # a mere part may lose the link of a user whose directories lack it
            return None
        if goal.spares_prefetched:  # no job holds it, so the uid does not matter
            return self._give_up(User(-1, name), version_id, used_s)
        return self._unlink_if_unused(name, version_id, used_s, goal)

    def _unlink_if_unused(
        self, name: str, version_id: VersionId, used_s: float, goal: Goal
    ) -> Replica | None:
        """Remove a user's link, unless it is held or ``Uses`` knows of a use after ``used_s``."""
        with self._store.lock:
            users = [user for user in self._index.links(version_id) if user.name == name]
            replica = self._store.checked(version_id)
            if replica is None or not users or self._registry.is_held_for(users[0], version_id):
                return None
            if self._uses.used_s(version_id) > used_s:
                return None
            with self._skipping(version_id, replica.path):
                for user in users:
                    self._registry.editor.unlink(replica, user)
                if self._uses.used_s(version_id) <= used_s:  # a hit takes no lock
                    self._end_claims(replica, users, goal)
                    self._index.prefetches.withdraw(version_id, name)
                    return replica
                link_replica(self._registry, replica, users)
        return None

    def evict(
        self,
        version_ids: Sequence[VersionId],
        newest_s: float,
        goal: Goal = PLAIN,
        *,
        if_outdated: bool = False,
    ) -> list[Replica]:
        """Remove and return those of a few replicas that still nothing keeps.

        ``if_outdated``: and that no request has taken up again.
        """
        leaving: list[VersionId] = []
        removed: list[Replica] = []
        try:
            with self._store.unused(version_ids) as unused:
                # ``leave`` stops the daemon from serving a replica, until ``left`` below.
                leaving += [
                    version_id
                    for version_id in version_ids
                    if version_id in unused and self._uses.leave(version_id, newest_s)
                ]
                stays = Stays(self._registry, newest_s, goal.waiver).why(leaving)
                # A request that has come meanwhile holds the replica, and waits for its end.
                kept = {Use.YOUNG} if goal.force else {Use.YOUNG, Use.CLAIMED, Use.PINNED}
                protected = {key for key, stay in stays.items() if kept & stay.reasons}
                if if_outdated:
                    with self._store.lock:  # waits for a lookup that is making a link
                        protected |= set(leaving) - self._index.outdated.unlinked_among(leaving)
                here = self._index.entries_of(leaving)  # a copy holds files on other disks too
                going = [key for key in leaving if key in here and key not in protected]

                # A pack that a copy can still assemble is not lost to the peers.
                lost = [key for key in going if self._registry.packs.find(key) is None]
                if lost and self._store.hooks.notify:
                    wait([self._store.hooks.notify(lost)], NOTIFY_MAX_S)
                for version_id in going:
                    with self._skipping(version_id, here[version_id].replica.path):
                        if replica := self._store.remove_files(version_id):
                            removed.append(replica)
                            self._end_claims(replica, here[version_id].links, goal)
        finally:
            # Only now are the files closed and their space free, which the index's log may need.
            try:
                self._store.remove_rows(removed)
            finally:
                for version_id in leaving:
                    self._uses.left(version_id)
        return removed

    def _end_claims(self, replica: Replica, users: Sequence[User], goal: Goal) -> None:
        """End these users' claims on a replica, unless a new version is about to take its path."""
        if not (goal.demand and goal.demand.version.path == replica.path):
            self._registry.claims.release([user.uid for user in users], replica.path)

    @contextmanager
    def _skipping(self, copy_id: CopyId, path: bytes) -> Iterator[None]:
        """Let the block fail to remove a copy, unless the cause is the whole disk's."""
        try:
            yield
        except (DiskFailed, NoSpace):
            raise
        except LocalError as error:
            log.warning("skipping the copy of %r: %s", os.fsdecode(path), error)
            self.directories.touch([DirectoryId(copy_id)])
            note_use(self._index, {VersionId(copy_id): time.time()})


def postpone_removal(
    copy: MountedCopy, *, parts: Iterable[bytes] = (), replicas: Iterable[VersionId] = ()
) -> None:
    """Add to the ``PostponedRemoval`` of a copy. The next flush saves it. Does not block.

    This is for a removal that is requested while a job has the copy mounted. It is part of the
    copy's record, so it outlasts a restart. A later ``get`` or ``pin`` of the copy cancels it, as
    it would have brought the files back.
    """
    with copy.disk.lock:
        record = copy.cached.record
        removal = record.postponed or PostponedRemoval()
        removal.requested_s = time.time()
        removal.parts.update(parts)
        removal.replicas.update(replicas)
        record.postponed = removal
        copy.cached.saved = False
    if b"" in removal.parts:
        copy.disk.end_claims(record)


def finish_removals(disk: Registry, remover: Remover) -> None:
    """Carry out the removals from the copies that are no longer in use. Raises LocalError."""
    waiting = {
        cached.record.directory_id: cached for cached in disk.all() if cached.record.postponed
    }
    in_use = disk.in_use(waiting)
    for directory_id, cached in waiting.items():
        if directory_id not in in_use:
            _finish_removal(disk, remover, cached)


def _finish_removal(disk: Registry, remover: Remover, cached: CachedDirectory) -> None:
    """Carry out one copy's postponed removal: first the small files, then the replicas.

    Stops if the copy is held or has been requested again.
    """
    began_s = time.time()  # a copy that is handed out after this stays
    with disk.lock:
        record = cached.record
        removal = record.postponed
        if removal is None or disk.is_held(cached):
            return
        if b"" in removal.parts and disk.claims.jobs_on([record.user.uid], record.claim_key):
            return
        paths = sorted(map(record.path_of, removal.parts))
        replicas = sorted(removal.replicas)

    packs = _remove_small_files(remover, cached, paths, began_s)
    if packs is None:
        return
    remover.take_away(packs, math.inf, began_s)

    with disk.lock:
        if cached.record.postponed is None or cached.busy:
            return
        cached.record.postponed = None
        cached.saved = False
        disk.holds.keep_only(cached, cached.kept.difference(replicas))
    remover.take_from_user(record.user.name, replicas, removal.requested_s)


def _remove_small_files(
    remover: Remover, cached: CachedDirectory, paths: list[bytes], newest_s: float
) -> list[VersionId] | None:
    """Evict these paths of a copy, or all of it if they include its root.

    Returns the version ids of the packs that had the files, or None if the copy is protected.
    """
    record = cached.record
    if not paths:
        return []
    if record.root not in paths:
        return remover.directories.evict_parts(cached, paths, newest_s, force=True)
    if remover.directories.evict(record.directory_id, newest_s, force=True) is None:
        return None
    return [*record.pack_ids, *filter(None, [record.snapshot_id])]
