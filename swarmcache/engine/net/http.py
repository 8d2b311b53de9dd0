"""An HTTP server that limits unauthenticated connections in number, time and bytes.

aiohttp alone keeps an idle connection, or one with an incomplete request, open forever.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from aiohttp import web

from swarmcache.engine.net.lifecycle import bind
from swarmcache.engine.net.unauthenticated import Unauthenticated
from swarmcache.values.units import HostPort

log = logging.getLogger(__name__)

# Twice link.py's HANDSHAKE_S, which starts only once the request is complete.
AUTH_TIMEOUT_S = 10.0
# All nodes may connect together after a tracker restart, so this equals the tracker's listen
# backlog. More handshakes than this would not finish before they time out.
UNAUTHENTICATED_MAX = 4096

# Headers and handshake take a few KiB. Later frames may have megabytes each, which thousands of
# unauthenticated connections must not be able to occupy.
UNAUTHENTICATED_MAX_BYTES = 64 << 10

# A flood of new connections takes this many loop iterations to displace a pending handshake.
HANDSHAKE_ITERATIONS = 64
ACCEPT_RETRY_S = 0.5

UNAUTHENTICATED = web.AppKey("unauthenticated", Unauthenticated[web.RequestHandler])


class _Connection(web.RequestHandler):
    """Counts as unauthenticated until it closes or ``mark_authenticated`` is called."""

    __slots__ = ("_received_bytes", "_unauthenticated")

    def __init__(
        self, server: web.Server, unauthenticated: Unauthenticated[web.RequestHandler]
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # as for AppRunner: nothing is logged
        )
        self._unauthenticated = unauthenticated
        self._received_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._unauthenticated.add(self)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self in self._unauthenticated:
            self._received_bytes += len(data)
            if self._received_bytes > UNAUTHENTICATED_MAX_BYTES and self.transport is not None:
                self.transport.pause_reading()  # until it authenticates or is closed

    def connection_lost(self, exc: BaseException | None) -> None:
        self._unauthenticated.discard(self)
        super().connection_lost(exc)


class _Acceptor:
    """Accepts up to ``batch`` connections per loop iteration.

    uvloop's own server accepts only one. A busy tracker, whose iterations take 10 ms, would admit
    100 nodes per second, and the others would time out in the listen queue.
    """

    def __init__(
        self, listener: socket.socket, protocol: Callable[[], asyncio.Protocol], batch: int
    ) -> None:
        self._listener = listener
        self._protocol = protocol
        self._batch = batch
        self._loop = asyncio.get_running_loop()
        self._starting: set[asyncio.Task[None]] = set()
        self._retry: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        self._watch()

    async def close(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        await asyncio.gather(*self._starting)

    def _watch(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        for _ in range(self._batch):
            try:
                sock, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:  # usually no free file descriptor
                log.error("cannot accept connections, and will retry: %s", error)
                self._loop.remove_reader(self._listener.fileno())
                self._retry = self._loop.call_later(ACCEPT_RETRY_S, self._watch)
                return
            task = self._loop.create_task(self._start(sock))
            self._starting.add(task)
            task.add_done_callback(self._starting.discard)

    async def _start(self, sock: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._protocol, sock)
        except OSError as error:
            log.debug("a new connection failed: %s", error)
            sock.close()


def _abort(connection: web.RequestHandler) -> None:
    if connection.transport is not None:
        connection.transport.abort()


def mark_authenticated(request: web.Request) -> None:
    """Lift the limits from the connection of this request."""
    request.app[UNAUTHENTICATED].discard(request.protocol)
    request.protocol.resume_reading()  # messages may follow the proof immediately


@asynccontextmanager
async def serving_on(
    listener: socket.socket, application: web.Application, backlog: int
) -> AsyncIterator[None]:
    """Serve until the end of the block. Raises OSError.

    Handlers call ``mark_authenticated`` to keep their connection open.
    """
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A quarter each for this port and the metrics port, half for authenticated connections.
    count_max = min(UNAUTHENTICATED_MAX, descriptors // 4)
    unauthenticated = application[UNAUTHENTICATED] = Unauthenticated(
        count_max, AUTH_TIMEOUT_S, _abort
    )
    runner = web.AppRunner(application, shutdown_timeout=1.0)
    await runner.setup()
    server = runner.server
    assert server is not None, "it was just set up"
    try:
        listener.listen(backlog)
        batch = max(count_max // HANDSHAKE_ITERATIONS, 1)
        acceptor = _Acceptor(listener, lambda: _Connection(server, unauthenticated), batch)
        try:
            yield
        finally:
            await acceptor.close()
    finally:
        await runner.cleanup()


@asynccontextmanager
async def serving_http(
    application: web.Application, listen: HostPort, backlog: int = 128
) -> AsyncIterator[HostPort]:
    """Bind, serve as ``serving_on`` does, and yield the bound address. Raises OSError."""
    with bind(listen) as listener:
        async with serving_on(listener, application, backlog):
            yield HostPort(listen.host, int(listener.getsockname()[1]))
