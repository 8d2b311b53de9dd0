"""Handles the requests for extractions: the directories that ``get --extract`` fills.

Invariant: of the clients that are not suspended, one at a time unpacks an archive. Its directory is
removed unless it commits.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar
from weakref import WeakValueDictionary

from swarmcache import procfs
from swarmcache.daemon.context import Context
from swarmcache.daemon.ipc import LocalConnection
from swarmcache.errors import LocalError, UsageError
from swarmcache.protocol.local import CommitExtraction, ExtractionAt, GrowExtraction, OpenExtraction
from swarmcache.storage.directories.extraction import ExtractionBuild, Extractions

WATCH_S = 1.0

Result = TypeVar("Result")


@dataclass
class _Session:
    """A directory that a client is filling. ``lock`` is held until ``give_way``."""

    build: ExtractionBuild
    lock: asyncio.Lock | None
    size_bytes: int
    inodes: int = 1

    def give_way(self) -> None:
        """Let the next client in."""
        if self.lock is not None:
            self.lock.release()
            self.lock = None


class ExtractionHandler:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._extractions = Extractions(context.cache.trees)
        self._sessions: dict[LocalConnection, _Session] = {}
        self._locks: WeakValueDictionary[tuple[int, bytes], asyncio.Lock] = WeakValueDictionary()
        self._turns: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()

    async def open(
        self, connection: LocalConnection, request: OpenExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        if connection in self._sessions:
            raise UsageError("this connection already has an extraction open")
        extractions, user, name = self._extractions, connection.user, request.name
        asked_s = time.monotonic()
        lock = self._locks.setdefault((user.uid, name), asyncio.Lock())
        await lock.acquire()
        try:
            path = await self._context.on_disk(extractions.lookup, user, name, asked_s)
            if path is not None:
                return [ExtractionAt(path, complete=True)]
            size_bytes, source = request.size_bytes, request.source or b""
            build = await self._run(
                connection, extractions.begin, user, name, size_bytes, 1, source
            )
            self._sessions[connection] = _Session(build, lock, size_bytes)
        finally:
            if connection not in self._sessions:
                lock.release()
        if connection.is_open:
            connection.on_closed[self] = lambda: self._context.spawn(self._end(connection))
            self._context.spawn(self._watch(connection.pid, self._sessions[connection]))
        else:
            await self._end(connection)
        return [ExtractionAt(build.path)]

    async def _watch(self, pid: int, session: _Session) -> None:
        """A suspended client keeps its directory, but others no longer wait for it."""
        running_s = time.monotonic()
        while session.lock is not None:
            await asyncio.sleep(WATCH_S)
            if not await self._context.on_disk(procfs.is_stopped, pid):
                running_s = time.monotonic()
            elif time.monotonic() > running_s + self._context.config.get.stall_s:
                session.give_way()

    async def grow(
        self, connection: LocalConnection, request: GrowExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        session = self._session(connection)
        more_bytes = max(0, request.size_bytes - session.size_bytes)
        more_inodes = max(0, request.inodes - session.inodes)
        await self._run(connection, session.build.grow, more_bytes, more_inodes)
        session.size_bytes += more_bytes
        session.inodes += more_inodes
        return [ExtractionAt(session.build.path)]

    async def commit(
        self, connection: LocalConnection, request: CommitExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        build = self._session(connection).build
        try:
            if not request.abort:
                await self._run(connection, build.commit)
        finally:
            await self._end(connection)
        return [ExtractionAt(build.path, complete=not request.abort)]

    def _session(self, connection: LocalConnection) -> _Session:
        if connection not in self._sessions:
            raise UsageError("this connection has no extraction open")
        return self._sessions[connection]

    async def _end(self, connection: LocalConnection) -> None:
        """Remove the directory unless it is committed, and let the next client in."""
        if (session := self._sessions.pop(connection, None)) is not None:
            try:
                with suppress(LocalError):  # what is left is removed at the next start
                    await self._run(connection, session.build.abort)
            finally:
                session.give_way()

    async def _run(
        self, connection: LocalConnection, function: Callable[..., Result], *args: object
    ) -> Result:
        """Call the store, one call per user at a time and in order.

        So an abort follows the call in progress, and a user's large removals take only one thread.
        """
        async with self._turns.setdefault(connection.user.uid, asyncio.Lock()):
            return await self._context.on_disk(function, *args)
