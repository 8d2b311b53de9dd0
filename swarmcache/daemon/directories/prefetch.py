"""Builds the copy of a directory that a user has prefetched from another node.

The small files are the user's own on every node, so they are unpacked at once. The large files come
as ordinary replicas, and are linked when the user's ``get`` here proves that they may be read.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.snapshot import SNAPSHOT_MAX_BYTES, DirectorySource, Snapshot
from swarmcache.daemon.context import Context
from swarmcache.daemon.directories.transfers import PackTransfers
from swarmcache.daemon.user_names import user_name
from swarmcache.disk import User
from swarmcache.errors import BadMessage, NotCached
from swarmcache.protocol.control import PlacedTree
from swarmcache.storage.directories.store import Build

PACKS_IN_FLIGHT = 4

Result = TypeVar("Result")


class DirectoryPlacer:
    """One directory at a time, which bounds the memory and the threads that wait for a build."""

    def __init__(self, context: Context, transfers: PackTransfers) -> None:
        self._context = context
        self._store = context.cache.trees
        self._transfers = transfers
        self._lock = asyncio.Lock()
        self.done_bytes: dict[bytes, int] = {}  # by the version id of the snapshot

    def offer(
        self, source: DirectorySource, user: User
    ) -> tuple[FileVersion, PlacedTree, int] | None:
        """The snapshot of the user's copy, the request for other nodes, and the bytes in its packs.

        None unless this node can send all packs. Blocks. Raises LocalError.
        """
        stored = self._store.snapshot_of(source, user)
        if stored is None:
            return None
        snapshot = Snapshot(stored[0])
        version = source.snapshot_version(snapshot.digest, len(snapshot.data))
        packs = [source.pack_version(each) for each in snapshot.segments if each.pack_bytes]
        if not all(self._context.cache.renew(each.version_id) for each in (version, *packs)):
            return None
        age_s = max(0.0, time.time() - stored[1])
        tree = PlacedTree(source.root, user.uid, source.identity, snapshot.digest, age_s)
        return version, tree, sum(each.size_bytes for each in packs)

    async def place(self, version: FileVersion, tree: PlacedTree, file_server: str) -> bool:
        """Returns whether the small files were here already. Raises LocalError."""
        scanned_s = time.time() - tree.age_s
        source = DirectorySource(tree.root, tree.uid, "", tree.identity)
        expected = source.snapshot_version(tree.digest, version.size_bytes)
        if version != expected or version.size_bytes > SNAPSHOT_MAX_BYTES:
            raise NotCached("the request does not name a snapshot of this directory")
        async with self._lock:
            user = User(tree.uid, await self._context.on_disk(user_name, tree.uid))
            writable = self._store.writable_of(source, user)
            lookup = partial(self._store.lookup, source, user, writable, digest=tree.digest)
            if await self._in_thread(user, partial(lookup, scanned_after_s=scanned_s)):
                return True
            data, _ = await self._transfers.get(version, file_server, user.name)
            try:
                snapshot = await self._in_thread(user, partial(Snapshot, data))
            except BadMessage as error:
                raise NotCached(str(error)) from error
            builds: list[Build] = []  # filled in the thread, so a cancellation cannot lose it
            arguments = (source, user, snapshot, scanned_s, writable)
            self.done_bytes[version.version_id] = 0
            try:
                await self._in_thread(user, lambda: builds.append(self._store.begin(*arguments)))
                (build,) = builds
                fill = partial(self._fill, build, source, user, snapshot, file_server, version)
                indexes = iter(build.segments)
                try:
                    async with asyncio.TaskGroup() as group:
                        for _ in range(PACKS_IN_FLIGHT):
                            group.create_task(fill(indexes))
                except ExceptionGroup as errors:
                    raise errors.exceptions[0] from None
                await self._in_thread(user, build.stage if build.large_files() else build.commit)
                return not build.segments
            finally:
                del self.done_bytes[version.version_id]
                for build in builds:
                    await asyncio.shield(self._in_thread(user, build.abort))

    async def _fill(
        self,
        build: Build,
        source: DirectorySource,
        user: User,
        snapshot: Snapshot,
        file_server: str,
        version: FileVersion,
        indexes: Iterator[int],
    ) -> None:
        for index in indexes:
            segment, pack = snapshot.segments[index], b""
            if segment.pack_bytes:
                wanted = source.pack_version(segment)
                pack, _ = await self._transfers.get(wanted, file_server, user.name, is_pack=True)
            await self._in_thread(user, partial(build.unpack, index, pack))
            self.done_bytes[version.version_id] += len(pack)

    async def _in_thread(self, user: User, function: Callable[[], Result]) -> Result:
        """If this is cancelled, it waits until the call has ended."""
        future = asyncio.wrap_future(
            self._context.threads.directories.submit(user.uid, self, function)
        )
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            await asyncio.gather(future, return_exceptions=True)
            raise
