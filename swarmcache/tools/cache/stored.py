"""Cached files and directories, with the same methods for ``handler.py``. They raise LocalError."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct, field, structs
from msgspec.structs import replace

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.node.events import DownloadRemoved, ReplicaDropped, ReplicasRecovered
from swarmcache.engine.logic.pin_owners import OWNER_MIN, OWNER_NAME
from swarmcache.engine.wire.local import FileListed, FileOutcome, Keeper
from swarmcache.store.cache_directory.cache_listing import Removal
from swarmcache.store.directories.mounted import MountedCopy
from swarmcache.store.directories.scrub import Verdict
from swarmcache.store.eviction.remover import postpone_removal
from swarmcache.store.index.rows import USERS_MAX, ListedReplica
from swarmcache.store.logic.reasons import Stay
from swarmcache.store.node.catalog import Selected, SmallFiles
from swarmcache.store.records.record import Scope
from swarmcache.tools.cache.keepers import keepers_of, reason_of, with_directories
from swarmcache.tools.cache.other_jobs import OtherJobs
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, VersionId
from swarmcache.values.path_expansion import user_name
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use

FETCHED = "it is being fetched, and was left alone"
POSTPONED = "a running job has it mounted: it is removed when that job ends, or now with --force"
GONE = "not cached any more"

Outcomes = AsyncIterator[list[FileOutcome]]  # one for each file, in pages

IN_USE = "it is in use: its space is freed when it is closed"
UNVERIFIED = "it awaits a check or a repair, and is not given out until then"

CORRUPT = "it is corrupt or missing; the next get of its directory restores it"
CHANGED = "a file in it was changed or removed; the next get --extract unpacks it again"
REPLACED = "not verified, since a later request has replaced it; get its directory to renew it"
_PAGE_MAX = 256


class Kept(NamedTuple):
    """Why a copy stays, and a process that uses it."""

    stay: Stay = Stay()
    pid: int | None = None


def pinned_by(names: Iterable[str]) -> str:
    """The message that refuses to remove what these users have pinned."""
    owners = dict.fromkeys(names)
    remedy = "take it off that list" if OWNER_NAME in owners else "unpin it"
    return f"pinned by {', '.join(owners)}: {remedy} first, or use --force"


def left_to(job: Job) -> str:
    """The note on a copy that ``rm`` leaves to another job of the caller."""
    return f"it stays, since your {job} still has it; --force removes it now"


def user_names(uids: Iterable[int]) -> list[str]:
    """Look up the names of these owners of pins. Blocks."""
    return [OWNER_NAME if uid >= OWNER_MIN else user_name(uid) for uid in uids]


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


class Common(Struct):
    """What the items of one path of a request have in common.

    ``directories``: all that the path selects, in the order in which they are handled.
    ``answered``: the ids of their large files that have had a reply; the rest follow as single
    files. ``left``: those of the directories that ``rm`` leaves to another job.
    """

    context: Context
    verifier: Verifier
    directories: Sequence[Selected] = ()
    answered: set[VersionId] = field(default_factory=set)
    left: set[VersionId] = field(default_factory=set)


class StoredFile(Struct, frozen=True):
    """One replica: a single file, or a large file of a directory.

    The tracker is notified before a file is removed, so that it sends no other node here for it.

    ``owners``: the users whose links ``remove`` removes; None stands for all. ``mounted``: the
    directories that have this file, and whose removal has to wait.
    """

    common: Common
    entry: ListedReplica
    owners: Iterable[User | None]
    mounted: Sequence[MountedCopy]
    directories: Sequence[Kept] = ()  # for ``ls``: why the listed ones that have the file stay
    others: OtherJobs | None = None  # for ``rm``: the jobs to which it leaves the caller's link

    @property
    def context(self) -> Context:
        return self.common.context

    @property
    def version_id(self) -> VersionId:
        return self.entry.replica.version_id

    @property
    def copy_id(self) -> CopyId:
        return self.version_id

    @property
    def sources(self) -> Sequence[bytes]:
        """The real paths that a user must be able to read to get it."""
        return [self.entry.replica.path]

    def is_being_fetched(self) -> bool:
        """Whether a request waits for the check of the replica. A mere repair is no obstacle."""
        fetching = self.context.state.fetching(self.version_id)
        return fetching is not None and fetching.must_finish

    def unpinned_bytes(self) -> int:
        """What a pin would add to the size of all that is pinned. Blocks."""
        return 0 if self.entry.pinned_by else self.entry.replica.stored_bytes

    def pin(self, uid: int) -> bool:
        """Pin it for a user. Returns False if it is no longer cached. Blocks."""
        return self.context.cache.pin(self.version_id, uid)

    def unpin(self, uid: int | None) -> None:
        """Remove one user's pin, or (None) all pins. Blocks."""
        self.context.cache.unpin(self.version_id, uid)

    async def outcomes(self, refusal: str = "") -> Outcomes:
        """Yield success, or failure with ``refusal`` as the reason."""
        yield [self._refused(refusal) if refusal else self._done()]

    def _done(self, note: str = "") -> FileOutcome:
        return FileOutcome(self.entry.replica.path, True, note, self.entry.replica.stamp.size_bytes)

    def _refused(self, note: str) -> FileOutcome:
        return FileOutcome(self.entry.replica.path, False, note)

    def give_up(self) -> Job | None:
        """End the claim of the caller of ``rm``, and return another job that has it. Blocks."""
        if self.others is not None:
            self.others.end_claim_on_file(self.entry.replica)
        return self._other_job()

    def _other_job(self) -> Job | None:
        return self.others.with_file(self.entry.replica) if self.others else None

    async def leave_to(self, job: Job) -> Outcomes:
        """Keep the caller's link for another job. An admin still removes those of other users."""
        is_announced = self.version_id in self.common.left  # in the reply for its directory
        yield [self._done("" if is_announced else left_to(job))]
        if None in self.owners:
            strangers = [user for user in self.entry.links if user.uid != job.uid]
            rest = replace(self, owners=strangers, others=None)
            async for outcomes in rest.remove(even_pinned=False):
                yield [outcome for outcome in outcomes if outcome.note]

    async def remove(self, *, even_pinned: bool) -> Outcomes:
        for owner in self.owners:
            mounted = [copy for copy in self.mounted if owner in (None, copy.cached.record.user)]
            if mounted:
                yield [await self._postpone_for(owner, mounted, even_pinned)]
            else:
                yield [await self._remove_for(owner, even_pinned)]

    async def _postpone_for(
        self, owner: User | None, mounted: Sequence[MountedCopy], even_pinned: bool
    ) -> FileOutcome:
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
        selected = {directory.cached for directory in self.common.directories}
        is_announced = any(copy.cached in selected for copy in self.mounted)  # in its reply
        return self._done("" if is_announced else POSTPONED)

    async def _refused_for_pins(self, owner: User | None) -> FileOutcome:
        names = await self.context.on_disk(user_names, self.entry.pinned_by)
        return self._refused(pinned_by(names if owner is None else [owner.name]))

    async def _remove_for(self, owner: User | None, even_pinned: bool) -> FileOutcome:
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
        removal = await context.on_disk(self._remove_unless_needed, owner, even_pinned)
        if removal is Removal.GONE:
            context.submit(DownloadRemoved(version_id, None))  # its repair
        elif goes and removal is not Removal.ABSENT:  # linked, pinned or claimed meanwhile
            context.submit(ReplicasRecovered([version_id]))
        if isinstance(removal, Job):
            return self._done(left_to(removal))
        if removal is Removal.PINNED:
            return await self._refused_for_pins(owner)
        return self._done(IN_USE if in_use else "")

    def _remove_unless_needed(self, owner: User | None, even_pinned: bool) -> Removal | Job:
        """``Cache.remove``, unless another job has got the file meanwhile. Blocks."""
        cache = self.context.cache
        if self.others is None:
            return cache.remove(self.version_id, owner, even_pinned)
        with cache.handouts.removing(self.others.user.uid, self.entry.replica.path):
            return self._other_job() or cache.remove(self.version_id, owner, even_pinned)

    async def verify(self) -> Outcomes:
        replica = self.entry.replica
        size_bytes = replica.stamp.size_bytes
        if not replica.trusted:
            yield [self._refused(UNVERIFIED)]
        elif (corrupt := await self.common.verifier.corrupt_chunks(self.version_id)) is None:
            yield [self._refused(GONE)]
        else:
            count = ChunkLayout(size_bytes, replica.chunk_size_bytes).chunk_count
            note = f"{corrupt} of {count} chunks were corrupt and will be fetched again"
            yield [
                FileOutcome(replica.path, not corrupt, note if corrupt else "", size_bytes, corrupt)
            ]


class FilePage(Struct, frozen=True):
    """Replicas that ``ls`` describes together, with one query to the tracker."""

    context: Context
    items: Sequence[StoredFile]

    async def describe(self, reader: User, *, whole: bool) -> AsyncIterator[list[FileListed]]:
        """The lines of ``ls``. ``whole`` matters only for a directory."""
        context, entries = self.context, [item.entry for item in self.items]
        version_ids = [item.version_id for item in self.items]
        (holders, _), states, names = await asyncio.gather(
            context.pending.holders(version_ids),
            context.on_disk(self._states, version_ids, reader),
            context.on_disk(self._pin_names),
        )
        with_users = reader.uid == 0
        users = await context.on_disk(context.cache.charged, version_ids) if with_users else {}
        now_s = time.time()
        yield [
            FileListed(
                path=entry.replica.path,
                version_id=entry.replica.version_id.hex(),
                size_bytes=entry.replica.stamp.size_bytes,
                age_s=round(max(now_s - entry.replica.created_s, 0.0), 3),
                idle_s=round(max(now_s - _last_used_s(entry), 0.0), 3),
                copies=entry.copies,
                pinned_by=[names[uid] for uid in entry.pinned_by],
                verified=entry.replica.trusted,
                in_use=states[number].in_use,
                replicas_elsewhere=None if holders is None else holders[number].count,
                cached_by=sorted(users.get(entry.replica.version_id, ()))[:USERS_MAX]
                if with_users
                else None,
                outdated=entry.outdated,
                reason=states[number].reason,
                kept_by=states[number].kept_by,
            )
            for number, entry in enumerate(entries)
        ]

    def _pin_names(self) -> dict[int, str]:
        """The names of the users who have pinned any of the files. Blocks."""
        uids = {uid for item in self.items for uid in item.entry.pinned_by}
        return dict(zip(uids, user_names(uids), strict=True))

    def _states(self, version_ids: list[VersionId], reader: User) -> list[_State]:
        """Blocks."""
        cache = self.context.cache
        in_use = cache.in_use(version_ids)
        stays, pids = cache.why(version_ids, in_use), cache.processes_using(in_use)

        states = []
        for item in self.items:
            own = stays[item.version_id]
            stay = with_directories(own, (each.stay for each in item.directories))
            in_directories = (each.pid for each in item.directories if each.pid)
            pid = pids.get(item.version_id) or next(in_directories, None)
            kept_by = keepers_of(stay, pid, reader, self.context.jobs.witnesses)
            states.append(_State(_is_in_use(own), reason_of(stay), kept_by))
        return states


class _State(NamedTuple):
    in_use: bool
    reason: Use
    kept_by: list[Keeper]


def _is_in_use(stay: Stay) -> bool:
    """What ``ls`` calls so: a process uses the copy, or a client holds it."""
    return bool(stay.reasons & {Use.IN_USE, Use.HELD})


def _last_used_s(entry: ListedReplica) -> float:
    """The time of last use that ``ls`` shows.

    An outdated version is backdated, so that it is evicted first. It was within its users' reach
    until it lost its last link, which set its ctime.
    """
    replica = entry.replica
    if entry.links:
        return replica.last_used_s
    return max(replica.last_used_s, replica.created_s, replica.stamp.ctime_ns / 1e9)


class StoredDirectory(Struct, frozen=True):
    """One selected directory for ``ls``, ``rm``, ``pin`` or ``verify``; also a ``Page`` of one.

    ``position``: its place in ``common.directories``. The files of earlier ones are not repeated.
    ``mounted``: the copies that jobs have mounted, whose removal has to wait. ``others``: the jobs
    to which ``rm`` leaves it.
    """

    common: Common
    position: int
    kept: Kept
    mounted: Sequence[MountedCopy]
    others: OtherJobs | None

    @property
    def context(self) -> Context:
        return self.common.context

    @property
    def selected(self) -> Selected:
        return self.common.directories[self.position]

    @property
    def items(self) -> Sequence[StoredDirectory]:
        return [self]

    @property
    def copy_id(self) -> CopyId:
        return self.selected.record.directory_id

    @property
    def sources(self) -> Sequence[bytes]:
        return self.selected.sources

    def is_being_fetched(self) -> bool:
        return self.selected.cached.busy

    def unpinned_bytes(self) -> int:
        return self.selected.unpinned_bytes()

    def pin(self, uid: int) -> bool:
        return self.selected.set_pins(lambda pins: pins | {uid})

    def unpin(self, uid: int | None) -> None:
        for large in self.selected.large_files().values():
            self.context.cache.unpin(large.version_id, uid)
        self.selected.set_pins(lambda pins: set() if uid is None else pins - {uid})

    async def outcomes(self, refusal: str = "") -> Outcomes:
        """Yield success or failure for each file.

        A refusal, or a selection of just a part, is explained once in an outcome before those.
        """
        selected, done = self.selected, not refusal
        if refusal or selected.part:
            note = refusal or f"this applies to all of {os.fsdecode(selected.record.root)!r}"
            yield [FileOutcome(selected.path, done, note)]
        async for page in self._small_files():
            yield [FileOutcome(path, done, "", size_bytes) for path, size_bytes in page.files]

        large_files = await self.context.on_disk(selected.large_files)
        large = {
            file.version_id: FileOutcome(path, done, "", file.size_bytes)
            for path, file in large_files.items()
            if file.version_id not in self.common.answered
        }
        self.common.answered.update(large)
        for outcomes in batches(large.values(), _PAGE_MAX):
            yield outcomes

    async def _small_files(self) -> AsyncIterator[SmallFiles]:
        pages = self.selected.pages(self.common.directories[: self.position])
        while (page := await self.context.on_disk(next, pages, None)) is not None:
            if self.selected.record.scope is Scope.EXTRACTION:  # one line stands for all of it
                yield replace(page, files=[(self.selected.path, size) for _, size in page.files])
            elif page.files:
                yield page

    def give_up(self) -> Job | None:
        """End the claim of the caller of ``rm``, and return another job that has it. Blocks."""
        if self.others is not None:
            self.others.end_claim_on_directory(self.selected)
        return self._other_job()

    def _other_job(self) -> Job | None:
        if self.others is None:
            return None
        return self.others.with_directory(self.selected, self.common.directories)

    async def leave_to(self, job: Job) -> Outcomes:
        """Keep the copy for another job."""
        large_files = await self.context.on_disk(self.selected.large_files)
        self.common.left.update(file.version_id for file in large_files.values())
        yield [FileOutcome(self.selected.path, True, left_to(job))]

    async def remove(self, *, even_pinned: bool) -> Outcomes:
        if self.kept.stay.pinned_by and not even_pinned:
            names = await self.context.on_disk(user_names, sorted(self.kept.stay.pinned_by))
            async for outcomes in self.outcomes(pinned_by(names)):
                yield outcomes
            return
        # The names are read first, since the snapshot is removed with the copy.
        async for page in self._small_files():
            yield [FileOutcome(path, True, "", size_bytes) for path, size_bytes in page.files]

        copy = MountedCopy(self.selected.directory.registry, self.selected.cached)
        if copy in self.mounted:
            postpone_removal(copy, parts=[self.selected.part])
            yield [FileOutcome(self.selected.path, True, POSTPONED)]
            return

        path = self.selected.path
        if await self.context.on_disk(self.selected.remove, lambda: bool(self._other_job())):
            if _is_in_use(self.kept.stay):
                yield [FileOutcome(path, True, "removed, although a process is still using it")]
        elif job := await self.context.on_disk(self._other_job):  # it has come meanwhile
            async for outcomes in self.leave_to(job):
                yield outcomes
        else:
            yield [FileOutcome(path, False, "it is being fetched again")]

    async def verify(self) -> Outcomes:
        context, record = self.context, self.selected.record
        if not (record.digest or record.complete):
            yield [FileOutcome(self.selected.path, True, "it has no checksums to compare with")]
            return
        async for page in self._small_files():
            verdicts = await context.loop.run_in_executor(
                context.threads.digest, self.selected.verify, page
            )
            yield [self._outcome(path, size, verdicts.get(path)) for path, size in page.files]

    def _outcome(self, path: bytes, size_bytes: int, verdict: Verdict | None) -> FileOutcome:
        """What ``verify`` says of a small file."""
        if verdict is Verdict.REPLACED:
            return FileOutcome(path, True, REPLACED)
        if verdict is Verdict.CORRUPT:
            note = CORRUPT if self.selected.record.digest else CHANGED
            return FileOutcome(path, False, note, size_bytes, 1)
        return FileOutcome(path, True, "", size_bytes, 0)

    async def describe(
        self, reader: User, *, whole: bool
    ) -> AsyncIterator[Sequence[FileListed | FileOutcome]]:
        """Yield the lines of ``ls``: one for a ``whole`` directory, or else one per small file."""
        selected, record, now_s = self.selected, self.selected.record, time.time()
        line = FileListed(
            path=record.source or record.root,
            version_id=record.directory_id.hex(),
            size_bytes=record.size_bytes,
            age_s=round(max(now_s - record.created_s, 0.0), 3),
            idle_s=round(max(now_s - (record.used_s or record.created_s), 0.0), 3),
            copies=[selected.copy_path],
            pinned_by=await self.context.on_disk(user_names, sorted(self.kept.stay.pinned_by)),
            verified=record.complete,
            in_use=_is_in_use(self.kept.stay),
            replicas_elsewhere=None,
            cached_by=[record.user.name] if reader.uid == 0 else None,
            unpacked=record.scope is Scope.EXTRACTION,
            outdated=record.outdated,
            reason=reason_of(self.kept.stay),
            kept_by=await self.context.on_disk(
                keepers_of, self.kept.stay, self.kept.pid, reader, self.context.jobs.witnesses
            ),
        )
        if whole and not selected.part:
            large_files = await self.context.on_disk(selected.large_files)
            self.common.answered.update(each.version_id for each in large_files.values())
            line.files = record.files
            line.replicas_elsewhere = await self._holders(record.snapshot_id)
            yield [line]
            if not record.is_finished:
                note = "its copy is unfinished, so some of the listed files may be missing"
                yield [FileOutcome(selected.path, True, note)]
            return
        async for page in self._small_files():
            line.replicas_elsewhere = await self._holders(page.pack_id)
            yield [_file(line, page, *file) for file in page.files]

        if not selected.part and (unlisted_bytes := selected.unlisted_bytes()) > 0:
            note = f"an unfinished directory takes up to {rounded_size(unlisted_bytes)}"
            note += " ('swarmcache rm' frees it)"
            yield [FileOutcome(selected.path, True, note, unlisted_bytes)]

    async def _holders(self, version_id: VersionId) -> int | None:
        """How many other nodes have a snapshot or pack; None if the tracker is unavailable."""
        if not version_id:
            return 0
        holders, _ = await self.context.pending.holders([version_id])
        return None if holders is None else holders[0].count


Stored = StoredFile | StoredDirectory
Page = FilePage | StoredDirectory  # what is handled together, to share round trips


def _file(whole: FileListed, page: SmallFiles, path: bytes, size_bytes: int) -> FileListed:
    """Derive the ``ls`` line of one small file from the line of its ``whole`` directory."""
    copies = [whole.copies[0] + path[len(whole.path) :]]
    changes = {"path": path, "version_id": page.file_id(path).hex(), "size_bytes": size_bytes}
    return structs.replace(whole, copies=copies, **changes)
