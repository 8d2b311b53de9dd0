"""One request for a directory: get a snapshot, then make the copy equal to it.

If a file no longer matches the snapshot, the directory is scanned again; what was copied is kept.
Files that keep changing become links to the original.

Invariant: a copy is answered only if it equals a snapshot whose scan began after the call did, less
the staleness that the caller or the settings allow.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

from blake3 import blake3

from swarmcache.clock import now_s
from swarmcache.core.directories.snapshot import (
    PACKS_IN_FLIGHT,
    SEGMENT_ENTRIES_MAX,
    SNAPSHOT_MAX_BYTES,
    Entry,
    Kind,
    Segment,
    Snapshot,
    changed_files,
    encode_segment,
    with_originals,
)
from swarmcache.core.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.daemon.context import Context
from swarmcache.daemon.directories.channel import TICK_S, Channel, PackLease
from swarmcache.daemon.directories.transfers import PackTransfers
from swarmcache.daemon.identity import LOCAL_FILE_SYSTEMS
from swarmcache.daemon.source import SourceDirectory
from swarmcache.daemon.source_waits import LATE_S, file_server, late, no_response
from swarmcache.disk import User
from swarmcache.errors import BadMessage, NoSpace, NotCached, ReasonCode, SourceChanged
from swarmcache.protocol.control import SLOW_READ_S, SnapshotId
from swarmcache.protocol.directories import UNREADABLE, Done, GetFiles, Open, Scan, Tick
from swarmcache.storage.directories.store import Build, FinishedCopy

log = logging.getLogger(__name__)

ATTEMPTS_MAX = 5
UNPACKED_AT_ONCE = 2
# Operations that a client keeps in flight. On a local disk more threads only contend for the GIL.
THREADS_REMOTE = 32
THREADS_LOCAL = 2

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Scanned:
    """A snapshot, and when its scan began (``now_s``). Without ``data`` peers have it."""

    digest: bytes
    size_bytes: int
    began_s: float
    data: bytes | None = None

    @classmethod
    def of(cls, data: bytes, began_s: float) -> Scanned:
        return cls(blake3(data).digest(), len(data), began_s, data)


@dataclass
class CopyLock:
    """Shared by the concurrent requests for one copy. ``latest``: what it was last made equal to,
    with the ``DirectorySource.key``; a request with an older snapshot must not take it back."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    latest: tuple[bytes, Scanned] | None = None


@dataclass(frozen=True)
class UserLimits:
    """Bounds the snapshots and packs that the daemon holds in memory for one user."""

    scans: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(4))
    builds: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(2))


class DirectoryRequest:
    """The work between ``Open`` and ``Done``."""

    def __init__(
        self,
        context: Context,
        transfers: PackTransfers,
        channel: Channel,
        request: Open,
        user: User,
        directory: SourceDirectory,
        copy_lock: CopyLock,
        limits: UserLimits,
    ) -> None:
        self._context = context
        self._store = context.cache.trees
        self._transfers = transfers
        self._channel = channel
        self._request = request
        self._user = user
        self._directory = directory
        self._source = replace(directory.source, selection=request.selection)
        self._copy_lock = copy_lock
        self._limits = limits
        self._received_s = now_s()
        self._progress = Tick({}, "the scan")
        self._scanning = False
        self._cause = ""  # of a timeout, as of the last tick: the timeout itself ends the downloads
        self._downloading: set[bytes] = set()
        self._done = Done(b"", 0, 0, [])
        self._previous: Snapshot | None = None  # of the attempt that has failed
        self._originals: dict[bytes, str] = {}
        channel.threads = THREADS_LOCAL if directory.local else THREADS_REMOTE

    def progress(self) -> Tick:
        state, tick = self._context.state, self._progress
        active = [each for each in map(state.fetching, self._downloading) if each is not None]
        if active:
            queued = all(each.waiting_for_slot for each in active)
            tick.waiting_for = f"a slot of {self._directory.file_server}" if queued else ""
            at_s = now_s()
            if at_s >= self._channel.stepped_s + SLOW_READ_S and any(
                each.is_delayed_by_file_server(at_s) for each in active
            ):
                tick.waiting_for = file_server(self._directory.file_server)
            tick.waiting_for_slot = queued
            tick.peers = len(
                {peer for each in active if each.download for peer in each.download.peers}
            )
        if self._request.wait_s is not None:
            slow = self._waits_for_file_server()
            self._cause = file_server(self._directory.file_server) if slow else tick.waiting_for
        return tick

    def _waits_for_file_server(self) -> bool:
        """Whether the scan, a pack or a large file of the directory does."""
        prefix = os.path.join(self._source.root, b"")
        return self._scanning or any(
            each.version.path.startswith(prefix) and each.waits_for_file_server(now_s())
            for each in self._context.state.downloads()
        )

    async def run(self) -> tuple[Done, bytes]:
        """Return the answer and its payload. Raises SwarmcacheError."""
        async with self._timeout(LATE_S):
            return await self._run()

    async def _run(self) -> tuple[Done, bytes]:
        stale_s = math.inf if self._directory.immutable else self._request.max_stale_s or 0.0
        called_s = self._received_s - self._request.elapsed_s
        oldest_s = called_s - stale_s
        scanned = None
        if not self._request.copy:
            return self._done, (await self._load(await self._snapshot(oldest_s, False))).data
        if stale_s:
            copy = await self._lookup(scanned_after_s=_wall_s(oldest_s))
            if copy is not None:
                return await self._answer(copy)
            scanned = await self._stored_snapshot(oldest_s)
        careful, reason, attempt = False, "", 0
        for _ in range(ATTEMPTS_MAX):
            scanned = scanned or await self._snapshot(oldest_s, careful)
            try:
                async with self._copy_lock.lock:
                    return await self._answer(await self._copy(scanned, attempt))
            except SourceChanged as error:
                reason = str(error)
                log.info("scanning %r again: %s", os.fsdecode(self._source.root), reason)
            careful |= reason.endswith(tuple(map(os.strerror, UNREADABLE)))
            if stale_s and scanned.began_s < called_s:
                self._previous = None  # a file that changed before the call may be stable now
            else:
                attempt += 1
            scanned, oldest_s = None, now_s()
        raise NotCached(
            f"it did not settle in {ATTEMPTS_MAX} scans: {reason}",
            reason_code=ReasonCode.SOURCE_CHANGED,
        )

    async def _answer(self, copy: FinishedCopy) -> tuple[Done, bytes]:
        done = self._done
        done.path, done.originals = copy.path, copy.originals
        done.files, done.size_bytes = copy.files, copy.size_bytes
        self._context.count_hits(done.hit, done.size_bytes if done.hit else 0)
        if not (self._source.selection or self._request.listing):
            return done, b""
        stored = await self._in_thread(self._store.snapshot_of, self._source, self._user)
        if stored is None:
            raise NotCached(
                "its copy was removed during the request", reason_code=ReasonCode.COPY_UNUSABLE
            )
        return done, stored[0]

    async def _in_thread(self, function: Callable[..., Result], *args: object) -> Result:
        """Call a function that blocks. If this is cancelled, it waits until the call has ended."""
        call = self._context.threads.directories.submit(
            self._user.uid, self._source.root, function, *args
        )
        future = asyncio.wrap_future(call)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            if not call.cancel():
                await asyncio.gather(future, return_exceptions=True)
            raise

    async def _lookup(self, **conditions: float | bytes) -> FinishedCopy | None:
        arguments = (self._source, self._user, self._request.writable)
        lookup = partial(self._store.lookup, *arguments, **conditions)  # type: ignore[arg-type]
        return await self._in_thread(lookup)

    # --- the snapshot ---------------------------------------------------------------------------

    async def _stored_snapshot(self, oldest_s: float) -> Scanned | None:
        """The snapshot of a copy that is recent enough but needs a repair."""
        stored = await self._in_thread(self._store.snapshot_of, self._source, self._user)
        if stored is None or not _wall_s(oldest_s) <= stored[1] <= time.time():
            return None
        return await self._in_thread(Scanned.of, stored[0], now_s() - (time.time() - stored[1]))

    async def _snapshot(self, oldest_s: float, careful: bool) -> Scanned:
        """A snapshot from a scan that began at ``oldest_s`` or later, on any node."""
        self._progress.waiting_for, self._progress.waiting_for_slot = "the scan", False
        self._scanning = True
        answer = await self._transfers.want_scan(self._source.key, now_s() - oldest_s)
        if answer.snapshot is not None:
            return Scanned(answer.snapshot.digest, answer.snapshot.size_bytes, answer.began_s)
        published = None
        watchdog = asyncio.ensure_future(self._pass_turn_on_stall(answer.request))
        try:
            async with self._limits.scans:
                scanned = await self._scan(answer.tracker, careful)
                watchdog.cancel()
                assert scanned.data is not None
                version = self._source.snapshot_version(scanned.digest, scanned.size_bytes)
                if await self._transfers.publish(version, scanned.data, self._user.name):
                    published = SnapshotId(version.version_id, scanned.digest, scanned.size_bytes)
                return scanned
        finally:
            watchdog.cancel()
            self._transfers.end_scan(answer.request, published)

    async def _scan(self, use_slot: bool, careful: bool) -> Scanned:
        began_s, channel = now_s(), self._channel
        task = Scan(
            channel.next_task(),
            channel.threads,
            use_slot,
            careful,
            sorted(LOCAL_FILE_SYSTEMS),
            shared=not self._source.home,
            stable_inodes=self._directory.stable_inodes,
        )
        scanning = asyncio.ensure_future(channel.run(task, reply_max_bytes=SNAPSHOT_MAX_BYTES))
        stall = asyncio.ensure_future(channel.stall(FILE_SERVER_WAIT_S))
        try:
            await asyncio.wait([scanning, stall], return_when=asyncio.FIRST_COMPLETED)
            if not scanning.done():
                raise no_response(self._directory.file_server)
        finally:
            scanning.cancel()
            stall.cancel()
        _, data = scanning.result()
        if not data:
            raise BadMessage("the client sent an empty snapshot")
        return await self._in_thread(Scanned.of, data, began_s)

    async def _pass_turn_on_stall(self, request: int) -> None:
        """Other nodes do not wait for a client that is suspended, or whose mount hangs."""
        await self._channel.stall(self._context.config.get.stall_s + 2 * TICK_S)
        self._transfers.end_scan(request, None)

    async def _load(self, scanned: Scanned) -> Snapshot:
        data = scanned.data
        if data is None:
            version = self._source.snapshot_version(scanned.digest, scanned.size_bytes)
            try:
                server = self._directory.file_server
                data, _ = await self._transfers.get(version, server, self._user.name)
            except NotCached as error:
                raise SourceChanged(f"no peer sent its snapshot: {error}") from error
        snapshot = await self._in_thread(Snapshot, data)
        if snapshot.digest != scanned.digest:
            raise SourceChanged("the snapshot has a wrong checksum")
        return snapshot

    def _without_unstable(self, snapshot: Snapshot, attempt: int) -> Snapshot:
        """A growing file is given up at once, any other when the second attempt has failed too."""
        previous, self._previous = self._previous, snapshot
        if previous is not None:
            for old, new in changed_files(previous, snapshot):
                grown = old and old.inode == new.inode and old.size_bytes < new.size_bytes
                if grown or attempt > 1:
                    self._originals[new.name] = "it keeps changing"
        return self._with_originals(snapshot)

    def _with_originals(self, snapshot: Snapshot) -> Snapshot:
        if not self._originals:
            return snapshot
        return with_originals(snapshot, self._originals, omit=bool(self._source.selection))

    def _without_linked_directories(self, snapshot: Snapshot) -> Snapshot | None:
        linked = [e.name for e in snapshot.entries() if e.kind is Kind.DIRECTORY and e.source]
        self._originals |= dict.fromkeys(linked, "the cache has no room for its target")
        return self._with_originals(snapshot) if linked else None

    # --- the copy -------------------------------------------------------------------------------

    async def _copy(self, scanned: Scanned, attempt: int) -> FinishedCopy:
        self._scanning = False
        key, latest = self._source.key, self._copy_lock.latest
        if latest is not None and latest[0] == key and latest[1].began_s >= scanned.began_s:
            scanned = latest[1]
        copy = await self._lookup(digest=scanned.digest, scanned_s=_wall_s(scanned.began_s))
        if copy is None:
            async with self._limits.builds, self._timeout():
                snapshot = await self._load(scanned)
                snapshot = await self._in_thread(self._without_unstable, snapshot, attempt)
                try:
                    copy = await self._build(snapshot, scanned.began_s)
                except NoSpace:
                    smaller = await self._in_thread(self._without_linked_directories, snapshot)
                    if smaller is None:
                        raise
                    copy = await self._build(snapshot := smaller, scanned.began_s)
            scanned = Scanned(snapshot.digest, len(snapshot.data), scanned.began_s, snapshot.data)
        self._copy_lock.latest = (key, scanned)
        return copy

    @asynccontextmanager
    async def _timeout(self, late_s: float = 0.0) -> AsyncIterator[None]:
        """End the block ``late_s`` after the caller's timeout. Raises NotCached."""
        if self._request.wait_s is None:
            yield
            return
        left_s = self._received_s + self._request.wait_s + late_s - now_s()
        try:
            async with asyncio.timeout(left_s):
                yield
        except TimeoutError:
            raise late(self._request.wait_s, self._cause) from None

    async def _build(self, snapshot: Snapshot, began_s: float) -> FinishedCopy:
        builds: list[Build] = []  # filled in the thread, so that a cancellation cannot lose it
        arguments = (self._source, self._user, snapshot, _wall_s(began_s), self._request.writable)
        try:
            await self._in_thread(lambda: builds.append(self._store.begin(*arguments)))
            (build,) = builds
            large = await self._in_thread(build.large_files)
            self._begin_progress(snapshot, build, large)
            indexes, unpacking = iter(build.segments), asyncio.Semaphore(UNPACKED_AT_ONCE)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._get_large(large))
                    for _ in range(PACKS_IN_FLIGHT):
                        group.create_task(self._get_packs(snapshot, build, indexes, unpacking))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from None
            return await self._in_thread(build.commit)
        finally:
            for build in builds:
                await asyncio.shield(self._in_thread(build.abort))

    def _begin_progress(self, snapshot: Snapshot, build: Build, large: list[Entry]) -> None:
        missing = [snapshot.segments[index] for index in build.segments]
        files = len(large) + sum(each.pack_files for each in missing)
        size_bytes = sum(each.size_bytes for each in large) + sum(e.pack_bytes for e in missing)
        self._progress = Tick({}, "", snapshot.files, snapshot.files - files, snapshot.size_bytes)
        self._progress.present_bytes = snapshot.size_bytes - size_bytes
        self._done.hit &= not any(each.pack_files for each in missing)

    async def _get_large(self, large: list[Entry]) -> None:
        for start in range(0, len(large), SEGMENT_ENTRIES_MAX):
            task = GetFiles(self._channel.next_task(), self._channel.threads)
            entries = encode_segment(large[start : start + SEGMENT_ENTRIES_MAX])
            reply, _ = await self._channel.run(task, entries)
            self._done.hit &= not (reply.from_peers_bytes or reply.from_file_server_bytes)
            self._done.from_peers_bytes += reply.from_peers_bytes
            self._done.from_file_server_bytes += reply.from_file_server_bytes

    async def _get_packs(
        self,
        snapshot: Snapshot,
        build: Build,
        indexes: Iterator[int],
        unpacking: asyncio.Semaphore,
    ) -> None:
        for index in indexes:
            segment = snapshot.segments[index]
            pack = await self._get_pack(segment) if segment.pack_bytes else b""
            async with unpacking:
                self._transfers.announce(await self._in_thread(build.unpack, index, pack))
            self._progress.done_files += segment.pack_files

    async def _get_pack(self, segment: Segment) -> bytes:
        version, read_here = await self._transfers.version_of_pack(self._source, segment), False

        async def read(lease: PackLease) -> bytes:
            nonlocal read_here
            pack = await self._channel.read_pack(segment, lease)
            read_here = True
            return pack

        self._downloading.add(version.version_id)
        try:
            server = self._directory.file_server
            pack, present = await self._transfers.get(version, server, self._user.name, read)
        finally:
            self._downloading.discard(version.version_id)
        if present:
            self._progress.present_bytes += len(pack)
            return pack
        for figures in (self._progress, self._done):
            if read_here:
                figures.from_file_server_bytes += len(pack)
            else:
                figures.from_peers_bytes += len(pack)
        return pack


def _wall_s(at_s: float) -> float:
    """A time of ``now_s`` on the wall clock, which a stored copy goes by."""
    return time.time() - (now_s() - at_s)
