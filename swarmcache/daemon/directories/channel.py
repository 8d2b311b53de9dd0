"""The daemon's end of a session: frames, tasks and the client's leases.

The client is not trusted: every size is bounded, and it gets no reply that it has not asked for.

Invariant: ``read_pack`` returns or raises only when the client has stopped reading, or is silent
and its last deadline has passed.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import socket
from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from swarmcache.clock import now_s
from swarmcache.core.directories.snapshot import Segment
from swarmcache.core.node.writes import PIECE_S
from swarmcache.errors import BadMessage, LeaseExpired, SourceChanged, SourceFailed
from swarmcache.protocol.directories import (
    FROM_CLIENT_MAX_BYTES,
    HEADER,
    Alive,
    FromClient,
    Message,
    Open,
    ReadPack,
    Reply,
    Task,
    Tick,
    encode_frame,
)

TICK_S = 0.25
# How far ahead a client may read. A node's lease always has 1.5 s left while the tracker answers.
GRANT_S = 1.0
# A client that is silent for this long loses its leases, and after ``SILENCE_MAX_S`` its session.
UNRESPONSIVE_S = 3.0
SILENCE_MAX_S = 30.0
RECEIVE_BYTES = 1 << 20
ERROR_CHARACTERS_MAX = 512  # it may go to the tracker


@dataclass(slots=True)
class _Pending:
    reply: asyncio.Future[tuple[Reply, bytes]]
    payload_max_bytes: int


@dataclass(slots=True)
class PackLease:
    """``valid_at(time)``: whether the lease lasts until then. ``progressed()`` extends it."""

    valid_at: Callable[[float], bool]
    progressed: Callable[[], object]
    granted_until_s: float = -math.inf


class Channel:
    """``stepped_s``: when ``Alive.steps`` last grew. ``threads``: see ``Task``."""

    def __init__(self, sock: socket.socket) -> None:
        self.stepped_s = -math.inf
        self._steps = 0
        self.threads = 1
        self._socket = sock
        self._loop = asyncio.get_running_loop()
        self._sending = asyncio.Lock()
        self._numbers = itertools.count()
        self._pending: dict[int, _Pending] = {}
        self._leases: dict[int, PackLease] = {}
        self._cancelled: list[int] = []
        self._heard_s = now_s()
        self._clock_ahead_s = -math.inf  # a lower bound for the client's clock minus this one
        self._client_left = False
        self._ended = False

    async def open(self) -> Open:
        """Raises BadMessage, OSError."""
        async with asyncio.timeout(SILENCE_MAX_S):
            message, payload_bytes = await self._receive()
        if not isinstance(message, Open) or payload_bytes:
            raise BadMessage("the session does not begin with an open message")
        self._clock_ahead_s = message.clock_s - now_s()
        return message

    def end(self) -> None:
        """No more replies will be read."""
        self._ended = True
        for pending in self._pending.values():
            pending.reply.cancel()

    async def listen(self) -> None:
        """Receive until the client leaves. Raises BadMessage, OSError."""
        while True:
            message, payload_bytes = await self._receive()
            pending = self._pending.get(message.task) if isinstance(message, Reply) else None
            if payload_bytes > (pending.payload_max_bytes if pending else 0):
                raise BadMessage("the client sent more data than was requested")
            payload = await self._read(payload_bytes)
            if isinstance(message, Alive):
                if message.steps != self._steps:
                    self._steps, self.stepped_s = message.steps, now_s()
                    # The packs share the client's threads, so one may wait for the others.
                    for lease in self._leases.values():
                        lease.progressed()
                self._clock_ahead_s = max(self._clock_ahead_s, message.clock_s - now_s())
            elif isinstance(message, Reply) and pending is not None:
                del self._pending[message.task]
                if not pending.reply.done():
                    pending.reply.set_result((message, payload))

    async def tick(self, progress: Callable[[], Tick]) -> None:
        """Report progress and renew leases until the client is silent. Raises OSError."""
        while now_s() < self._heard_s + SILENCE_MAX_S:
            await asyncio.sleep(TICK_S)
            tick = progress()
            tick.leases = dict.fromkeys(self._cancelled)
            self._cancelled.clear()
            tick.leases |= {task: self._renew(lease) for task, lease in self._leases.items()}
            await self.send(tick)
        raise TimeoutError("the client does not answer")

    async def stall(self, limit_s: float) -> None:
        """Return once the client has made no step for ``limit_s``, counted from now at most."""
        began_s = now_s()
        while (end_s := max(began_s, self.stepped_s) + limit_s) > now_s():
            left_s = end_s - now_s()
            await asyncio.sleep(left_s)

    async def send(self, message: Message, payload: bytes = b"") -> None:
        """Raises OSError."""
        await self._sending.acquire()
        frame = encode_frame(message, len(payload)) + payload
        # Shielded, because half a frame would corrupt the stream.
        await asyncio.shield(self._send_and_unlock(frame))

    async def _send_and_unlock(self, frame: bytes) -> None:
        try:
            async with asyncio.timeout(SILENCE_MAX_S):
                await self._loop.sock_sendall(self._socket, frame)
        except OSError:
            self.end()
        finally:
            self._sending.release()

    async def close(self) -> None:
        """Close the socket once no frame is being sent."""
        self.end()
        self._socket.shutdown(socket.SHUT_RDWR)
        async with self._sending:
            self._socket.close()

    def next_task(self) -> int:
        return next(self._numbers)

    async def run(
        self, task: Task, payload: bytes = b"", reply_max_bytes: int = 0
    ) -> tuple[Reply, bytes]:
        """Have the client carry out a task. Raises SourceChanged, SourceFailed."""
        if self._ended:
            raise SourceFailed("the client has left")
        future: asyncio.Future[tuple[Reply, bytes]] = self._loop.create_future()
        self._pending[task.task] = _Pending(future, reply_max_bytes)
        try:
            await self.send(task, payload)
            await asyncio.wait([future])
        finally:
            future.cancel()  # a late reply is read and dropped
        if future.cancelled():
            raise SourceFailed("the client has left")
        reply, data = future.result()
        if reply.error:
            kind = SourceChanged if reply.changed else SourceFailed
            raise kind(reply.error[:ERROR_CHARACTERS_MAX], reason_code=reply.reason_code)
        return reply, data

    async def read_pack(self, segment: Segment, lease: PackLease) -> bytes:
        """Have the client read a pack. Raises SourceChanged, SourceFailed, LeaseExpired."""
        number = self.next_task()
        task = ReadPack(number, self.threads, self._renew(lease))
        reading = asyncio.ensure_future(self.run(task, segment.data, segment.pack_bytes))
        self._leases[number] = lease
        try:
            while not (await asyncio.wait([reading], timeout=TICK_S))[0]:
                if now_s() > self._heard_s + UNRESPONSIVE_S:
                    raise LeaseExpired("the client fell silent before it had read the pack")
                if not lease.valid_at(now_s()):  # it replies once its reads have returned
                    self._cancel(number)
            _, pack = reading.result()
        finally:
            reading.cancel()
            self._cancel(number)
            if number in self._pending and not self._client_left:
                await asyncio.sleep(lease.granted_until_s + PIECE_S - now_s())
        if len(pack) != segment.pack_bytes:
            raise SourceFailed("the client sent a pack of the wrong size")
        return pack

    def _cancel(self, task: int) -> None:
        """End a lease, and tell the client if it is still reading."""
        if self._leases.pop(task, None) is not None and task in self._pending:
            self._cancelled.append(task)

    def _renew(self, lease: PackLease) -> float:
        """Extend the grant as far as the lease allows; return it on the client's clock."""
        until_s = now_s() + GRANT_S
        if lease.valid_at(until_s):
            lease.granted_until_s = until_s
        return lease.granted_until_s + self._clock_ahead_s

    async def _receive(self) -> tuple[FromClient, int]:
        message_bytes, payload_bytes = HEADER.unpack(await self._read(HEADER.size))
        if message_bytes > FROM_CLIENT_MAX_BYTES:
            raise BadMessage("the client's message is too long")
        try:
            message = msgspec.msgpack.decode(await self._read(message_bytes), type=FromClient)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise BadMessage(f"invalid message from the client: {error}") from error
        return message, payload_bytes

    async def _read(self, size_bytes: int) -> bytes:
        parts = []
        while size_bytes:
            await asyncio.sleep(0)  # ``sock_recv`` does not yield while there is data
            parts.append(await self._loop.sock_recv(self._socket, min(size_bytes, RECEIVE_BYTES)))
            if not parts[-1]:
                self._client_left = True
                raise ConnectionResetError("the client has left")
            self._heard_s = now_s()
            size_bytes -= len(parts[-1])
        return b"".join(parts)
