"""Authenticated links over real sockets: delivery, wrong secrets, corruption and timeouts."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import aiohttp
import pytest
from aiohttp import web

from swarmcache.engine.net import link as link_module
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.link import Link, client_session, connect, connect_to_node, serve
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.engine.wire.control import MESSAGE_MAX_BYTES
from swarmcache.errors import (
    AuthenticationFailed,
    BadMessage,
    PeerHangs,
    PeerUnavailable,
    SwarmcacheError,
)
from swarmcache.values.units import HostPort
from tests.support.engine.wire.links import DEADLINE_S, KEY, dial, serving

OTHER_KEY = Keyring([ClusterKey.from_secret(b"the secret of that cluster")])


@pytest.fixture
async def session() -> AsyncIterator[aiohttp.ClientSession]:
    async with client_session() as session:
        yield session


class Tamperer:
    """A TCP proxy that can flip one bit of the client's data, or drop all data."""

    def __init__(self, target: HostPort) -> None:
        self.address = HostPort("127.0.0.1", 0)
        self.flip_next = False
        self.silent = False
        self._target = target
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> asyncio.Server:
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.address = HostPort("127.0.0.1", server.sockets[0].getsockname()[1])
        return server

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(self._target.host, self._target.port)
        self._writers += [writer, far_writer]
        back = asyncio.create_task(self._pass_on(far_reader, writer))
        self._tasks.add(back)
        await self._pass_on(reader, far_writer, may_flip=True)

    async def _pass_on(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        may_flip: bool = False,
    ) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if self.silent:
                    continue
                if may_flip and self.flip_next:
                    data = data[:-1] + bytes([data[-1] ^ 1])
                writer.write(data)
                await writer.drain()
        if not self.silent:
            writer.close()

    def cut(self) -> None:
        """Reset every connection."""
        for writer in self._writers:
            writer.transport.abort()


@asynccontextmanager
async def tampering(target: HostPort) -> AsyncIterator[Tamperer]:
    tamperer = Tamperer(target)
    server = await tamperer.start()
    try:
        yield tamperer
    finally:
        tamperer.cut()
        server.close()
        await server.wait_closed()


@pytest.mark.slow
async def test_more_links_than_aiohttps_default_limit_can_be_open(
    session: aiohttp.ClientSession,
) -> None:
    count = 101  # the partners of three torrents
    async with serving() as server:
        links = [await dial(session, server.address) for _ in range(count)]
        links[-1].send(b"heard")
        await server.until_received(1)
        for link in links:
            await link.wait_closed()
        await server.until(lambda: server.finished == count)

    assert server.received == [b"heard"]


async def test_messages_arrive_in_order_in_both_directions(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        link = await dial(session, server.address)
        sent = [b"%d" % number * (number % 50) for number in range(2000)]
        for message in sent:
            link.send(message)
        await server.until(lambda: len(server.links) == 1)
        answered: list[bytes] = []
        done = asyncio.Event()

        def take(message: bytes) -> None:
            answered.append(message)
            if len(answered) == len(sent):
                done.set()

        receiving = asyncio.create_task(link.receive(take))
        for message in sent:
            server.links[0].send(message)
        async with asyncio.timeout(DEADLINE_S):
            await done.wait()
        await server.until_received(len(sent))
        await link.wait_closed()
        await receiving
        await server.until(lambda: server.finished == 1)

    assert server.received == sent
    assert answered == sent
    assert server.ends == [None]
    assert link.identity == b"server"
    assert server.links[0].identity == b"client"


async def test_messages_larger_than_a_batch_arrive(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        link = await dial(session, server.address)
        sent = [bytes([number]) * MESSAGE_MAX_BYTES for number in range(4)]
        for message in sent:
            link.send(message)
        await server.until(lambda: len(server.links) == 1)
        answered: list[bytes] = []
        done = asyncio.Event()
        server.links[0].send(b"x" * MESSAGE_MAX_BYTES)
        server.links[0].send(b"done")
        receiving = asyncio.create_task(
            link.receive(
                lambda message: done.set() if message == b"done" else answered.append(message)
            )
        )
        async with asyncio.timeout(DEADLINE_S):
            await done.wait()
        link.send(b"end")
        server.links[0].send(b"more")
        await server.until_received(5)
        await link.wait_closed()
        await receiving

    assert server.received == [*sent, b"end"]


async def test_a_client_without_the_secret_is_refused(
    session: aiohttp.ClientSession, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(OTHER_KEY) as server:
        with pytest.raises(AuthenticationFailed):
            await dial(session, server.address)
        await server.until(lambda: server.finished == 1)

    assert server.links == []
    assert "another secret" in caplog.text


@pytest.mark.parametrize("code", [aiohttp.WSCloseCode.OK, aiohttp.WSCloseCode.TRY_AGAIN_LATER])
async def test_a_server_that_stops_waiting_is_not_said_to_have_another_secret(session, code):
    async def give_up(request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        await socket.close(code=code)
        return socket

    application = web.Application()
    application.router.add_get("/v1/peer", give_up)
    async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
        with pytest.raises(PeerUnavailable, match="gave up the handshake"):
            await dial(session, address)


async def test_a_client_that_stops_waiting_is_not_said_to_have_another_secret(
    session, monkeypatch, caplog
):
    async def time_out(socket, *_):
        limit.reschedule(0)
        await asyncio.Event().wait()

    monkeypatch.setattr(link_module, "_initiate", time_out)
    async with serving() as server:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await dial(session, server.address)
        await server.until(lambda: server.finished == 1)

    assert "gave up the handshake" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.slow
async def test_a_client_without_a_handshake_is_refused(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        socket = await session.ws_connect(f"http://{server.address}/v1/peer")
        await socket.send_bytes(b"let me in")
        await server.until(lambda: server.finished == 1)
        await socket.close()

    assert server.links == []


async def test_a_server_that_fails_authentication_is_refused(
    session: aiohttp.ClientSession,
) -> None:
    async def echo(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for frame in socket:
            await socket.send_bytes(frame.data)
        return socket

    application = web.Application()
    application.router.add_get("/v1/peer", echo)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        with pytest.raises((AuthenticationFailed, BadMessage)):
            await dial(session, HostPort("127.0.0.1", runner.addresses[0][1]))
    finally:
        await runner.cleanup()


@pytest.mark.slow
async def test_a_bit_flipped_on_the_way_breaks_the_connection(
    session: aiohttp.ClientSession,
) -> None:
    async with serving() as server, tampering(server.address) as tamperer:
        link = await dial(session, tamperer.address)
        await server.until(lambda: len(server.links) == 1)
        tamperer.flip_next = True

        link.send(b"delete nothing")
        await server.until(lambda: server.finished == 1)
        await link.wait_closed()

    assert isinstance(server.ends[0], AuthenticationFailed)
    assert server.received == []


async def test_a_bit_flipped_during_the_handshake_fails_it(session: aiohttp.ClientSession) -> None:
    async with serving() as server, tampering(server.address) as tamperer:
        tamperer.flip_next = True

        with pytest.raises(SwarmcacheError):
            await dial(session, tamperer.address)

    assert server.links == []


async def test_a_reset_connection_raises_peer_unavailable(
    session: aiohttp.ClientSession,
) -> None:
    async with serving() as server, tampering(server.address) as tamperer:
        link = await dial(session, tamperer.address)
        await server.until(lambda: len(server.links) == 1)
        tamperer.cut()

        with pytest.raises(PeerUnavailable):
            async with asyncio.timeout(DEADLINE_S):
                await link.receive(lambda _: None)
        await server.until(lambda: server.finished == 1)
        await link.wait_closed()

    assert isinstance(server.ends[0], PeerUnavailable)


async def test_a_ping_timeout_raises_peer_hangs(
    session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "PING_S", 0.05)
    async with serving() as server, tampering(server.address) as tamperer:
        link = await dial(session, tamperer.address)
        await server.until(lambda: len(server.links) == 1)
        tamperer.silent = True

        with pytest.raises(PeerHangs, match="does not answer"):
            async with asyncio.timeout(DEADLINE_S):
                await link.receive(lambda _: None)
        await server.until(lambda: server.finished == 1)
        await link.wait_closed()

    assert isinstance(server.ends[0], PeerHangs)


async def test_a_closed_port_is_unavailable(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        address = server.address

    with pytest.raises(PeerUnavailable):
        await dial(session, address)


async def test_an_invalid_host_name_is_unavailable(session: aiohttp.ClientSession) -> None:
    with pytest.raises(PeerUnavailable, match=r"a\.\.b:1: "):
        await dial(session, HostPort("a..b", 1))
    with pytest.raises(BadMessage, match=r"a\.\.b:1"):
        await connect_to_node(session, "a..b:1", KEY, "peer", b"")


async def test_a_server_of_another_kind_is_unavailable(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        with pytest.raises(PeerUnavailable):
            await dial(session, server.address, purpose="tracker")


async def test_redirects_are_refused(
    session: aiohttp.ClientSession,
) -> None:
    asked: list[str] = []

    async def handle(request: web.Request) -> web.StreamResponse:
        asked.append(request.path)
        raise web.HTTPFound("/another/server")

    application = web.Application()
    application.router.add_get("/{path:.*}", handle)
    async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
        with pytest.raises(PeerUnavailable, match="replied with a redirect"):
            await dial(session, address)

    assert asked == ["/v1/peer"]


@pytest.mark.slow
async def test_a_silent_server_times_out(
    session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "HANDSHAKE_S", 0.2)

    async def silent(request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse(autoclose=False)
        await socket.prepare(request)
        await asyncio.Event().wait()
        return socket

    application = web.Application()
    application.router.add_get("/v1/peer", silent)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    limits_s, timeout = [], asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda s: limits_s.append(s) or timeout(s))
    try:
        with pytest.raises(PeerUnavailable, match="does not answer"):
            await dial(session, HostPort("127.0.0.1", runner.addresses[0][1]))
        assert 0.2 in limits_s
    finally:
        await runner.cleanup()


@pytest.mark.slow
async def test_a_slow_reader_is_disconnected(
    session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_module, "BACKLOG_MAX_BYTES", 2 * MESSAGE_MAX_BYTES)
    sent_count = 3
    async with serving() as server:
        link = await dial(session, server.address)
        await server.until(lambda: len(server.links) == 1)
        slow = server.links[0]

        # The client does not read. Without the limit, all of this would wait for it.
        for _ in range(sent_count):
            slow.send(bytes(MESSAGE_MAX_BYTES))

        received: list[bytes] = []
        async with asyncio.timeout(DEADLINE_S):
            await link.receive(received.append)  # returns once the server has closed the link
        await link.wait_closed()

    assert len(received) < sent_count


async def test_a_sender_can_wait_for_the_queue_to_drain(
    session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = [bytes([number]) * 100_000 for number in range(20)]
    monkeypatch.setattr(link_module, "BACKLOG_MAX_BYTES", 150_000)  # two would close the link
    async with serving() as server:
        link = await dial(session, server.address)
        async with asyncio.timeout(DEADLINE_S):
            for message in messages:
                link.send(message)
                await link.drained()
        await server.until_received(len(messages))

        link.send(b"never sent")
        await link.wait_closed()
        async with asyncio.timeout(DEADLINE_S):
            await link.drained()

    assert server.received == messages


async def test_a_delayed_message_leaves_with_the_next_one_or_after_its_delay(
    session: aiohttp.ClientSession,
) -> None:
    async with serving() as server:
        link, other = [await dial(session, server.address) for _ in range(2)]
        await server.until(lambda: len(server.links) == 2)
        link.send(b"patient", delay_max_s=3600)
        other.send(b"alone", delay_max_s=0.01)
        await server.until_received(1)
        link.send(b"urgent")
        await server.until_received(3)
        link.send(b"last", delay_max_s=3600)
        link.finish()
        await server.until_received(4)
        await link.wait_closed()
        await other.wait_closed()

    assert server.received == [b"alone", b"patient", b"urgent", b"last"]


@pytest.mark.slow
async def test_sending_resumes_after_a_full_socket(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        link = await dial(session, server.address)
        sent = [bytes([number]) * MESSAGE_MAX_BYTES for number in range(32)]
        for message in sent:
            link.send(message)
        link.finish()
        await server.until(lambda: server.finished == 1)
        await link.wait_closed()

    assert server.received == sent
    assert server.ends == [None]


async def test_messages_on_a_closed_link_are_dropped(session: aiohttp.ClientSession) -> None:
    async with serving() as server:
        link = await dial(session, server.address)
        await link.wait_closed()
        link.send(b"too late")
        await server.until(lambda: server.finished == 1)

    assert server.received == []
    assert server.ends == [None]


async def test_a_disconnect_before_the_upgrade_logs_one_line(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tries = iter([ConnectionResetError("Cannot write to closing transport")])

    async def gone(socket: web.WebSocketResponse, request: web.Request) -> None:
        for error in tries:
            raise error  # only once: aiohttp calls it again for the handler's response

    monkeypatch.setattr(web.WebSocketResponse, "prepare", gone)
    async with serving() as server, asyncio.timeout(DEADLINE_S):
        reader, writer = await asyncio.open_connection(server.address.host, server.address.port)
        with caplog.at_level(logging.INFO):
            writer.write(b"GET /v1/peer HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            await reader.read()
        writer.close()
    assert [record.name for record in caplog.records] == ["swarmcache.engine.net.link"]


async def test_a_connection_ends_when_its_secret_is_withdrawn_and_not_before(
    session: aiohttp.ClientSession,
) -> None:
    old, new = ClusterKey.from_secret(b"the old secret"), ClusterKey.from_secret(b"the new secret")
    keyring = Keyring([old, new])
    async with serving(keyring) as server:
        link = await dial(session, server.address, Keyring([old]))
        link.send(b"before")
        await server.until_received(1)
        keyring.replace([new, old])
        link.send(b"meanwhile")
        await server.until_received(2)

        keyring.replace([new])
        link.send(b"afterwards")
        await server.until(lambda: server.finished == 1)
        await link.wait_closed()

    assert isinstance(server.ends[0], AuthenticationFailed)
    assert server.received == [b"before", b"meanwhile"]


async def test_a_tracker_link_carries_the_status_of_a_large_cluster() -> None:
    state = bytes(8 * MESSAGE_MAX_BYTES)

    async def send_state(link: Link) -> None:
        link.send(state)
        await link.drained()
        await link.receive(lambda _: None)

    async def handle(request: web.Request) -> web.StreamResponse:
        return await serve(request, KEY, "tracker", b"server", send_state)

    application = web.Application()
    application.router.add_get("/v1/tracker", handle)
    async with (
        serving_http(application, HostPort("127.0.0.1", 0)) as address,
        client_session() as session,
    ):
        link = await connect(session, address, KEY, "tracker", b"node")
        received: list[bytes] = []

        def take(message: bytes) -> None:
            received.append(message)
            link.finish()

        async with asyncio.timeout(DEADLINE_S):
            await link.receive(take)
        await link.wait_closed()
    assert received == [state]
