"""Handles ``offer_replicas``: makes the replicas of tiny files that ``cp`` has written, together.

Those that are new here share one reservation and the index's transactions, and need no partial
files. Each passes the checks of a single offer (``write.py``). The client offers singly what is not
kept, and so learns the reason of a failure.

Invariant: the state machine learns the outcome of each replica that it has agreed to.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion, TinyFile, chunk_digests
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import side_by_side_as
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import AddReplica, ReplicaOffered
from swarmcache.engine.wire.local import OFFERS_MAX_BYTES, End, Kept, OfferReplicas
from swarmcache.errors import NoThread, SwarmcacheError
from swarmcache.values.ids import Digest, VersionId
from swarmcache.writeback.daemon.replica_copy import is_replica
from swarmcache.writeback.daemon.write import READ_MAX_S, written_version

log = logging.getLogger(__name__)

BATCHES_MAX = 8  # of one user at a time, since each has its files in memory


@dataclass(frozen=True, slots=True)
class _File:
    """A written file with its verified content. ``index``: its position in the request."""

    index: int
    version: FileVersion
    data: bytes


class ReplicaBatches:
    """The handler of ``OfferReplicas``."""

    def __init__(self, context: Context, transfers: FileTransfers) -> None:
        self._context = context
        self._transfers = transfers
        self._running: Counter[int] = Counter()  # by uid

    async def handle(
        self, connection: LocalConnection, request: OfferReplicas, fds: list[int]
    ) -> list[Kept | End]:
        user = connection.user
        if self._running[user.uid] >= BATCHES_MAX:
            connection.close_files(fds)
            return [End()]

        self._running[user.uid] += 1
        try:
            files = await self._read_in_time(connection, request, fds)
            present, missing = await self._context.on_all_disks(self._look_up, files, user)
            stored = await self._add(missing, user)
        finally:
            self._running[user.uid] -= 1
        return [Kept(sorted(file.index for file in present + stored)), End()]

    async def _read_in_time(
        self, connection: LocalConnection, request: OfferReplicas, fds: list[int]
    ) -> list[_File]:
        """The files that pass the checks; none if one of them hangs. Raises NoThread."""
        uid, mount = connection.user.uid, self._context.examiner.mount_of(fds[0])
        threads = self._context.threads.examine
        try:
            reading = threads.submit(uid, mount, self._read_and_close, connection, request, fds)
        except NoThread:
            connection.close_files(fds)
            raise

        done, _ = await asyncio.wait([asyncio.wrap_future(reading)], timeout=READ_MAX_S)
        return done.pop().result() if done else []

    def _read_and_close(
        self, connection: LocalConnection, request: OfferReplicas, fds: list[int]
    ) -> list[_File]:
        client = connection.credentials

        def examine(index: int) -> FileVersion | None:
            try:
                return written_version(
                    self._context.examiner, client, *fds[2 * index : 2 * index + 2]
                )
            except (SwarmcacheError, OSError) as error:
                log.debug("cannot examine an offered file: %s", error)
                return None

        def read(item: tuple[int, FileVersion]) -> _File | None:
            index, version = item
            digest, mtime_ns = request.files[index]
            try:
                data = os.pread(fds[2 * index + 1], version.size_bytes, 0)
            except OSError as error:
                log.debug("cannot read an offered file: %s", error)
                return None

            is_as_written = (version.size_bytes, version.mtime_ns) == (len(data), mtime_ns)
            is_intact = blake3(data).digest() == digest
            return _File(index, version, data) if is_as_written and is_intact else None

        try:
            versions = side_by_side_as(client, examine, range(len(request.files)))
            return list(filter(None, side_by_side_as(client, read, _fitting(versions))))
        finally:
            connection.close_files_here(fds)

    def _look_up(self, files: Sequence[_File], user: User) -> tuple[list[_File], list[_File]]:
        """The files whose replica has their content, and those without one. Raises LocalError."""
        cache = self._context.cache
        new = {version.version_id for version in cache.new_among([file.version for file in files])}
        known = [file for file in files if file.version.version_id not in new]
        paths = cache.lookup_many([file.version for file in known], user)

        present, missing = [], [file for file in files if file.version.version_id in new]
        for file, path in zip(known, paths, strict=True):
            if path is None:
                missing.append(file)
            elif is_replica(cache, file.version.version_id, Digest(blake3(file.data).digest())):
                present.append(file)
        return present, missing

    async def _add(self, files: Sequence[_File], user: User) -> list[_File]:
        """Store the files that the state machine agrees to, and return them. Raises LocalError."""
        agreed = [file for file in files if await self._may_add(file.version.version_id)]
        stored: set[VersionId] = set()
        try:
            if agreed:
                await self._context.on_all_disks(self._store, agreed, user, stored)
        finally:
            self._transfers.replicas_added([file.version.version_id for file in agreed], stored)
        return [file for file in agreed if file.version.version_id in stored]

    async def _may_add(self, version_id: VersionId) -> bool:
        submit = self._context.submit
        reply = await self._context.pending.ask(
            lambda number: submit(ReplicaOffered(number, version_id))
        )
        return isinstance(reply, AddReplica)

    def _store(self, files: Sequence[_File], user: User, stored: set[VersionId]) -> None:
        """Store files, and add them to ``stored``. Raises LocalError."""
        cache = self._context.cache
        for directory in cache.disks.all:
            directory.evictor.admit_unrequested(*(file.version for file in files))

        versions = cache.new_among([file.version for file in files])
        versions = [each for each in versions if not cache.trees.has_other_version(each, user)]
        new = {version.version_id for version in versions}

        hashed = list(map(_hashed, files))
        with ExitStack() as stack:
            chunk_bytes = CHUNK_SIZE_MIN_BYTES
            batches = cache.begin_batch(versions, chunk_bytes, user.name) if versions else []
            for batch in batches:
                stack.enter_context(closing(batch))
            for batch in batches:
                stored.update(batch.install(hashed, [user], is_current=True))

        for file, small in zip(files, hashed, strict=True):
            if small.version_id not in new and self._replace(file.version, small, user):
                stored.add(small.version_id)

    def _replace(self, version: FileVersion, file: TinyFile, user: User) -> bool:
        """Store a file in place of an older copy, and return whether it was. Raises LocalError."""
        chunk_size_bytes = self._context.chunk_size_bytes(version.size_bytes)
        partial = self._context.cache.begin(version, chunk_size_bytes, user.name)
        try:
            if any(partial.recover()):  # a single offer compares what a download has left
                partial.close()
                return False

            partial.write_piece(0, memoryview(file.data))
            partial.commit_chunk(0, Digest(file.digest))
            partial.seen_s = None
            partial.publish([user])
        except BaseException:
            partial.discard()
            raise
        return True


def _fitting(versions: Sequence[FileVersion | None]) -> list[tuple[int, FileVersion]]:
    """The tiny files, each with its index, as far as they fit into ``OFFERS_MAX_BYTES``."""
    fitting, total_bytes = [], 0
    for index, version in enumerate(versions):
        if version and 0 < version.size_bytes <= CHUNK_SIZE_MIN_BYTES:
            total_bytes += version.size_bytes
            if total_bytes <= OFFERS_MAX_BYTES:
                fitting.append((index, version))
    return fitting


def _hashed(file: _File) -> TinyFile:
    digests = chunk_digests(CHUNK_SIZE_MIN_BYTES, memoryview(file.data))
    return TinyFile(file.version.version_id, digests, file.data)
