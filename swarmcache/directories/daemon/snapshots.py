"""Asks the tracker for scans, and moves snapshots through the ordinary torrent.

A snapshot is a replica without a user's link. It comes from peers only.
"""

from __future__ import annotations

import asyncio
import logging
import os

from blake3 import blake3

from swarmcache.chunks import FileVersion, choose_chunk_size
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.logic.node.events import (
    AddReplica,
    AnswerOriginal,
    AnswerScan,
    FileWanted,
    RefuseReplica,
    ReplicaDropped,
    ReplicaOffered,
    ScanEnded,
    ScanWanted,
)
from swarmcache.engine.wire.control import SnapshotId
from swarmcache.errors import LocalError, NotCached
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import Digest, VersionId

log = logging.getLogger(__name__)


class SnapshotTransfers:
    """The scans and snapshots of one daemon."""

    def __init__(self, context: Context, transfers: FileTransfers) -> None:
        self._context = context
        self._cache = context.cache
        self._transfers = transfers
        self._submit = context.submit

    # --- scans ----------------------------------------------------------------------------------

    async def want_scan(self, key: bytes, max_age_s: float) -> AnswerScan:
        """Ask the tracker for a snapshot of at most this age, or for the right to scan.

        If the answer names no snapshot, the caller scans and then calls ``end_scan``.
        """
        numbers: list[int] = []

        def send(number: int) -> None:
            numbers.append(number)
            self._submit(ScanWanted(number, key, max_age_s))

        try:
            answer: AnswerScan = await self._context.pending.ask(send, cancel=True)
        except asyncio.CancelledError:
            self.end_scan(numbers[0], None)  # the scan right may have just been granted
            raise
        return answer

    def end_scan(self, request: int, snapshot: SnapshotId | None) -> None:
        """Give the scan right back, naming the resulting snapshot if there is one."""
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
        """Write bytes from memory into the cache, as a replica without links. Blocks."""
        partial = self._cache.begin(version, choose_chunk_size(len(data)), user)
        try:
            for chunk in range(partial.layout.chunk_count):
                start = partial.layout.offset_bytes(chunk)
                content = memoryview(data)[start : start + partial.layout.chunk_size_bytes]
                partial.write_chunk(chunk, content, Digest(blake3(content).digest()))
            partial.publish(())
        except BaseException:
            partial.discard()
            raise

    # --- downloads ------------------------------------------------------------------------------

    async def get(
        self, version: FileVersion, file_server: str, user: str, *, is_counted: bool = True
    ) -> bytes:
        """The content of a snapshot that the caller holds. Raises NotCached, LocalError."""
        if (data := await self._load(version.version_id)) is not None:
            return data
        chunk_size_bytes = choose_chunk_size(version.size_bytes)
        event = FileWanted(0, version, file_server, user, chunk_size_bytes, can_read=False)
        event.is_counted = is_counted
        answer = await self._context.pending.download(event)
        if isinstance(answer, AnswerOriginal):
            raise NotCached(answer.reason, reason_code=answer.reason_code)
        if (data := await self._load(version.version_id)) is None:
            raise NotCached("its snapshot was removed from the cache while it was copied")
        return data

    async def _load(self, version_id: VersionId) -> bytes | None:
        """The verified content of a replica. A corrupt one is dropped."""
        try:
            return await self._context.on_disk(self._read_replica, version_id)
        except _Corrupt:
            log.warning("replica %s has a wrong checksum and is dropped", version_id.hex())
            self._submit(ReplicaDropped(version_id))
            await self._context.on_disk(self._cache.drop, version_id)
            return None

    def _read_replica(self, version_id: VersionId) -> bytes | None:
        """Read a whole replica; None if it is absent. Raises _Corrupt on a wrong digest."""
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


class _Corrupt(LocalError):
    """A replica does not match its manifest."""
