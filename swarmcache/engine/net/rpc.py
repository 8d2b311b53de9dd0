"""RPC between nodes: a short exchange of control messages over a connection of its own.

Nodes that share no torrent therefore keep no connection, and an RPC never queues behind torrent
messages. Each kind of RPC has a purpose, which is also its HTTP route.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from typing import Generic, TypeAlias, TypeVar

import aiohttp
import msgspec
from aiohttp import web

from swarmcache.engine.net.link import Link, Reject, connect_to_node, serve
from swarmcache.engine.wire.auth import Keyring, Purpose
from swarmcache.engine.wire.control import (
    AdminPage,
    AdminQuery,
    Answered,
    GoOn,
    Message,
    NodeAddress,
    ReportUsage,
    SurveyFailed,
    decode_to_admin,
    encode,
)
from swarmcache.engine.wire.local import NodePage, NodeSilent
from swarmcache.errors import PeerUnavailable, SwarmcacheError
from swarmcache.system.service.event_loop import Spawn

Incoming = TypeVar("Incoming")
CALLS_MAX = 32  # concurrent, per request
PAGE_MAX_S = 30.0  # a page is only a few files, but the disk may be busy
USAGE_MAX_S = 3.0  # for all of an answer from a node's memory; allows for one lost SYN

NodeReply: TypeAlias = NodePage | NodeSilent


class Channel(Generic[Incoming]):
    """One end of an RPC."""

    def __init__(self, link: Link, decode: Callable[[bytes], Incoming]) -> None:
        self._link = link
        self._decode = decode
        self._inbox: asyncio.Queue[Incoming | SwarmcacheError] = asyncio.Queue()

    def send(self, message: Message) -> None:
        self._link.send(encode(message))

    async def receive(self, timeout_s: float | None = None) -> Incoming:
        """The next message. Raises RemoteError on a timeout, or once the connection has ended."""
        try:
            async with asyncio.timeout(timeout_s):
                message = await self._inbox.get()
        except TimeoutError as error:
            raise PeerUnavailable(f"it has sent nothing for {timeout_s:g} s") from error
        if isinstance(message, SwarmcacheError):
            raise message
        return message

    async def _read(self) -> None:
        await self._link.receive(lambda data: self._inbox.put_nowait(self._decode(data)))

    async def _read_replies(self) -> None:
        """Fill the inbox.

        The end of the connection is queued as an error, for ``receive`` to raise.
        """
        try:
            await self._read()
            raise PeerUnavailable("it closed the connection before its reply was complete")
        except SwarmcacheError as error:
            self._inbox.put_nowait(error)


class Rpc:
    """A node's RPC client and server. ``application`` has the routes of its control port.

    ``address`` is None for a command, which only calls.
    """

    def __init__(
        self,
        session: aiohttp.ClientSession,
        keyring: Keyring,
        address: NodeAddress | None,
        spawn: Spawn,
    ) -> None:
        self.application = web.Application()
        self._session = session
        self._keyring = keyring
        self._identity = b"" if address is None else msgspec.msgpack.encode(address)
        self._spawn = spawn

    async def connect(self, node: str, purpose: Purpose) -> Link:
        """Open an authenticated link to a node. Raises RemoteError."""
        return await connect_to_node(self._session, node, self._keyring, purpose, self._identity)

    def accept(
        self,
        purpose: Purpose,
        on_link: Callable[[Link], Awaitable[None]],
        reject: Reject | None = None,
    ) -> None:
        """Pass incoming links of this purpose to ``on_link``, which must close them."""

        async def handle(request: web.Request) -> web.StreamResponse:
            return await serve(request, self._keyring, purpose, self._identity, on_link, reject)

        self.application.router.add_get(f"/v1/{purpose}", handle)

    @asynccontextmanager
    async def call(
        self, node: str, purpose: Purpose, decode: Callable[[bytes], Incoming]
    ) -> AsyncIterator[Channel[Incoming]]:
        """Open a channel to a node for the duration of the block. Raises RemoteError."""
        link = await self.connect(node, purpose)
        channel = Channel(link, decode)
        self._spawn(channel._read_replies())
        try:
            yield channel
        finally:
            self._spawn(link.wait_closed())

    def serve(
        self,
        purpose: Purpose,
        decode: Callable[[bytes], Incoming],
        handler: Callable[[Channel[Incoming]], Awaitable[None]],
    ) -> None:
        """Run ``handler`` for each call. It is cancelled when the caller closes the connection.

        If it raises a SwarmcacheError, the connection is closed and the error logged.
        """
        self.accept(purpose, partial(self._run, decode, handler))

    async def _run(
        self,
        decode: Callable[[bytes], Incoming],
        handler: Callable[[Channel[Incoming]], Awaitable[None]],
        link: Link,
    ) -> None:
        """Serve one call: run the handler while reading the caller's messages."""
        channel = Channel(link, decode)
        errors: list[SwarmcacheError] = []

        async def run() -> None:
            try:
                await handler(channel)
            except SwarmcacheError as error:
                errors.append(error)
                link.close()

        task = self._spawn(run())
        try:
            await channel._read()
        finally:
            task.cancel()
            await link.wait_closed()
        if errors:
            raise errors[0]


async def ask_each(
    nodes: Iterable[str],
    query: AdminQuery,
    pages_of: Callable[[AdminQuery, str], AsyncIterator[AdminPage]],
    deliver: Callable[[NodeReply], Awaitable[None]],
) -> None:
    """Deliver the pages of all nodes, one at a time. Those of a node that fails end with
    ``NodeSilent``.

    This is the calling side of the ``admin`` RPC, which ``tools/cache/admin_handler.py`` describes
    and serves. A node answers in *pages*, and sends the next one after ``GoOn``.
    """
    calls, delivering = asyncio.Semaphore(CALLS_MAX), asyncio.Lock()

    async def replies_of(node: str) -> AsyncIterator[NodeReply]:
        pages = pages_of(query, node)
        try:
            async for page in _in_time(pages) if isinstance(query, ReportUsage) else pages:
                yield NodePage(node, page)
        except SwarmcacheError as error:
            yield NodeSilent(node, str(error))

    async def relay(node: str) -> None:
        async with calls:
            async for reply in replies_of(node):
                async with delivering:
                    await deliver(reply)

    async with asyncio.TaskGroup() as group:
        for node in dict.fromkeys(nodes):
            group.create_task(relay(node))


async def _in_time(pages: AsyncIterator[AdminPage]) -> AsyncIterator[AdminPage]:
    """All pages of a short answer, or none. Raises RemoteError."""
    try:
        async with asyncio.timeout(USAGE_MAX_S):
            answer = [page async for page in pages]
    except TimeoutError as error:
        raise PeerUnavailable(f"it has not answered within {USAGE_MAX_S:g} s") from error
    for page in answer:
        yield page


async def remote_pages(rpc: Rpc, query: AdminQuery, node: str) -> AsyncIterator[AdminPage]:
    """Send a query to one node, and yield the pages of its answer. Raises RemoteError."""
    async with rpc.call(node, "admin", decode_to_admin) as channel:
        channel.send(query)
        while not isinstance(message := await channel.receive(PAGE_MAX_S), Answered):
            if isinstance(message, SurveyFailed):
                raise PeerUnavailable(message.reason)
            yield message
            channel.send(GoOn())
