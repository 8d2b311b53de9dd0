"""Moves snapshots and packs through the ordinary swarm, and asks the tracker for scans.

They are replicas without a user's link. The only difference from a file is how a lease on a pack is
used: a client reads its files, instead of the daemon reading a descriptor.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace

from blake3 import blake3

from swarmcache.chunks import FileVersion, choose_chunk_size
from swarmcache.clock import now_s
from swarmcache.core.directories.snapshot import DirectorySource, Segment, is_of_a_directory
from swarmcache.core.node.events import (
    AddReplica,
    AnswerOriginal,
    AnswerScan,
    ChunksRead,
    FileWanted,
    RangeReadDone,
    RangeReadFailed,
    ReadRange,
    RefuseReplica,
    ReplicaDropped,
    ReplicaOffered,
    ReplicasRecovered,
    ScanEnded,
    ScanWanted,
    WriteFailed,
)
from swarmcache.daemon.context import Context
from swarmcache.daemon.directories.channel import PackLease
from swarmcache.daemon.transfers import Transfers
from swarmcache.errors import (
    LeaseExpired,
    LocalError,
    NotCached,
    SourceChanged,
    SourceFailed,
    SwarmcacheError,
)
from swarmcache.protocol.control import SnapshotId
from swarmcache.storage.directories.packs import pack_layout
from swarmcache.storage.disk_calls import disk_errors

log = logging.getLogger(__name__)

# A pack is one large chunk, so its transfer from a peer shows no progress until it is complete.
PACK_STALL_FACTOR = 4

PackReader = Callable[[PackLease], Awaitable[bytes]]


class PackTransfers:
    """The requests that one daemon makes of its state machine for directories."""

    def __init__(self, context: Context, transfers: Transfers) -> None:
        self._state = context.state
        self._context = context
        self._cache = context.cache
        self._transfers = transfers
        self._submit = context.submit
        self._readers: dict[bytes, list[PackReader]] = {}

    # --- scans ----------------------------------------------------------------------------------

    async def want_scan(self, key: bytes, max_age_s: float) -> AnswerScan:
        """If the answer names no snapshot, the caller scans and then calls ``end_scan``."""
        numbers: list[int] = []

        def send(number: int) -> None:
            numbers.append(number)
            self._submit(ScanWanted(number, key, max_age_s))

        try:
            answer: AnswerScan = await self._context.pending.ask(send, cancel=True)
        except asyncio.CancelledError:
            self.end_scan(numbers[0], None)  # the turn may have just been granted
            raise
        return answer

    def end_scan(self, request: int, snapshot: SnapshotId | None) -> None:
        self._submit(ScanEnded(request, snapshot))

    async def publish(self, version: FileVersion, data: bytes, user: str) -> bool:
        """Make a snapshot a replica; return whether other nodes can get it."""
        if await self._context.on_disk(self._cache.renew, version.version_id):
            return True
        available: asyncio.Future[bool] = asyncio.Future()

        async def store() -> None:
            stored = False
            try:
                await self._context.on_disk(self._store, version, data, user)
                stored = True
            finally:
                available.set_result(stored)

        def on_reply(reply: AddReplica | RefuseReplica) -> None:
            self._context.pending.remove(reply.request)
            if isinstance(reply, AddReplica):
                self._transfers.add_replica(version.version_id, store())
            else:
                available.set_result(True)

        self._submit(ReplicaOffered(self._context.pending.add(on_reply), version.version_id))
        return await asyncio.shield(available)

    def _store(self, version: FileVersion, data: bytes, user: str) -> None:
        partial = self._cache.begin(version, choose_chunk_size(len(data)), user)
        try:
            for chunk in range(partial.layout.chunk_count):
                start = partial.layout.offset_bytes(chunk)
                piece = memoryview(data)[start : start + partial.layout.chunk_size_bytes]
                partial.write_chunk(chunk, piece, blake3(piece).digest())
            partial.publish(())
        except BaseException:
            partial.discard()
            raise

    # --- downloads ------------------------------------------------------------------------------

    async def version_of_pack(self, source: DirectorySource, segment: Segment) -> FileVersion:
        """The pack's own version, or its alias if only that can be had without the file server."""
        version, alias = source.pack_version(segment), source.pack_alias(segment)
        if alias is None or await self._context.on_disk(self._cache.renew, version.version_id):
            return version
        if await self._context.on_disk(self._cache.renew, alias.version_id):
            return alias
        try:
            async with asyncio.timeout(self._context.config.get.stall_s):
                ids = [version.version_id, alias.version_id]
                holders, _ = await self._context.pending.holders(ids)
        except TimeoutError:
            return version
        return alias if holders and holders[1].count and not holders[0].count else version

    def announce(self, version_ids: list[bytes]) -> None:
        """Tell the tracker of packs that this node serves without having downloaded them."""
        if version_ids:
            self._submit(ReplicasRecovered(version_ids))

    async def get(
        self,
        version: FileVersion,
        file_server: str,
        user: str,
        reader: PackReader | None = None,
        *,
        is_pack: bool = False,
    ) -> tuple[bytes, bool]:
        """Return the content of a pack or a snapshot, and whether it was
        on this node already. Raises SourceChanged, NotCached, LocalError."""
        version_id = version.version_id
        self._cache.hold(version_id)
        try:
            if (data := await self._load(version_id)) is not None:
                return data, True
            await self._download(version, file_server, user, reader, is_pack or reader is not None)
            if (data := await self._load(version_id)) is None:
                raise NotCached("a part of it was removed from the cache while it was copied")
            return data, False
        finally:
            self._cache.release(version_id)

    async def _download(
        self,
        version: FileVersion,
        file_server: str,
        user: str,
        reader: PackReader | None,
        is_pack: bool,
    ) -> None:
        size_bytes = version.size_bytes
        event = FileWanted(0, version, file_server, user, choose_chunk_size(size_bytes), False)
        if is_pack:
            event.chunk_size_bytes = pack_layout(size_bytes).chunk_size_bytes
        if reader is not None:
            event.can_read = True
            event.stall_factor = PACK_STALL_FACTOR if self._state.tracker_connected else 1
            self._readers.setdefault(version.version_id, []).append(reader)
        try:
            answer = await self._context.pending.ask(
                lambda number: self._submit(replace(event, request=number)), cancel=True
            )
        finally:
            if reader is not None:
                self._readers[version.version_id].remove(reader)
                if not self._readers[version.version_id]:
                    del self._readers[version.version_id]
        if isinstance(answer, AnswerOriginal):
            kind = SourceChanged if answer.source_changed else NotCached
            raise kind(answer.reason, reason_code=answer.reason_code)

    async def _load(self, version_id: bytes) -> bytes | None:
        """The verified content of a replica. A corrupt one is dropped."""
        try:
            return await self._context.on_disk(self._read_replica, version_id)
        except _Corrupt:
            log.warning("replica %s has a wrong checksum and is dropped", version_id.hex())
            self._submit(ReplicaDropped(version_id))
            await self._context.on_disk(self._cache.drop, version_id)
            return None

    def _read_replica(self, version_id: bytes) -> bytes | None:
        manifest = self._cache.manifest(version_id) if self._cache.renew(version_id) else None
        source = None if manifest is None else self._cache.open_source(version_id)
        if manifest is None or source is None:
            return None
        layout = manifest.layout
        try:
            with disk_errors("read a replica"):
                chunks = [
                    os.pread(source.fd, layout.length_bytes(chunk), layout.offset_bytes(chunk))
                    for chunk in range(layout.chunk_count)
                ]
        finally:
            source.close()
        if tuple(blake3(chunk).digest() for chunk in chunks) != manifest.digests:
            raise _Corrupt
        return b"".join(chunks)

    # --- leases ---------------------------------------------------------------------------------

    def is_pack(self, version_id: bytes) -> bool:
        fetching = self._state.fetching(version_id)
        return fetching is not None and is_of_a_directory(fetching.version)

    def read(self, effect: ReadRange) -> None:
        """Carry out ``ReadRange`` for a pack."""
        self._context.spawn(self._read(effect))

    async def _read(self, effect: ReadRange) -> None:
        """The state machine is told in any case, or the reader would count as hung for ever."""
        lease, began_s = (effect.version_id, effect.lease_id), now_s()
        try:
            size_bytes = await self._read_pack(effect)
        except SwarmcacheError as error:
            if not isinstance(error, SourceChanged | SourceFailed | LeaseExpired):
                self._submit(WriteFailed(effect.version_id, str(error), error.reason_code))
            self._submit(RangeReadFailed(*lease, str(error), isinstance(error, SourceChanged)))
        except Exception as error:
            self._submit(RangeReadFailed(*lease, f"internal error: {error}"))
            raise
        else:
            self._context.traffic.read_bytes += size_bytes
            self._submit(RangeReadDone(*lease, size_bytes, now_s() - began_s))

    async def _read_pack(self, effect: ReadRange) -> int:
        readers = self._readers.get(effect.version_id)
        partial = self._transfers.partial(effect.version_id)
        if not readers or partial is None or partial.layout.chunk_count != 1:
            raise LeaseExpired("no client on this node can read the pack")
        lease = PackLease(
            lambda at_s: self._state.may_read(effect.lease_id, at_s),
            lambda: self._state.read_progressed(effect.lease_id, now_s()),
        )
        pack = await readers[-1](lease)

        def write() -> bytes:
            digest = blake3(pack).digest()
            if not partial.has(0):
                partial.write_chunk(0, pack, digest)
            return digest

        digests = {0: await self._context.on_disk(write)}
        self._submit(ChunksRead(effect.version_id, effect.lease_id, digests))
        return len(pack)


class _Corrupt(LocalError):
    """A replica does not match its manifest."""
