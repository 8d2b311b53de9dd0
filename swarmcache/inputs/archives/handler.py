"""Handles the requests for extractions: the directories that ``get --extract`` fills.

Invariant: one client at a time unpacks an archive, apart from those that were overtaken because
they fell silent, as a stopped or frozen job does. A directory is removed unless its client commits.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar
from weakref import WeakValueDictionary

from msgspec import Struct, field

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.wire.local import (
    CommitExtraction,
    ExtractionAt,
    GrowExtraction,
    OpenExtraction,
    Working,
)
from swarmcache.errors import LocalError, NoSpace, UsageError
from swarmcache.store.node.extraction import ExtractionBuild, Extractions
from swarmcache.store.records.record import extraction_path

WATCH_S = 1.0  # a running client sends several keep-alive messages (pulses) in this time

Result = TypeVar("Result")
_Key = tuple[int, bytes]  # a uid and the name of an archive


class _Session(Struct, eq=False):
    """A directory that a client is filling."""

    connection: LocalConnection
    key: _Key
    build: ExtractionBuild
    size_bytes: int
    inodes: int = 1
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class ExtractionHandler:
    """A client calls ``open``. If it has to unpack, it may ``grow``, and ends with ``commit``."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._extractions = Extractions(context.cache.trees)
        self._sessions: dict[LocalConnection, _Session] = {}
        self._awaited: dict[_Key, _Session] = {}  # the session for which other clients wait
        self._ending: list[_Session] = []  # their directories may still take room
        self._locks: WeakValueDictionary[_Key, asyncio.Lock] = WeakValueDictionary()
        self._call_locks: WeakValueDictionary[LocalConnection, asyncio.Lock] = WeakValueDictionary()

    async def open(
        self, connection: LocalConnection, request: OpenExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        """Answer with a finished extraction, or with an empty directory for the client to fill.

        If another client is unpacking the archive, this waits until it ends or falls silent.
        """
        if connection in self._sessions:
            raise UsageError("this connection already has an extraction open")
        extractions, user, name = self._extractions, connection.user, request.name
        key, asked_s = (user.uid, name), time.monotonic()
        awaited = None
        connection.has_no_fallback = True
        while connection.is_open:
            async with self._locks.setdefault(key, asyncio.Lock()):
                other = self._awaited.get(key)  # read first: it may commit during the lookup
                with self._context.cache.handouts.getting(connection.job, [extraction_path(name)]):
                    path = await self._context.on_disk(extractions.lookup, user, name, asked_s)
                    if path is not None:
                        await self._context.give_directory(connection, path)
                        return [ExtractionAt(path, complete=True)]
                if other is None or other is awaited:
                    return [await self._begin(connection, key, request)]
            await self._await_session(connection, awaited := other)
        return []

    async def _begin(
        self, connection: LocalConnection, key: _Key, request: OpenExtraction
    ) -> ExtractionAt:
        """Create the directory and its session, which ends if the client disconnects."""
        arguments = (connection.user, request.name, request.size_bytes, 1, request.source or b"")
        changed_ns = request.changed_ns
        build = await self._reserve(connection, self._extractions.begin, *arguments, changed_ns)
        session = _Session(connection, key, build, request.size_bytes)
        self._sessions[connection] = self._awaited[key] = session
        if connection.is_open:
            connection.on_closed[self] = lambda: self._context.spawn(self._end(connection))
        else:
            await self._end(connection)
        return ExtractionAt(build.path)

    async def _await_session(self, waiter: LocalConnection, session: _Session) -> None:
        """Wait until a session ends, or its client has been silent for ``get.stall``.

        Silence counts only while the waiter is heard, so the tasks of a suspended job do not
        overtake each other, and a pause of the daemon is not blamed on a client.
        """
        waiter.send(Working())  # its pulse starts with the first reply
        filler, silent_s = session.connection, 0.0
        while waiter.is_open and silent_s < max(self._context.config.get.stall_s, 2 * WATCH_S):
            of_filler, of_waiter = filler.lines_heard, waiter.lines_heard
            with suppress(TimeoutError):
                await asyncio.wait_for(session.ended.wait(), WATCH_S)
                return
            # The daemon itself may take long over a request, or over the removal after one.
            if filler.lines_heard > of_filler or filler.request is not None or not filler.is_open:
                silent_s = 0.0
            elif waiter.lines_heard > of_waiter:
                silent_s += WATCH_S

    async def grow(
        self, connection: LocalConnection, request: GrowExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        """Raise the session's reservation to the totals that the client names."""
        session = self._session(connection)
        more_bytes = max(0, request.size_bytes - session.size_bytes)
        more_inodes = max(0, request.inodes - session.inodes)
        await self._reserve(connection, session.build.grow, more_bytes, more_inodes)
        session.size_bytes += more_bytes
        session.inodes += more_inodes
        return [ExtractionAt(session.build.path)]

    async def commit(
        self, connection: LocalConnection, request: CommitExtraction, _: list[int]
    ) -> list[ExtractionAt]:
        """End the session, keeping the extraction unless the client aborts."""
        build = self._session(connection).build
        try:
            if not request.abort:
                await self._run(connection, build.commit)
                await self._context.give_directory(connection, build.path)
                if request.take_pins:
                    with suppress(LocalError):  # then the predecessor stays pinned
                        await self._run(connection, build.take_pins)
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
            self._ending.append(session)
            try:
                with suppress(LocalError):  # what is left is removed at the next start
                    await self._run(connection, session.build.abort)
            finally:
                if self._awaited.get(session.key) is session:
                    del self._awaited[session.key]
                self._ending.remove(session)
                session.ended.set()

    async def _reserve(
        self, connection: LocalConnection, function: Callable[..., Result], *args: object
    ) -> Result:
        """``_run`` for a call that needs room, which the removal of an abandoned one may free."""
        uid = connection.user.uid
        ending = [session for session in self._ending if session.connection.user.uid == uid]
        try:
            return await self._run(connection, function, *args)
        except NoSpace:
            if not ending:
                raise

        for session in ending:
            await session.ended.wait()
        return await self._run(connection, function, *args)

    async def _run(
        self, connection: LocalConnection, function: Callable[..., Result], *args: object
    ) -> Result:
        """Call the store, one call of a client at a time, so that an abort follows the others.

        A commit or removal of a large tree takes long. So the calls run in the user's own threads,
        where they delay neither other users nor that user's other extractions.
        """
        async with self._call_locks.setdefault(connection, asyncio.Lock()):
            threads = self._context.threads.directories
            return await threads.run(connection.user.uid, connection, function, *args)
