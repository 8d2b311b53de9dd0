"""Replicas as ``Stored`` objects: single files, and the large files of directories.

The tracker is notified before a file is removed, so that it sends no other node here for it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass

from swarmcache.chunks import ChunkLayout
from swarmcache.directories.store.mounted import MountedCopy
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import ReplicaDropped, ReplicasRecovered
from swarmcache.engine.store.cache_listing import Removal
from swarmcache.engine.store.eviction.postponed import postpone_removal
from swarmcache.engine.store.index.rows import USERS_MAX, Entry
from swarmcache.engine.wire.local import CachedFile, Outcome
from swarmcache.tools.cache.stored import FETCHED, GONE, POSTPONED, Outcomes, pinned_by, user_names
from swarmcache.values.ids import VersionId

IN_USE = "it is in use: its space is freed when it is closed"
UNVERIFIED = "unverified after a crash; it is hashed before its next use"


class Verifier:
    """Hashes one file at a time for all clients, since that occupies a thread for long."""

    def __init__(self, maintenance: Maintenance) -> None:
        self._maintenance = maintenance
        self._lock = asyncio.Lock()

    async def corrupt_chunks(self, version_id: VersionId) -> int | None:
        """Verify a replica, and return its number of corrupt chunks; None if it is gone."""
        async with self._lock:
            corrupt = await self._maintenance.verify(version_id)
        return None if corrupt is None else len(corrupt)


@dataclass(frozen=True, slots=True)
class StoredFile:
    """One replica.

    ``owners``: the users whose links ``remove`` removes; None stands for all. ``mounted``: the
    directories that have this file, and whose removal has to wait.
    """

    context: Context
    verifier: Verifier
    entry: Entry
    owners: Iterable[User | None]
    mounted: Sequence[MountedCopy]
    is_announced: bool  # the reply for one of those directories has reported the postponement

    @property
    def version_id(self) -> VersionId:
        return self.entry.replica.version_id

    @property
    def sources(self) -> Sequence[bytes]:
        return [self.entry.replica.path]

    def is_being_fetched(self) -> bool:
        return self.context.state.fetching(self.version_id) is not None

    def is_held(self) -> bool:
        return self.version_id in self.context.cache.disks.held

    def unpinned_bytes(self) -> int:
        return 0 if self.entry.pinned_by else self.entry.replica.stored_bytes

    def pin(self, uid: int) -> bool:
        return self.context.cache.pin(self.version_id, uid)

    def unpin(self, uid: int | None) -> None:
        self.context.cache.unpin(self.version_id, uid)

    async def outcomes(self, refusal: str = "") -> Outcomes:
        yield [self._refused(refusal) if refusal else self._done()]

    def _done(self, note: str = "") -> Outcome:
        return Outcome(self.entry.replica.path, True, note, self.entry.replica.stamp.size_bytes)

    def _refused(self, note: str) -> Outcome:
        return Outcome(self.entry.replica.path, False, note)

    async def remove(self, *, even_pinned: bool) -> Outcomes:
        for owner in self.owners:
            mounted = [copy for copy in self.mounted if owner in (None, copy.cached.record.user)]
            if mounted:
                yield [await self._postpone_for(owner, mounted, even_pinned)]
            else:
                yield [await self._remove_for(owner, even_pinned)]

    async def _postpone_for(
        self, owner: User | None, mounted: Sequence[MountedCopy], even_pinned: bool
    ) -> Outcome:
        """Remove the links of the users who have not mounted the file, and the others later."""
        context = self.context
        removal = await context.on_disk(context.cache.removal, self.version_id, owner, even_pinned)
        if removal is Removal.PINNED:
            return await self._refused_for_pins(owner)

        waiting_users = {copy.cached.record.user for copy in mounted}
        if owner is None:
            for user in set(self.entry.links) - waiting_users:
                await self._remove_for(user, even_pinned)
        else:
            await context.on_disk(self.unpin, owner.uid)

        for copy in mounted:
            postpone_removal(copy, replicas=[self.version_id])
        return self._done("" if self.is_announced else POSTPONED)

    async def _refused_for_pins(self, owner: User | None) -> Outcome:
        names = await self.context.on_disk(user_names, self.entry.pinned_by)
        return self._refused(pinned_by(names if owner is None else [owner.name]))

    async def _remove_for(self, owner: User | None, even_pinned: bool) -> Outcome:
        """Remove one user's link, or (None) all.

        If the file itself goes, tell the tracker first.
        """
        context, cache, version_id = self.context, self.context.cache, self.version_id
        goes = await context.on_disk(cache.removal, version_id, owner, even_pinned) is Removal.GONE
        in_use = goes and bool(await context.on_disk(cache.in_use, [version_id]))
        if self.is_being_fetched():  # it began meanwhile
            return self._refused(FETCHED)
        if goes:
            context.submit(ReplicaDropped(version_id))
        removal = await context.on_disk(cache.remove, version_id, owner, even_pinned)
        if goes and removal in (Removal.UNLINKED, Removal.PINNED):  # linked or pinned meanwhile
            context.submit(ReplicasRecovered([version_id]))
        if removal is Removal.PINNED:
            return await self._refused_for_pins(owner)
        return self._done(IN_USE if in_use else "")

    async def verify(self) -> Outcomes:
        replica = self.entry.replica
        size_bytes = replica.stamp.size_bytes
        if not replica.trusted:
            yield [self._refused(UNVERIFIED)]
        elif (corrupt := await self.verifier.corrupt_chunks(self.version_id)) is None:
            yield [self._refused(GONE)]
        else:
            count = ChunkLayout(size_bytes, replica.chunk_size_bytes).chunk_count
            note = f"{corrupt} of {count} chunks were corrupt and will be fetched again"
            yield [Outcome(replica.path, not corrupt, note if corrupt else "", size_bytes, corrupt)]


@dataclass(frozen=True, slots=True)
class FilePage:
    """Replicas that ``ls`` describes together, with one query to the tracker."""

    context: Context
    items: Sequence[StoredFile]

    async def describe(self, *, with_users: bool, whole: bool) -> AsyncIterator[list[CachedFile]]:
        context, entries = self.context, [item.entry for item in self.items]
        version_ids = [item.version_id for item in self.items]
        (holders, _), (in_use, names) = await asyncio.gather(
            context.pending.holders(version_ids), context.on_disk(self._use_and_pins, version_ids)
        )
        users = await context.on_disk(context.cache.charged, version_ids) if with_users else {}
        now_s = time.time()
        yield [
            CachedFile(
                path=entry.replica.path,
                version_id=entry.replica.version_id.hex(),
                size_bytes=entry.replica.stamp.size_bytes,
                age_s=round(max(now_s - entry.replica.created_s, 0.0), 3),
                idle_s=round(max(now_s - _last_used_s(entry), 0.0), 3),
                copies=entry.copies,
                pinned_by=[names[uid] for uid in entry.pinned_by],
                verified=entry.replica.trusted,
                in_use=entry.replica.version_id in in_use,
                replicas_elsewhere=None if holders is None else holders[number].count,
                cached_by=sorted(users.get(entry.replica.version_id, ()))[:USERS_MAX]
                if with_users
                else None,
                outdated=entry.outdated,
            )
            for number, entry in enumerate(entries)
        ]

    def _use_and_pins(self, version_ids: list[VersionId]) -> tuple[set[VersionId], dict[int, str]]:
        """The files that are in use, and the names of the users who pinned any. Blocks."""
        uids = {uid for item in self.items for uid in item.entry.pinned_by}
        names = dict(zip(uids, user_names(uids), strict=True))
        return self.context.cache.in_use(version_ids), names


def _last_used_s(entry: Entry) -> float:
    """The time of last use that ``ls`` shows.

    An outdated version is backdated, so that it is evicted first. It was within its users' reach
    until it lost its last link, which set its ctime.
    """
    replica = entry.replica
    if entry.links:
        return replica.last_used_s
    return max(replica.last_used_s, replica.created_s, replica.stamp.ctime_ns / 1e9)
