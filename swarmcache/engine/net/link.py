"""An authenticated control connection between a node and the tracker, or between two nodes.

It is a WebSocket (aiohttp) that starts with the handshake of ``wire/auth.py``. Every later
frame carries a MAC or is encrypted. It is a batch of all queued messages, so a burst of small
messages costs one system call. Chunk data uses separate connections (``data.py``).

Limits: ``HANDSHAKE_S`` for the handshake, ``BATCH_BYTES`` plus one message per batch, and
``BACKLOG_MAX_BYTES`` of unsent messages, beyond which the connection is closed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress

import aiohttp
import msgspec
from aiohttp import web

from swarmcache.engine.net.http import mark_authenticated
from swarmcache.engine.wire.auth import NONCE_BYTES, Acceptor, Initiator, Keyring, Purpose
from swarmcache.engine.wire.control import MESSAGE_MAX_BYTES, NodeAddress, Refused, encode
from swarmcache.engine.wire.records import Ciphers
from swarmcache.errors import (
    AuthenticationFailed,
    BadMessage,
    Incompatible,
    PeerHangs,
    PeerUnavailable,
    SwarmcacheError,
)
from swarmcache.system.service.event_loop import run_eagerly
from swarmcache.values.units import HostPort

log = logging.getLogger(__name__)

HANDSHAKE_S = 5.0
# Allows for one lost SYN, which is retransmitted after a second.
CONNECT_S = 1.5
PING_S = 5.0
BATCH_BYTES = MESSAGE_MAX_BYTES
FRAME_MAX_BYTES = BATCH_BYTES + MESSAGE_MAX_BYTES + 4096
# The tracker sends the cluster status in one message: 2 MB for 10,000 nodes, and 2 MB more for
# 12,000 active downloads.
STATE_MAX_BYTES = 32 << 20
BACKLOG_MAX_BYTES = 64 << 20

_encode_batch = msgspec.msgpack.Encoder().encode
_batch_decoder: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(list[bytes])

# Called with the identity of a side that cannot work with this one. What it returns is sent to
# that side, which may be unable to tell the cause by itself.
Reject = Callable[[bytes, Incompatible], Refused | None]

_BINARY = aiohttp.WSMsgType.BINARY
_CLOSED = (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.CLOSED)
# The close code of a side that has stopped waiting for a handshake.
_GAVE_UP = aiohttp.WSCloseCode.TRY_AGAIN_LATER
# ``tcpi_last_data_recv`` of ``struct tcp_info`` in linux/tcp.h, in milliseconds.
_LAST_DATA_RECV = struct.Struct("=52xI")
# The loop's clock counts milliseconds, so it would spin while it waits for a smaller remainder.
PING_SLACK_S = 0.002

WebSocket = aiohttp.ClientWebSocketResponse | web.WebSocketResponse


class Link:
    """An open connection. ``identity`` is the authenticated identity of the other side."""

    def __init__(self, websocket: WebSocket, keyring: Keyring, side: Initiator | Acceptor) -> None:
        self.identity = side.peer_identity
        self._socket = websocket
        self._keyring = keyring
        self._key = side.key
        self._keys = side.session_keys()
        self.encrypted = isinstance(self._keys, Ciphers)
        self.peer_encryption = side.peer_encryption
        self._queue: list[bytes] = []
        self._queued_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._writing = False  # ``_write`` is scheduled or running
        self._delayed: asyncio.TimerHandle | None = None
        self._idle: asyncio.Event | None = None  # exists while a task waits for ``_write``
        self._closing: asyncio.Task[None] | None = None
        self._keepalive = Keepalive(websocket, PING_S)

    @property
    def remote(self) -> str:
        """The host of the other side, for messages."""
        host, *_ = self._socket.get_extra_info("peername") or ("a disconnected host",)
        return str(host)

    def send(self, message: bytes, delay_max_s: float = 0.0) -> None:
        """Queue a message. Never blocks.

        It may wait ``delay_max_s`` to share a frame with later messages. The order is kept.
        """
        if self._closing is not None:
            return
        self._queue.append(message)
        self._queued_bytes += len(message)
        if self._queued_bytes > BACKLOG_MAX_BYTES:
            log.warning("closing a connection whose other end reads too slowly")
            self.close()
        elif not delay_max_s:
            self._write_soon()
        elif self._delayed is None and not self._writing:
            self._delayed = self._loop.call_later(delay_max_s, self._write_soon)

    async def drained(self) -> None:
        """Wait until the queue is empty or the connection has ended."""
        if self._queue and self._closing is None:
            await self._written()

    async def receive(self, handle: Callable[[bytes], None]) -> None:
        """Pass every message to ``handle``, in order, until the connection ends.

        Returns after an orderly close. Raises BadMessage or AuthenticationFailed on a protocol
        violation, PeerUnavailable if the connection breaks, and PeerHangs if a ping times out.
        """
        try:
            while (frame := await self._socket.receive()).type is _BINARY:
                self._keepalive.heard_s = self._loop.time()
                if self._key not in self._keyring.accepted:
                    raise AuthenticationFailed("the secret of this connection was withdrawn")
                for message in _decode_batch(self._keys.open(frame.data)):
                    handle(message)
        except aiohttp.ClientError as error:
            raise PeerUnavailable(str(error)) from error
        if self._keepalive.timed_out:
            raise PeerHangs("the other side does not answer pings")
        if frame.type not in _CLOSED:
            raise BadMessage("expected a binary frame")
        if self._closing is None and self._socket.close_code != aiohttp.WSCloseCode.OK:
            raise PeerUnavailable("the connection broke")

    @property
    def timed_out(self) -> bool:
        """Whether the connection has ended because the other side did not answer pings."""
        return self._keepalive.timed_out

    def close(self) -> None:
        """Close now and discard queued messages."""
        self._queue.clear()
        self.finish()

    def finish(self) -> None:
        """Close once all queued messages are sent."""
        if self._closing is None:
            self._closing = self._loop.create_task(self._close())
            self._wake_waiters()

    async def wait_closed(self) -> None:
        """Close, and wait until the socket is closed."""
        self.close()
        assert self._closing is not None
        await self._closing

    async def _close(self) -> None:
        try:
            if self._queue or self._writing:
                await self._written()
        finally:
            await self._socket.close()
            self._keepalive.stop()

    async def _written(self) -> None:
        """Start writing the queue, and wait until that ends or the link begins to close."""
        self._write_soon()
        self._idle = self._idle or asyncio.Event()
        await self._idle.wait()

    def _write_soon(self) -> None:
        if not self._writing:
            self._writing = True
            self._loop.call_soon(self._start_writing)

    def _start_writing(self) -> None:
        if self._delayed is not None:
            self._delayed.cancel()
            self._delayed = None
        run_eagerly(self._write())  # a task per link would cost more than the send

    async def _write(self) -> None:
        try:
            while self._queue:
                await self._socket.send_bytes(self._keys.seal(_encode_batch(self._take())))
        except (ConnectionError, aiohttp.ClientError) as error:
            log.debug("sending failed: %s", error)
            self.close()
        finally:
            self._writing = False
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        if self._idle is not None:
            self._idle.set()
            self._idle = None

    def _take(self) -> list[bytes]:
        """Dequeue the next batch."""
        if self._queued_bytes <= BATCH_BYTES:
            batch, self._queue, self._queued_bytes = self._queue, [], 0
            return batch
        size_bytes = 0
        count = 0
        while count < len(self._queue) and size_bytes < BATCH_BYTES:
            size_bytes += len(self._queue[count])
            count += 1
        batch, self._queue = self._queue[:count], self._queue[count:]
        self._queued_bytes -= size_bytes
        return batch


def client_session() -> aiohttp.ClientSession:
    """Create the session for ``connect``. The caller must close it.

    It has no connection limit: each torrent adds up to ``peers_max`` partners, and aiohttp's
    default would block the 101st. It refuses redirects, which come before authentication: any
    process can bind the port of a stopped daemon and redirect it to a local server that trusts
    root's requests.
    """
    no_redirects = aiohttp.TraceConfig()
    no_redirects.on_request_redirect.append(_refuse_redirect)
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        trace_configs=[no_redirects],
    )


async def _refuse_redirect(
    _: aiohttp.ClientSession, __: object, redirect: aiohttp.TraceRequestRedirectParams
) -> None:
    redirect.response.close()
    raise aiohttp.ClientError("the server replied with a redirect")


async def connect(
    session: aiohttp.ClientSession,
    address: HostPort,
    keyring: Keyring,
    purpose: Purpose,
    identity: bytes,
    *,
    timeout_s: float | None = None,
) -> Link:
    """Connect to a tracker or a node. The TCP connection may take ``CONNECT_S``, and everything
    together ``timeout_s`` (default ``HANDSHAKE_S``).

    Raises PeerUnavailable if it is unreachable, PeerHangs if only its kernel responds,
    AuthenticationFailed if it has another secret, Incompatible, and BadMessage if it speaks
    another protocol.
    """
    frame_max_bytes = STATE_MAX_BYTES if purpose in ("tracker", "stand-in") else FRAME_MAX_BYTES
    try:
        async with asyncio.timeout(timeout_s or HANDSHAKE_S):
            websocket = await session.ws_connect(
                f"http://{address}/v1/{purpose}", max_msg_size=frame_max_bytes
            )
            return await _closing_on_error(
                websocket, _initiate(websocket, keyring, purpose, identity)
            )
    except aiohttp.WSServerHandshakeError as error:
        raise PeerUnavailable(f"{address} is no swarmcache {purpose}") from error
    except aiohttp.ServerTimeoutError as error:
        raise PeerUnavailable(f"{address} does not answer") from error
    except TimeoutError as error:
        raise PeerHangs(f"{address} does not answer") from error
    except (aiohttp.ClientError, OSError, UnicodeError) as error:  # UnicodeError: invalid host name
        raise PeerUnavailable(f"{address}: {_strerror(error)}") from error


def _strerror(error: Exception) -> str:
    """The usual ``strerror`` text instead of aiohttp's long one."""
    if not isinstance(error, OSError) or not error.errno:
        return str(error)
    return os.strerror(error.errno) if error.errno > 0 else str(error.strerror)


async def connect_to_node(
    session: aiohttp.ClientSession,
    node: str,
    keyring: Keyring,
    purpose: Purpose,
    identity: bytes,
    *,
    timeout_s: float | None = None,
) -> Link:
    """``connect`` to a node's advertised address. Also raises BadMessage if that is invalid."""
    address = address_of(node)
    return await connect(session, address, keyring, purpose, identity, timeout_s=timeout_s)


def address_of(node: str) -> HostPort:
    """Parse a node's advertised address. Raises BadMessage if it is invalid."""
    try:
        return HostPort.parse(node)
    except ValueError as error:
        raise BadMessage(f"not an address: {node!r}") from error


async def node_behind(link: Link) -> NodeAddress:
    """The authenticated node at the other end. If it is not a node, closes the link and raises
    BadMessage."""
    try:
        return msgspec.msgpack.decode(link.identity, type=NodeAddress)
    except msgspec.MsgspecError as error:
        await link.wait_closed()
        raise BadMessage(f"the other side is not a node: {error}") from error


async def serve(
    request: web.Request,
    keyring: Keyring,
    purpose: Purpose,
    identity: bytes,
    talk: Callable[[Link], Awaitable[None]],
    reject: Reject | None = None,
) -> web.StreamResponse:
    """Accept a link in a request handler of ``http.py`` and run ``talk`` on it.

    A protocol violation or an incompatible side closes the connection and logs one line.
    """
    websocket = web.WebSocketResponse(max_msg_size=FRAME_MAX_BYTES, compress=False, timeout=1.0)
    try:
        await websocket.prepare(request)
        link = await _accept_in_time(
            websocket, _accept(websocket, keyring, purpose, identity, reject)
        )
        mark_authenticated(request)
        await talk(link)
    except SwarmcacheError as error:
        log.warning("%s: %s", request.remote, error)
    except (ConnectionError, aiohttp.ClientError) as error:
        log.info("%s disconnected before the handshake: %s", request.remote, error)
        if not websocket.prepared:
            return web.Response()  # never read, but aiohttp needs one to finish
    return websocket


async def _accept_in_time(websocket: web.WebSocketResponse, handshake: Awaitable[Link]) -> Link:
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            return await _closing_on_error(websocket, handshake)
    except TimeoutError as error:
        raise PeerUnavailable("the connecting side did not authenticate in time") from error


async def _closing_on_error(websocket: WebSocket, handshake: Awaitable[Link]) -> Link:
    try:
        return await handshake
    except asyncio.CancelledError:  # usually by a timeout
        await websocket.close(code=_GAVE_UP)
        raise
    except (SwarmcacheError, TypeError):
        await websocket.close()
        raise


async def _initiate(
    websocket: aiohttp.ClientWebSocketResponse, keyring: Keyring, purpose: Purpose, identity: bytes
) -> Link:
    """Run the connecting side of the handshake."""
    side = Initiator(keyring, purpose, os.urandom(NONCE_BYTES), identity)
    await websocket.send_bytes(side.first())
    await _exchange(websocket, side)
    return Link(websocket, keyring, side)


async def _accept(
    websocket: web.WebSocketResponse,
    keyring: Keyring,
    purpose: Purpose,
    identity: bytes,
    reject: Reject | None,
) -> Link:
    """Run the accepting side of the handshake, and send any refusal that ``reject`` returns."""
    side = Acceptor(keyring, purpose, os.urandom(NONCE_BYTES), identity)
    await _exchange(websocket, side)
    try:
        return Link(websocket, keyring, side)
    except Incompatible as why:
        if reject is not None and (refusal := reject(side.peer_identity, why)) is not None:
            with suppress(ConnectionError):  # it has found the cause too, and left
                await websocket.send_bytes(side.seal_refusal(_encode_batch([encode(refusal)])))
        raise


async def _exchange(websocket: WebSocket, side: Initiator | Acceptor) -> None:
    while not side.done:
        answer = side.handle(await _receive_frame(websocket, side))
        if answer is not None:
            await websocket.send_bytes(answer)


async def _receive_frame(websocket: WebSocket, side: Initiator | Acceptor) -> bytes:
    """The next frame of the handshake. Raises AuthenticationFailed, BadMessage, PeerUnavailable."""
    frame = await websocket.receive()
    if frame.type is _BINARY:
        return bytes(frame.data)
    if frame.type not in _CLOSED:
        raise BadMessage("expected a handshake frame")

    # The acceptor sends the first proof. So only an initiator finds that the secrets differ, and it
    # then closes the connection in an orderly way.
    is_deliberate = frame.type is aiohttp.WSMsgType.CLOSE and frame.data != _GAVE_UP
    if is_deliberate and isinstance(side, Acceptor):
        raise AuthenticationFailed(
            "the other side ended the handshake: does it have another secret or cluster.label?"
        )
    raise PeerUnavailable("the other side gave up the handshake: is one of the two overloaded?")


def _decode_batch(payload: bytes) -> list[bytes]:
    try:
        return _batch_decoder.decode(payload)
    except msgspec.MsgspecError as error:
        raise BadMessage(f"not a batch of messages: {error}") from error


class Keepalive:
    """Pings after ``interval_s`` without incoming data. If none arrives in half that time more, it
    sets ``timed_out`` and shuts the socket down, which ends pending reads and writes.

    aiohttp's ``heartbeat`` option does the same, but schedules a callback for every packet. Here
    the reader only notes the time of each frame. When frames stop, the kernel is asked when data
    last arrived, which includes pongs and parts of a large frame.

    The reader sets ``heard_s`` to the loop's time for each frame.
    """

    def __init__(self, websocket: WebSocket, interval_s: float) -> None:
        self.timed_out = False
        self._websocket = websocket
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self.heard_s = self._loop.time()
        self._timer = self._loop.call_later(interval_s, self._check, None)

    def stop(self) -> None:
        self._timer.cancel()

    def _check(self, pinged_s: float | None) -> None:
        """Measure the silence, and then wait, ping or give up.

        ``pinged_s``: when a ping was just sent.
        """
        now_s, reply_s = self._loop.time(), self._interval_s / 2
        silent_s = now_s - self.heard_s
        due_s = self._interval_s - PING_SLACK_S
        if silent_s >= due_s:
            sock = self._websocket.get_extra_info("socket")
            if sock is None or sock.fileno() < 0:
                return
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
            silent_s = _LAST_DATA_RECV.unpack(info)[0] / 1000

        # Relative to the ping, because this process may have been stopped since the reply came.
        if pinged_s is not None and silent_s > now_s - pinged_s + reply_s:
            self.timed_out = True
            _shut_down(self._websocket.get_extra_info("socket").fileno())
        elif silent_s < due_s:
            self._timer = self._loop.call_later(self._interval_s - silent_s, self._check, None)
        else:
            self._timer = self._loop.call_later(reply_s, self._check, now_s)
            run_eagerly(self._ping())

    async def _ping(self) -> None:
        with suppress(ConnectionError, aiohttp.ClientError):  # the reader reports the end
            await self._websocket.ping()


def _shut_down(descriptor: int) -> None:
    """Shut a socket down by its descriptor. uvloop's transport sockets have no ``shutdown``."""
    sock = socket.socket(fileno=descriptor)
    with suppress(OSError):  # already reset
        sock.shutdown(socket.SHUT_RDWR)
    sock.detach()
