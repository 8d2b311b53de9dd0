"""The daemon's end of the session with a client that caches a directory.

The daemon sends tasks, such as a scan or the read of a pack, and a periodic heartbeat (``Tick``)
with its progress. This module drives ``logic/grants.py``, which decides how long the client may
read.

The client is not trusted: every size is bounded, and no payload is accepted that was not asked for.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import socket
import struct
import weakref
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial

import msgspec
from msgspec import Struct

from swarmcache.directories.logic import grants
from swarmcache.directories.logic.grants import SILENCE_MAX_S, client_left
from swarmcache.engine.logic.groups import READ_MAX_BYTES
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.directories import (
    FROM_CLIENT_MAX_BYTES,
    HEADER,
    Alive,
    EntryUnreadable,
    FromClient,
    InboxMade,
    Message,
    Open,
    ReadPack,
    Reply,
    Task,
    Tick,
    encode_frame,
)
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT, Segment
from swarmcache.errors import BadMessage, SourceChanged, SourceFailed
from swarmcache.system.clock import now_s
from swarmcache.system.files.disk_calls import punch_hole
from swarmcache.system.service.buffers import (
    ReadData,
    new_shared_memory,
    own_buffer,
    private_buffer,
)
from swarmcache.system.service.driver import Driver
from swarmcache.system.service.worker_count import worker_count

RECEIVE_BYTES = 1 << 20
ERROR_CHARACTERS_MAX = 512  # it may go to the tracker

INBOX_BYTES = PACKS_IN_FLIGHT * READ_MAX_BYTES
# The number of free places in an ``Inbox`` that keep their memory pages, plus one for each file
# worker. The others release theirs, so that a request which waits for the disk uses little memory.
WARM_MAX = 1


class _Pending(Struct):
    """A task that awaits its reply.

    ``segment``: the encoded segment if the task is a ``ReadPack``, which only ``Grants`` ends.
    ``place``: that of its pack in the inbox. Without a reply it stays taken until ``close``.
    ``receivers``: limits how many such replies are received at once.
    """

    payload_max_bytes: int
    ended: asyncio.Future[Exception | None]
    segment: bytes | None = None
    place: Place | None = None
    further_threads: int = 0
    receivers: asyncio.Semaphore | None = None
    result: tuple[Reply, memoryview] | None = None

    def end(self, error: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(error)


class ClientChannel:
    """Exchanges frames with one client.

    Call ``open``, run ``serve`` beside the request, and ``close`` in the end.

    The request sets ``threads``, the number of threads for the client's tasks, and ``progress``,
    which makes each tick. It may set ``further_threads``, which apply only to downloads without
    partners, since a bucket throttles many nodes' requests. When the client reports further steps
    of work, ``advanced_s`` is set and ``on_advance`` is called.
    """

    def __init__(self, sock: socket.socket, state: NodeState) -> None:
        self.threads = 1
        self.further_threads = 0
        self.progress: Callable[[], Tick] = lambda: Tick({}, "")
        self.on_advance: Callable[[], object] = lambda: None
        self.advanced_s = -math.inf
        self._socket = sock
        self._state = state
        self._inbox: Inbox | None = None
        self._loop = asyncio.get_running_loop()
        self._outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self._queued = 0  # the frames in the outbox, and the one that is being sent
        self._numbers = itertools.count()
        self._pending: dict[int, _Pending] = {}
        self._submit: Callable[[grants.GrantEvent], None] = lambda _: None  # until it is open
        self._silent = asyncio.Event()
        self._client_left = False
        self._ended = False

    async def open(self) -> Open:
        """Receive the client's opening message. Raises BadMessage, OSError."""
        async with asyncio.timeout(SILENCE_MAX_S):
            message, payload_bytes = await self._receive()
        if not isinstance(message, Open) or payload_bytes:
            raise BadMessage("the session does not begin with an open message")
        self._share_inbox()

        machine = grants.Grants(self._state.leases.may_read, message.clock_s, now_s())
        driver: Driver[grants.GrantEvent, grants.GrantEffect] = Driver(
            machine, self._carry_out, grants.TickDue()
        )
        self._submit = driver.handle
        self._submit(grants.ClientHeard())
        return message

    def _share_inbox(self) -> None:
        """Send the client an inbox, if one can be made. The socket's buffer is still empty."""
        with suppress(OSError):
            inbox = Inbox()
            frame = encode_frame(InboxMade(INBOX_BYTES))
            rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", inbox.fd))
            self._socket.sendmsg([frame], [rights], socket.MSG_DONTWAIT)
            self._inbox = inbox

    async def serve(self) -> None:
        """Send and receive until the client leaves. Raises a group of BadMessage and OSError."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._listen())
                group.create_task(self._send_all())
                await self._silent.wait()
                raise TimeoutError("the client does not answer")
        finally:
            self._end()

    async def send_last(self, message: Message, payload: bytes) -> None:
        """Return when the message has been sent, or at once if the session has ended."""
        if self._ended:
            return
        self._send(message, payload)
        self._end()
        await self._outbox.join()

    def close(self) -> None:
        """Close the socket and release the inbox. Call it when ``serve`` has ended."""
        self._end()
        self._inbox = None
        for pending in self._pending.values():
            pending.place = None
        with self._socket:
            self._socket.shutdown(socket.SHUT_RDWR)

    # --- tasks ----------------------------------------------------------------------------------

    def next_task(self) -> int:
        return next(self._numbers)

    async def run(
        self,
        task: Task,
        payload: bytes = b"",
        reply_max_bytes: int = 0,
        receivers: asyncio.Semaphore | None = None,
    ) -> tuple[Reply, memoryview]:
        """Have the client carry out a task. Raises SourceChanged, SourceFailed.

        ``receivers`` is held while the reply is received.
        """
        if self._ended:
            raise client_left()
        pending = self._pending[task.task] = _Pending(reply_max_bytes, self._loop.create_future())
        pending.receivers = receivers
        self._send(task, payload)
        return await _result(pending)

    async def read_pack(self, segment: Segment, lease_id: int) -> ReadData:
        """Have the client read a pack. Raises SourceChanged, SourceFailed, LeaseExpired."""
        task, ended = self.next_task(), self._loop.create_future()
        pending = self._pending[task] = _Pending(segment.pack_bytes, ended, segment.data)
        pending.place = None if self._inbox is None else self._inbox.take()
        pending.further_threads = self.further_threads if self._state.reads_alone(lease_id) else 0
        self._submit(grants.ReadWanted(task, lease_id))

        reply, payload = await _result(pending)
        if reply.in_inbox and pending.place is not None:
            return partial(pending.place.copy_out, segment.pack_bytes)
        if len(payload) != segment.pack_bytes:
            raise SourceFailed("the client sent a pack of the wrong size")
        return lambda: payload

    def _carry_out(self, effect: grants.GrantEffect) -> None:
        match effect:
            case grants.StartRead(task=task):
                pending = self._pending[task]
                offset = None if pending.place is None else pending.place.offset
                read = ReadPack(task, self.threads, effect.until_s, offset, pending.further_threads)
                self._send(read, pending.segment or b"")
            case grants.SendTick():
                tick = self.progress()
                tick.leases = effect.leases
                self._send(tick)
            case grants.NoteProgress():
                self.advanced_s = now_s()
                for lease_id in effect.lease_ids:
                    self._state.leases.progressed(lease_id, self.advanced_s)
                self.on_advance()
            case grants.ReadEnded():
                self._pending[effect.task].end(effect.error)
            case grants.CloseSession():
                self._silent.set()

    def _end(self) -> None:
        """End the session, and fail the open tasks; ``Grants`` ends the reads."""
        self._ended = True
        self._submit(grants.SessionEnded(self._client_left))
        for pending in self._pending.values():
            if pending.segment is None:
                pending.end(client_left())

    # --- frames ---------------------------------------------------------------------------------

    def _send(self, message: Message, payload: bytes = b"") -> None:
        """Send a frame, or queue what the socket does not take at once."""
        frame = encode_frame(message, len(payload)) + payload
        if not self._queued:
            with suppress(OSError):  # ``_send_all`` raises it
                frame = frame[self._socket.send(frame) :]
        if frame:
            self._queued += 1
            self._outbox.put_nowait(frame)

    async def _send_all(self) -> None:
        while True:
            frame = await self._outbox.get()
            async with asyncio.timeout(SILENCE_MAX_S):
                await self._loop.sock_sendall(self._socket, frame)
            self._queued -= 1
            self._outbox.task_done()

    async def _listen(self) -> None:
        while True:
            await asyncio.sleep(0)  # ``sock_recv_into`` does not yield while there is data
            message, payload_bytes = await self._receive()
            self._submit(grants.ClientHeard())
            if isinstance(message, Reply) and message.task in self._pending:
                await self._take_reply(message, payload_bytes)
            elif payload_bytes:
                raise BadMessage("the client sent data that was not requested")
            elif isinstance(message, Alive):
                self._submit(grants.ClientAlive(message.clock_s, message.steps))

    async def _take_reply(self, reply: Reply, payload_bytes: int) -> None:
        """Read a reply's payload and end its task.

        A reply that comes too late is read and dropped.
        """
        pending = self._pending[reply.task]
        if payload_bytes > pending.payload_max_bytes:
            raise BadMessage("the client sent more data than was requested")
        allocate = private_buffer if pending.segment is None else own_buffer
        async with pending.receivers or nullcontext():
            payload = allocate(payload_bytes)
            for start in range(0, payload_bytes, RECEIVE_BYTES):
                await self._fill(payload[start : start + RECEIVE_BYTES])
                self._submit(grants.ClientHeard())
                await asyncio.sleep(0)

        pending.result = reply, payload
        self._submit(grants.ClientReplied(reply.task))
        self._pending.pop(reply.task).end(None)

    async def _receive(self) -> tuple[FromClient, int]:
        """Read the next message; return it with the size of its payload, which is still unread."""
        message_bytes, payload_bytes = HEADER.unpack(await self._read(HEADER.size))
        if message_bytes > FROM_CLIENT_MAX_BYTES:
            raise BadMessage("the client's message is too long")
        try:
            message = msgspec.msgpack.decode(await self._read(message_bytes), type=FromClient)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BadMessage(f"invalid message from the client: {error}") from error
        return message, payload_bytes

    async def _read(self, size_bytes: int) -> memoryview:
        buffer = memoryview(bytearray(size_bytes))
        await self._fill(buffer)
        return buffer

    async def _fill(self, unfilled: memoryview) -> None:
        while unfilled:
            count = await self._loop.sock_recv_into(self._socket, unfilled)
            if not count:
                self._client_left = True
                raise ConnectionResetError("the client has left")
            unfilled = unfilled[count:]


async def _result(pending: _Pending) -> tuple[Reply, memoryview]:
    """Wait for a task; return its reply and payload, or raise the error that it ended with."""
    if (error := await pending.ended) is not None:
        raise error
    assert pending.result is not None, "a task has ended without a reply"
    reply, payload = pending.result
    if reply.error:
        changed = EntryUnreadable if reply.unreadable else SourceChanged
        kind = changed if reply.changed else SourceFailed
        raise kind(reply.error[:ERROR_CHARACTERS_MAX], reason_code=reply.reason_code)
    return reply, payload


class Inbox:
    """Shared memory in which the client of a session passes the packs that it reads to the daemon.

    It has one ``Place`` for each read in flight. The client can write there at any time, so the
    daemon never maps it, and copies a pack out before it hashes it. The constructor raises OSError.

    The descriptor is closed with the last reference, since a thread may outlive its session.
    ``warm``, ``cold``: the offsets of the free places with pages, and of those without.
    """

    def __init__(self) -> None:
        self.fd = new_shared_memory(INBOX_BYTES)
        weakref.finalize(self, os.close, self.fd).atexit = False
        self.warm: list[int] = []
        self.cold = list(range(0, INBOX_BYTES, READ_MAX_BYTES))
        self.warm_max = WARM_MAX + worker_count()

    def take(self) -> Place | None:
        """A free place, if there is one. Call it from one thread only."""
        free = self.warm or self.cold
        return Place(self, free.pop()) if free else None


class Place:
    """The region of an ``Inbox`` for one read. It is free again when its last reference goes."""

    def __init__(self, inbox: Inbox, offset: int) -> None:
        self._inbox = inbox
        self._free = inbox.warm
        self.offset = offset

    def __del__(self) -> None:
        self._free.append(self.offset)

    def copy_out(self, size_bytes: int) -> memoryview:
        """The daemon's own copy of what was read. For a thread. Raises SourceFailed, OSError."""
        inbox, data = self._inbox, own_buffer(size_bytes)
        if os.preadv(inbox.fd, [data], self.offset) < size_bytes:
            raise SourceFailed("a pack could not be copied out of the shared memory")

        if len(inbox.warm) >= inbox.warm_max:
            punch_hole(inbox.fd, self.offset, READ_MAX_BYTES)
            self._free = inbox.cold
        return data
