"""Limits on unauthenticated connections to a control port, over real sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager

import pytest
from aiohttp import web

from swarmcache.engine.net import http as http_server
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.link import Link, client_session, connect, serve
from swarmcache.engine.net.metrics import serving_metrics
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.engine.wire.control import MESSAGE_MAX_BYTES
from swarmcache.values.units import HostPort

KEY = Keyring([ClusterKey.from_secret(b"the secret of this cluster")])
ANYWHERE = HostPort("127.0.0.1", 0)
DEADLINE_S = 20.0
NEVER_S = 3600.0

# What a client may send before it stalls; the last one stalls in the handshake.
BEGINNINGS = {
    "nothing": b"",
    "half a line": b"GET /v1/peer HT",
    "half a request": b"GET /v1/peer HTTP/1.1\r\nHost: x\r\n",
    "half a body": b"POST /v1/peer HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n",
    "another route": b"GET /v1/else HTTP/1.1\r\nHost: x\r\n\r\n",
    "no handshake": (
        b"GET /v1/peer HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    ),
}


@asynccontextmanager
async def echoing() -> AsyncIterator[HostPort]:
    """A control port that echoes the messages of authenticated clients."""

    async def talk(link: Link) -> None:
        try:
            await link.receive(link.send)
        finally:
            await link.wait_closed()

    async def handle(request: web.Request) -> web.StreamResponse:
        return await serve(request, KEY, "peer", b"server", talk)

    application = web.Application()
    application.router.add_get("/v1/peer", handle)
    async with serving_http(application, ANYWHERE) as address:
        yield address


@contextmanager
def unauthenticated(address: HostPort, count: int, data: bytes) -> Iterator[list[socket.socket]]:
    with ExitStack() as stack:
        found = []
        for _ in range(count):
            sock = stack.enter_context(
                socket.create_connection((address.host, address.port), timeout=DEADLINE_S)
            )
            sock.sendall(data)
            found.append(sock)
        yield found


def is_closed(sock: socket.socket) -> bool:
    """Whether the server closes the connection, after any data."""
    try:
        while sock.recv(4096):
            pass
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False
    return True


async def echo(link: Link, message: bytes) -> None:
    """Send a message and wait for its echo."""
    back = asyncio.Event()
    receiving = asyncio.create_task(
        link.receive(lambda data: back.set() if data == message else None)
    )
    link.send(message)
    async with asyncio.timeout(DEADLINE_S):
        await back.wait()
    receiving.cancel()


@pytest.mark.parametrize("beginning", BEGINNINGS)
async def test_an_unauthenticated_connection_times_out(
    monkeypatch: pytest.MonkeyPatch, beginning: str
) -> None:
    monkeypatch.setattr(http_server, "AUTH_TIMEOUT_S", 0.1)
    async with echoing() as address:
        with unauthenticated(address, 1, BEGINNINGS[beginning]) as [client]:
            assert await asyncio.to_thread(is_closed, client)


@pytest.mark.parametrize("beginning", BEGINNINGS)
async def test_only_unauthenticated_connections_are_displaced(
    monkeypatch: pytest.MonkeyPatch, beginning: str
) -> None:
    monkeypatch.setattr(http_server, "AUTH_TIMEOUT_S", NEVER_S)
    monkeypatch.setattr(http_server, "UNAUTHENTICATED_MAX", 8)
    async with echoing() as address, client_session() as session:
        with unauthenticated(address, 12, BEGINNINGS[beginning]) as earlier:
            link = await connect(session, address, KEY, "peer", b"node")
            await echo(link, b"the server has seen the proof")
            with unauthenticated(address, 12, BEGINNINGS[beginning]) as later:
                assert await asyncio.to_thread(is_closed, earlier[-1])
                assert await asyncio.to_thread(is_closed, later[0])
                await echo(link, b"still there")
                await link.wait_closed()


@pytest.mark.slow
async def test_little_is_read_before_authentication() -> None:
    """Thousands of connections with one full frame each would exhaust the memory."""
    size_bytes = 2 << 20  # below the frame limit of authenticated connections
    begun = b"\x82\xff" + size_bytes.to_bytes(8, "big") + bytes(4)
    async with echoing() as address:
        with unauthenticated(address, 1, BEGINNINGS["no handshake"] + begun) as [client]:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            client.settimeout(0.2)
            with pytest.raises(TimeoutError):
                await asyncio.to_thread(client.sendall, bytes(size_bytes - 1))


async def test_data_right_after_the_proof_is_read() -> None:
    async with echoing() as address, client_session() as session:
        link = await connect(session, address, KEY, "peer", b"node")
        for _ in range(8):
            link.send(bytes(MESSAGE_MAX_BYTES // 2))
        await echo(link, b"the last one")
        await link.wait_closed()


async def test_an_authenticated_connection_does_not_time_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_server, "AUTH_TIMEOUT_S", 0.5)
    async with echoing() as address, client_session() as session:
        link = await connect(session, address, KEY, "peer", b"node")
        with unauthenticated(address, 1, b"") as [client]:
            assert await asyncio.to_thread(is_closed, client), "it connected after the link"

        await echo(link, b"still there")
        await link.wait_closed()


async def test_the_metrics_port_has_the_same_limits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_server, "AUTH_TIMEOUT_S", NEVER_S)
    monkeypatch.setattr(http_server, "UNAUTHENTICATED_MAX", 8)
    async with serving_metrics("tracker", ANYWHERE, lambda: []) as url:
        address = HostPort.parse(url.split("/")[2])
        asked = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"
        with (
            unauthenticated(address, 12, b"") as silent,
            unauthenticated(address, 1, asked) as [asking],
        ):
            assert await asyncio.to_thread(is_closed, silent[0])
            assert await asyncio.to_thread(is_closed, asking), "it got its response"
