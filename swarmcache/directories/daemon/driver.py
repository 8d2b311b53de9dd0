"""Carries out the effects of a ``DirectoryRequest``, for ``get`` and for ``prefetch``.

Each operation is a task, whose result is the next event. ``logic/request.py`` decides.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import chain
from typing import TypeVar
from weakref import WeakValueDictionary

from blake3 import blake3
from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.channel import ClientChannel
from swarmcache.directories.daemon.directory_downloads import ActiveRequest
from swarmcache.directories.daemon.donors import Donors
from swarmcache.directories.daemon.filler import Divider, Filler
from swarmcache.directories.daemon.packs import PackTransfers
from swarmcache.directories.daemon.permits import PermitSearch
from swarmcache.directories.daemon.snapshots import SnapshotTransfers
from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.pack_queue import PackBudget
from swarmcache.directories.logic.request import DirectoryRequest, Goal, Phase
from swarmcache.directories.logic.revision import Revised
from swarmcache.directories.logic.scan_limits import SNAPSHOTS_RECEIVED_PER_USER_MAX
from swarmcache.directories.logic.subpacks import donor_key
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.local.call_holds import HeldCopies
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.size_classes import size_class
from swarmcache.engine.wire.control import SnapshotId
from swarmcache.engine.wire.directories import GetFiles, Scan
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.engine.wire.snapshot import (
    SNAPSHOT_MAX_BYTES,
    DirectorySource,
    Snapshot,
    encode_segment,
)
from swarmcache.errors import (
    BadMessage,
    NotCached,
    ReasonCode,
    SourceChanged,
    SourceFailed,
    SwarmcacheError,
)
from swarmcache.store.building.build import Build, FinishedCopy
from swarmcache.store.building.local_files import LocalFiles
from swarmcache.system.clock import now_s
from swarmcache.system.files.mount_table import LOCAL_FILE_SYSTEMS
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.buffers import drop_tracebacks
from swarmcache.system.service.driver import Driver
from swarmcache.values.ids import Digest, DirectoryId, VersionId

log = logging.getLogger(__name__)

# One user's concurrent builds of directories in one size class. Each has its snapshot and some
# packs in memory. A job often has a venv, its base Python and a dataset.
BUILDS_PER_CLASS_MAX = 3

Result = TypeVar("Result")


class Directories:
    """What the directory requests of one daemon share.

    ``copies`` has a lock for each uid and root. The semaphores bound a user's memory:
    ``receivers`` of scans by uid, and ``loads`` of snapshots and ``builds`` by uid and size class.
    """

    def __init__(
        self,
        context: Context,
        snapshots: SnapshotTransfers,
        packs: PackTransfers,
        further_requests: Callable[[str], int],
    ) -> None:
        """``further_requests``: how many a bucket gets, given its name as a file server."""
        self.context = context
        self.further_requests = further_requests
        self.snapshots = snapshots
        self.packs = packs
        self.donors = Donors(context)
        self.budget = PackBudget()
        self.copies: WeakValueDictionary[tuple[int, bytes], asyncio.Lock] = WeakValueDictionary()
        self.receivers = _semaphores(SNAPSHOTS_RECEIVED_PER_USER_MAX)
        self.loads = _semaphores(BUILDS_PER_CLASS_MAX)
        self.builds = _semaphores(BUILDS_PER_CLASS_MAX)


def _semaphores(count: int) -> dict[Hashable, asyncio.Semaphore]:
    return defaultdict(lambda: asyncio.Semaphore(count))


class RequestedDirectory(Struct, frozen=True):
    """The directory of a request. ``listing``: the copy's snapshot is wanted too.

    ``credentials``: those of its client. A prefetch from another node has none.
    ``is_counted``: its downloads are requests in the statistics.
    ``call``: keeps the finished copy until the client's call returns.
    """

    source: DirectorySource
    user: User
    file_server: str
    writable: Sequence[bytes]
    listing: bool = False
    stable_inodes: bool = False
    credentials: Credentials | None = None
    is_counted: bool = True
    call: HeldCopies | None = None


class RequestDriver:
    """Runs one request for a directory.

    ``channel`` leads to the client; a prefetch has none. ``run`` leaves the result in ``copy``.
    """

    def __init__(
        self,
        shared: Directories,
        subject: RequestedDirectory,
        goal: Goal,
        channel: ClientChannel | None = None,
    ) -> None:
        self._context = shared.context
        self.machine = DirectoryRequest(goal, shared.budget, self._context.config.get.stall_s)
        self.copy: FinishedCopy | None = None
        self.downloading: set[VersionId] = set()  # the version ids of packs and of their groups
        self._listing = b""

        oldest_age_s = now_s() - goal.called_s + goal.stale_s
        asked_s = time.monotonic()
        self._times = {"asked_s": asked_s, "oldest_s": asked_s - oldest_age_s}

        self._shared = shared
        self._store = self._context.cache.trees
        self._subject = subject
        self._source, self._user = subject.source, subject.user
        self._copy_source = subject.source  # that of the copy, which may be a portion
        self._download = ActiveRequest(self._source.root, self._user.name, self.machine)
        self._channel = channel
        self._driver: Driver[ev.RequestEvent, ev.RequestEffect] = Driver(
            self.machine, self._carry_out, TimePassed()
        )

        self._answer: asyncio.Future[Exception | None] = asyncio.Future()
        self._operations: set[asyncio.Task[None]] = set()
        self._releasing: asyncio.Task[None] | None = None
        self._held = AsyncExitStack()  # until ``Release``
        self._scan_request = 0  # the number of the request for a scan or a permit
        self._permit: PermitSearch | None = None
        self._build: Build | None = None
        self._filler: Filler | None = None

    async def run(self) -> bytes:
        """Run the request; return the encoded snapshot if it is wanted. Raises SwarmcacheError.

        If this is cancelled, it waits until nothing is held.
        """
        if self._channel is not None:
            self._channel.on_advance = lambda: self._submit(ev.ClientAdvanced())
        self._submit(ev.Started())
        try:
            with self._context.directory_downloads.running(self._download):
                error = await asyncio.shield(self._answer)
        except asyncio.CancelledError:
            self._submit(ev.OperationFailed(SourceFailed("the request was withdrawn")))
            await asyncio.shield(self._answer)
            raise
        if error is not None:
            raise error
        listing, self._listing = self._listing, b""
        return listing

    def _submit(self, event: ev.RequestEvent) -> None:
        try:
            self._driver.handle(event)
        except Exception as error:  # a bug, which must not leave the request waiting
            self._driver.handle(ev.OperationFailed(error))

    def _carry_out(self, effect: ev.RequestEffect) -> None:
        match effect:
            case ev.EndScanRight():
                self._shared.snapshots.end_scan(self._scan_request, effect.snapshot)
            case ev.Release():
                for task in self._operations:
                    task.cancel()
                self._releasing = asyncio.create_task(self._release())
            case ev.Finished():
                self._answer.set_result(effect.error)
            case _:
                self._operations.add(task := asyncio.create_task(self._operate(effect)))
                task.add_done_callback(self._operations.discard)

    async def _operate(self, operation: ev.Operation) -> None:
        """Perform an operation; submit its result or failure unless the request is releasing."""
        try:
            event = await self._perform(operation)
        except asyncio.CancelledError as cancellation:
            drop_tracebacks(cancellation)
            raise
        except Exception as error:
            if isinstance(error, SourceChanged):
                log.info("%r has changed: %s", os.fsdecode(self._source.root), error)
            if isinstance(error, SwarmcacheError):
                drop_tracebacks(error)
            event = ev.OperationFailed(error)
        self._operations.discard(asyncio.current_task())
        if self.machine.phase is not Phase.RELEASING:
            self._submit(event)

    async def _release(self) -> None:
        """Await the cancelled operations, abort an unfinished build, and release all holds."""
        try:
            await asyncio.gather(*self._operations, return_exceptions=True)
            async with self._held:
                self._permit = None
                build, self._build, self._filler = self._build, None, None
                if build is not None and not build.ended:
                    await self._in_thread(build.abort)
        except Exception as error:
            self._submit(ev.OperationFailed(error))
        finally:
            self._submit(ev.Released())

    async def _perform(self, operation: ev.Operation) -> ev.RequestEvent:
        match operation:
            case ev.Recall():
                oldest_s = await self._after_results(operation.oldest_s)
                return await self._in_thread(self._recall, oldest_s)
            case ev.FindSnapshot():
                return await self._find_snapshot(await self._after_results(operation.oldest_s))
            case ev.ScanSource():
                return await self._scan(operation)
            case ev.PublishSnapshot():
                return await self._publish(operation.scanned)
            case ev.LookUp():
                key = (self._user.uid, self._source.root)
                lock = self._shared.copies.setdefault(key, asyncio.Lock())
                await self._held.enter_async_context(lock)
                return await self._in_thread(self._look_up, operation.scanned)
            case ev.LoadSnapshot():
                return await self._load(operation)
            case ev.FindPermit() | ev.CheckAccess():
                return await self._get_permit(operation)
            case ev.BeginBuild():
                return await self._begin(operation)
            case ev.FillSegment() | ev.FindGroups() | ev.FillGroup():
                return await self._fill(operation)
            case ev.GetLargeFiles():
                task = GetFiles(self._client.next_task(), self._client.threads)
                reply, _ = await self._client.run(task, encode_segment(list(operation.entries)))
                for entry in operation.entries:  # those that were hits
                    self._download.count(entry.real_path(self._source.root))
                return ev.LargeFilesCached(reply.from_peers_bytes, reply.from_file_server_bytes)
            case ev.Commit():
                ready = await self._in_thread(self._commit, operation.stage)
                source = self._source
                self._context.packs.announce([donor_key(source.uid, source.home, source.root)])
                return ready

    @property
    def _client(self) -> ClientChannel:
        assert self._channel is not None, "a prefetch has no client"
        return self._channel

    async def _in_thread(self, function: Callable[..., Result], *args: object) -> Result:
        return await self._context.on_directory(self._user.uid, self._source.root, function, *args)

    # --- the snapshot ---------------------------------------------------------------------------

    async def _after_results(self, oldest_s: float) -> float:
        """The start of the oldest scan that will do: it must have seen the user's own results."""
        if not self.machine.goal.stale_s:
            return oldest_s
        latest_s = await self._in_thread(self._store.latest_result_s, self._user, self._source.root)
        return max(oldest_s, now_s() - max(0.0, time.time() - latest_s))

    async def _find_snapshot(self, oldest_s: float) -> ev.SnapshotFound | ev.ScanRightGranted:
        """Ask the tracker for a scan that began at ``oldest_s`` or later, or the right to scan."""
        snapshots = self._shared.snapshots
        answer = await snapshots.want_scan(self._source.key, now_s() - oldest_s)
        if (named := answer.snapshot) is not None:
            return ev.SnapshotFound(ev.Scanned(named.digest, named.size_bytes, answer.began_s))
        self._scan_request = answer.request
        self._held.callback(snapshots.end_scan, answer.request, None)
        return ev.ScanRightGranted(answer.tracker)

    async def _scan(self, effect: ev.ScanSource) -> ev.SnapshotFound:
        began_s, client = now_s(), self._client
        task = Scan(
            client.next_task(),
            client.threads,
            effect.use_slot,
            effect.careful,
            sorted(LOCAL_FILE_SYSTEMS),
            shared=not self._source.home,
            stable_inodes=self._subject.stable_inodes,
            unneeded=list(self._source.unneeded),
        )
        is_prefix = is_bucket_path(self._source.root)
        if is_prefix:
            task.capacity_bytes = await self._in_thread(self._store.capacity_bytes)
        if is_prefix or (task.shared and task.stable_inodes):
            stored = await self._in_thread(self._store.snapshot_of, self._source, self._user)
            task.former = stored[0] if stored else b""

        self._submit(ev.ScanBegun())
        receivers = self._shared.receivers[self._user.uid]
        _, data = await client.run(task, reply_max_bytes=SNAPSHOT_MAX_BYTES, receivers=receivers)
        if not data:
            raise BadMessage("the client sent an empty snapshot")
        return await self._in_thread(_found, data, began_s)

    def _hold_snapshot(self, scanned: ev.Scanned) -> FileVersion:
        """Hold a snapshot's replica until ``Release``, and return its version.

        A snapshot's replica is evicted first unless a request or a copy holds it.
        """
        version = self._source.snapshot_version(scanned.digest, scanned.size_bytes)
        self._context.cache.disks.hold(version.version_id)
        self._held.callback(self._context.cache.disks.release, version.version_id)
        return version

    async def _publish(self, scanned: ev.Scanned) -> ev.SnapshotPublished:
        """Store this node's snapshot as a replica, so that other nodes can fetch it."""
        assert scanned.data is not None, "only this node's scan is published"
        version = self._hold_snapshot(scanned)
        if not await self._shared.snapshots.publish(version, scanned.data, self._user.name):
            return ev.SnapshotPublished(None)
        named = SnapshotId(version.version_id, scanned.digest, scanned.size_bytes)
        return ev.SnapshotPublished(named)

    async def _load(self, effect: ev.LoadSnapshot) -> ev.SnapshotLoaded:
        """Load the snapshot. For a copy, also look for site copies with its files."""
        if not self.machine.goal.copy:
            revised = await self._decode(effect)
            self._listing = revised.scanned.data
            return ev.SnapshotLoaded(revised, needs_permit=False)

        revised = await self._decode_for_build(effect)
        if self._subject.credentials is not None:
            self._permit = await self._search_site_copies(revised.snapshot)
        return ev.SnapshotLoaded(revised, needs_permit=self._permit is not None)

    async def _decode_for_build(self, effect: ev.LoadSnapshot) -> Revised:
        """Decode the snapshot, and wait until the user may build another directory of its size."""
        revised = await self._decode(effect)
        size = size_class(revised.snapshot.size_bytes, revised.snapshot.entry_count)
        builds = self._shared.builds[self._user.uid, size]
        if not builds.locked():
            await self._held.enter_async_context(builds)
            return revised

        del revised  # any number of requests may wait, so they must not keep it in memory
        await self._held.enter_async_context(builds)
        return await self._decode(effect)

    async def _decode(self, effect: ev.LoadSnapshot) -> Revised:
        scanned, server = effect.scanned, self._subject.file_server
        version = self._hold_snapshot(scanned)
        async with self._shared.loads[self._user.uid, size_class(scanned.size_bytes)]:
            data = scanned.data or await self._shared.snapshots.get(
                version, server, self._user.name, is_counted=self._subject.is_counted
            )
            return await self._in_thread(effect.revision.apply, data, scanned.digest)

    # --- the permit -----------------------------------------------------------------------------

    async def _search_site_copies(self, snapshot: Snapshot) -> PermitSearch | None:
        """The search for a permit; None if no site copy has a file that the copy lacks."""
        files = await self._in_thread(self._store.site_files, self._source, self._user, snapshot)
        if files is None:
            return None

        request = (self._source, self._subject.file_server, self._user.name)
        search = PermitSearch(self._context, self._shared.snapshots, files, *request)
        self._held.callback(search.close)
        return search

    async def _get_permit(self, operation: ev.FindPermit | ev.CheckAccess) -> ev.RequestEvent:
        search, credentials = self._permit, self._subject.credentials
        assert search is not None and credentials is not None, "no permit is needed"
        if isinstance(operation, ev.FindPermit):
            return await search.find()

        def on_progress() -> None:
            self._submit(ev.CheckAdvanced())

        self._scan_request = search.scan_request
        return await search.check(credentials, on_progress, use_slot=operation.use_slot)

    # --- the build ------------------------------------------------------------------------------

    async def _begin(self, effect: ev.BeginBuild) -> ev.Planned:
        """Start the build, and report the segments and large files that it needs."""
        self._copy_source = replace(self._source, is_portion=effect.is_portion)
        site = None if self._permit is None else self._permit.files

        def begin() -> tuple[Build, LocalFiles]:
            arguments = (effect.snapshot, _wall_s(effect.began_s), self._subject.writable, site)
            # Kept by the thread, so that a cancellation cannot lose it.
            build = self._build = self._store.begin(self._copy_source, self._user, *arguments)
            lacking = chain.from_iterable(map(build.written.lacking, build.segments))
            return build, LocalFiles(self._store.disks(), self._source, self._user, lacking, site)

        build, local = await self._in_thread(begin)
        self._download.plan(large := build.large_files())
        shared, server = self._shared, self._subject.file_server
        divider = Divider(self._source, self._context.packs, shared.donors, self._in_thread)
        wanted = await divider.packs(effect.snapshot, build, local)

        request = (server, self._user.name, self._channel, self._in_thread, self.downloading)
        self._filler = Filler(
            shared.packs,
            self._context.packs,
            build,
            local,
            wanted,
            *request,
            self._subject.is_counted,
        )
        packs = {number: pack.files for number, pack in wanted.items()}
        return ev.Planned(packs, large, self._filler.remote())

    async def _fill(
        self, operation: ev.FillSegment | ev.FindGroups | ev.FillGroup
    ) -> ev.BuildEvent:
        assert self._filler is not None, "filling without a build"
        match operation:
            case ev.FillSegment():
                return await self._filler.fill(operation.index)
            case ev.FindGroups():
                return await self._filler.find_groups(operation.segments)
            case ev.FillGroup():
                return await self._filler.fill_group(operation, self._submit)

    # --- the copy; these run in a thread --------------------------------------------------------

    def _recall(self, oldest_s: float) -> ev.CopyReady | ev.CopyMissing | ev.SnapshotFound:
        """Look on this node for a copy, or else its snapshot, scanned at ``oldest_s`` or later."""
        if ready := self._find(scanned_after_s=_wall_s(oldest_s)):
            return ready
        stored = self._store.snapshot_of(self._source, self._user)
        if stored is None or not _wall_s(oldest_s) <= stored[1] <= time.time():
            return ev.CopyMissing()
        return _found(stored[0], now_s() - (time.time() - stored[1]))

    def _look_up(self, scanned: ev.Scanned) -> ev.CopyReady | ev.CopyMissing:
        """Look for an intact copy that has this snapshot or a later one."""
        # A prefetch has not cost a scan, so it is not worth a check of every file.
        when = "scanned_after_s" if self._channel is None else "scanned_s"
        ready = self._find(digest=scanned.digest, **{when: _wall_s(scanned.began_s)})
        return ready or ev.CopyMissing()

    def _find(self, **conditions: float | bytes) -> ev.CopyReady | None:
        """Call ``DirectoryStore.lookup`` with these keyword arguments."""
        arguments = (self._source, self._user, self._subject.writable)
        conditions |= self._times
        copy = self._store.lookup(*arguments, **conditions)  # type: ignore[arg-type]
        if copy is None:
            return None

        self._hold_for_call(copy.directory_id)
        if self._subject.call is not None and not self._store.renew(copy.directory_id):
            return None  # it was evicted between the lookup and the hold
        return self._ready(copy, self._source)

    def _commit(self, stage: bool) -> ev.CopyReady:
        assert self._build is not None, "committing without a build"
        if stage:
            self._build.stage()
            return ev.CopyReady()
        return self._ready(self._build.commit(self._hold_for_call), self._copy_source)

    def _hold_for_call(self, directory_id: DirectoryId) -> None:
        """Keep a complete copy until the client's call returns.

        Not earlier: an update would take the hold for a job that uses the old files.
        """
        if self._subject.call is not None:
            self._subject.call.add([directory_id])

    def _ready(self, copy: FinishedCopy, source: DirectorySource) -> ev.CopyReady:
        """Record the result of the request, with the copy's snapshot if that is wanted."""
        self.copy = copy
        if self._subject.listing:
            stored = self._store.snapshot_of(source, self._user)
            if stored is None:
                reason = "its copy was removed during the request"
                raise NotCached(reason, reason_code=ReasonCode.COPY_UNUSABLE)
            self._listing = stored[0]
        return ev.CopyReady()


def _found(data: bytes | memoryview, began_s: float) -> ev.SnapshotFound:
    return ev.SnapshotFound(
        ev.Scanned(Digest(blake3(data).digest()), len(data), began_s, bytes(data))
    )


def _wall_s(at_s: float) -> float:
    """A time of ``now_s`` on the wall clock, which a stored copy goes by."""
    return time.time() - (now_s() - at_s)
