"""Serves and dials authenticated links over loopback sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.link import Link, connect, serve
from swarmcache.engine.wire.auth import ClusterKey, Keyring, Purpose
from swarmcache.errors import SwarmcacheError
from swarmcache.values.units import HostPort

KEY = Keyring([ClusterKey.from_secret(b"the secret of this cluster")])
DEADLINE_S = 10.0


@dataclass
class Server:
    """Accepts links on a free port, and records their messages and how they ended."""

    port: int = 0
    finished: int = 0
    wanted: int = 1 << 30
    enough: asyncio.Event = field(default_factory=asyncio.Event)
    links: list[Link] = field(default_factory=list)
    received: list[bytes] = field(default_factory=list)
    ends: list[SwarmcacheError | None] = field(default_factory=list)
    changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    @property
    def address(self) -> HostPort:
        return HostPort("127.0.0.1", self.port)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(DEADLINE_S), self.changed:
            await self.changed.wait_for(condition)

    async def _notify(self) -> None:
        async with self.changed:
            self.changed.notify_all()

    def _take(self, message: bytes) -> None:
        self.received.append(message)
        if len(self.received) >= self.wanted:
            self.enough.set()

    async def until_received(self, count: int) -> None:
        self.wanted = count
        if len(self.received) < count:
            self.enough.clear()
            async with asyncio.timeout(DEADLINE_S):
                await self.enough.wait()

    async def talk(self, link: Link) -> None:
        """Receive on one link until it ends."""
        self.links.append(link)
        await self._notify()
        end: SwarmcacheError | None = None
        try:
            await link.receive(self._take)
        except SwarmcacheError as error:
            end = error
        finally:
            await link.wait_closed()
        self.ends.append(end)

    async def serve(self, request: web.Request, key: Keyring) -> web.StreamResponse:
        """Handle one connection attempt."""
        response = await serve(request, key, "peer", b"server", self.talk)
        self.finished += 1
        await self._notify()
        return response


@asynccontextmanager
async def serving(key: Keyring = KEY) -> AsyncIterator[Server]:
    server = Server()
    application = web.Application()

    async def handle(request: web.Request) -> web.StreamResponse:
        return await server.serve(request, key)

    application.router.add_get("/v1/peer", handle)
    async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
        server.port = address.port
        try:
            yield server
        finally:
            for link in server.links:
                link.close()


async def dial(
    session: aiohttp.ClientSession,
    address: HostPort,
    key: Keyring = KEY,
    purpose: Purpose = "peer",
) -> Link:
    async with asyncio.timeout(DEADLINE_S):
        return await connect(session, address, key, purpose, b"client")
