"""A UDP socket on asyncio-dgram, with bounded queues and timeouts.

asyncio-dgram alone queues without limit, raises one datagram's error in the next call, and blocks
forever on a full send buffer. Here datagrams are validated on arrival. Those beyond
``RECEIVED_MAX`` or ``SENDING_MAX`` are dropped and counted, and errors are only counted. A
transport that closes, or stalls for ``SEND_S``, is replaced by a new one on the same socket.
"""

from __future__ import annotations

import asyncio
import ctypes
import logging
import socket
import struct
from collections import Counter
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from asyncio_dgram import TransportClosed
from asyncio_dgram.aio import DatagramServer, Protocol

log = logging.getLogger(__name__)

# Holds about 800 datagrams while the event loop is busy. net.core.rmem_max may cap it.
RECEIVE_BUFFER_BYTES = 1 << 20
# The event loop may receive several datagrams before the reader runs; more than this is a flood.
RECEIVED_MAX = 1024
# More than a node may send in one second.
SENDING_MAX = 256
SEND_S = 1.0

Address = tuple[Any, ...]
Accepted = TypeVar("Accepted")

# linux/filter.h, linux/bpf_common.h, asm-generic/socket.h, linux/sock_diag.h
SO_ATTACH_FILTER = 26
_SO_MEMINFO = 55
_SK_MEMINFO_DROPS = 8
_LOAD_LENGTH = 0x80
_LOAD_BYTE_AT = 0x30
_IF_AT_LEAST = 0x35
_IF_MORE_THAN = 0x25
_RETURN = 0x06
_INSTRUCTION = struct.Struct("=HBBI")  # code, instructions to skip if true, if false, operand
# The filter of a UDP socket sees the UDP header first.
_UDP_HEADER_BYTES = 8
_WHOLE = 0xFFFFFFFF


class Datagrams(Generic[Accepted]):
    """One UDP socket. ``accept`` decodes a datagram for ``receive``, or returns None to drop it; it
    must not block or raise.

    ``counts`` has "flooded" (valid, but the queue was full), "unsent" and "errors"; see also
    ``lost``.
    """

    def __init__(self, sock: socket.socket, accept: Callable[[bytes], Accepted | None]) -> None:
        """Take ownership of a bound socket."""
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        self.counts: Counter[str] = Counter()
        self._sock = sock
        self._accept = accept
        self._outbox: asyncio.Queue[tuple[bytes, Address]] = asyncio.Queue(SENDING_MAX)
        self._ended = False
        self._replacing = asyncio.Lock()
        self._dropped = 0

    @property
    def family(self) -> socket.AddressFamily:
        """The address family of the socket."""
        return self._sock.family

    def drop_others(self, size_min: int, size_max: int, first_bytes: range) -> None:
        """If possible, have the kernel drop datagrams of another size or first byte."""
        try:
            _attach_filter(self._sock, size_min, size_max, first_bytes)
        except OSError as error:
            log.info("the kernel does not filter datagrams: %s", error)

    def lost(self) -> Counter[str]:
        """``counts`` plus "dropped": datagrams that the kernel filtered or had no buffer for."""
        if not self._ended:
            dropped = _kernel_drops(self._sock)
            self.counts["dropped"] += (dropped - self._dropped) % (1 << 32)
            self._dropped = dropped
        return self.counts

    async def start(self) -> None:
        """Start sending and receiving. Raises OSError."""
        self._stream = await self._open()
        self._sender = asyncio.create_task(self._send_all())

    async def stop(self) -> None:
        """Flush the send queue for up to ``SEND_S``, and close the socket."""
        try:
            async with asyncio.timeout(SEND_S):
                await self._outbox.join()
        except TimeoutError:
            self.counts["unsent"] += self._outbox.qsize()
        self._ended = True
        self._sender.cancel()
        await asyncio.gather(self._sender, return_exceptions=True)
        self._stream.abort()
        self._sock.close()

    def send(self, data: bytes, address: Address) -> None:
        """Queue a datagram for a numeric address, or drop it if the queue is full."""
        try:
            self._outbox.put_nowait((data, address))
        except asyncio.QueueFull:
            self.counts["unsent"] += 1

    async def receive(self) -> Accepted:
        """The next accepted datagram. Only one task may call this."""
        while True:
            stream = self._stream
            try:
                received: Any = await stream.recv()
            except (TransportClosed, OSError) as error:
                if self._ended:
                    await asyncio.Event().wait()  # the caller of ``stop`` cancels this task
                await self._replace(stream, f"has ended: {error}")
            else:
                accepted: Accepted = received[0]
                return accepted

    async def _open(self) -> _Stream:
        """Create a transport on a duplicate of the socket, which so outlives the transport."""
        received = _Inbox(self.counts)
        writable = asyncio.Event()
        errors: asyncio.Queue[Exception] = asyncio.Queue()
        transport: Any  # asyncio-dgram's annotation is wrong
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _Protocol(received, errors, writable, self._accept, self.counts),
            sock=self._sock.dup(),
        )
        transport.set_write_buffer_limits(high=0)  # "sent" then means "passed to the kernel"
        return _Stream(transport, received, errors, writable)

    async def _replace(self, stream: _Stream, why: str) -> None:
        """Replace a broken transport, retrying until a new one opens."""
        async with self._replacing:
            if stream is not self._stream:
                return  # another task has replaced it
            log.warning("replacing the UDP transport, which %s", why)
            while stream is self._stream:
                try:
                    self._stream = await self._open()
                except OSError as error:  # out of file descriptors, for example
                    log.error("cannot reopen the UDP transport, retrying: %s", error)
                    await asyncio.sleep(SEND_S)
            stream.abort()

    async def _send_all(self) -> None:
        while True:
            data, address = await self._outbox.get()
            stream = self._stream
            try:
                async with asyncio.timeout(SEND_S):
                    await stream.send(data, address)
            except TimeoutError:
                self.counts["unsent"] += self._drop_waiting()
                await self._replace(stream, f"has sent nothing for {SEND_S:g} s")
            except TransportClosed:
                self.counts["unsent"] += 1
                await self._replace(stream, "has ended")
            except (OSError, ValueError) as error:
                self.counts["errors"] += 1
                log.debug("a datagram to %s was not sent: %s", address, error)
            finally:
                self._outbox.task_done()

    def _drop_waiting(self) -> int:
        """Drop the queued datagrams, which are stale by now. Returns their number."""
        count = self._outbox.qsize()
        for _ in range(count):
            self._outbox.get_nowait()
            self._outbox.task_done()
        return count


class _Inbox(asyncio.Queue[Any]):
    """The receive queue. When full, it accepts only the end-of-stream marker."""

    def __init__(self, counts: Counter[str]) -> None:
        super().__init__()
        self._counts = counts

    def put_nowait(self, item: Any) -> None:
        if self.qsize() >= RECEIVED_MAX and item[0] is not None:
            self._counts["flooded"] += 1
        else:
            super().put_nowait(item)


class _Stream(DatagramServer):
    """A stream that can be aborted."""

    _transport: asyncio.DatagramTransport

    def abort(self) -> None:
        """Close without flushing."""
        self._transport.abort()


class _Protocol(Protocol):
    """Queues accepted datagrams only, and counts errors instead of queueing them."""

    def __init__(
        self,
        received: _Inbox,
        errors: asyncio.Queue[Exception],
        writable: asyncio.Event,
        accept: Callable[[bytes], Any],
        counts: Counter[str],
    ) -> None:
        super().__init__(received, errors, writable)
        self._accept = accept
        self._counts = counts

    def datagram_received(self, data: Any, addr: Any) -> None:
        accepted = self._accept(data)
        if accepted is not None:
            super().datagram_received(accepted, addr)

    def error_received(self, exc: Exception) -> None:
        self._counts["errors"] += 1


def _attach_filter(sock: socket.socket, size_min: int, size_max: int, first_bytes: range) -> None:
    """Accept only payloads within this size range that start with one of ``first_bytes``.

    This classic BPF filter needs no privilege. It saves the daemon a wake-up and a copy per foreign
    datagram. The receiver must still validate, since not every kernel accepts filters. Raises
    OSError if the kernel refuses it.
    """
    # Each failed test jumps to the last instruction, which keeps no byte of the datagram.
    program = b"".join(
        [
            _INSTRUCTION.pack(_LOAD_LENGTH, 0, 0, 0),
            _INSTRUCTION.pack(_IF_AT_LEAST, 0, 5, _UDP_HEADER_BYTES + size_min),
            _INSTRUCTION.pack(_IF_MORE_THAN, 4, 0, _UDP_HEADER_BYTES + size_max),
            _INSTRUCTION.pack(_LOAD_BYTE_AT, 0, 0, _UDP_HEADER_BYTES),
            _INSTRUCTION.pack(_IF_AT_LEAST, 0, 2, first_bytes[0]),
            _INSTRUCTION.pack(_IF_MORE_THAN, 1, 0, first_bytes[-1]),
            _INSTRUCTION.pack(_RETURN, 0, 0, _WHOLE),
            _INSTRUCTION.pack(_RETURN, 0, 0, 0),
        ]
    )
    instructions = ctypes.create_string_buffer(program, len(program))
    count = len(program) // _INSTRUCTION.size
    fprog = struct.pack("@HP", count, ctypes.addressof(instructions))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, fprog)


def _kernel_drops(sock: socket.socket) -> int:
    """The number of datagrams dropped by the filter or by a full receive buffer, modulo 2**32; 0 if
    the kernel does not report it."""
    size_bytes = 4 * (_SK_MEMINFO_DROPS + 1)
    try:
        values = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, size_bytes)
    except OSError:  # older than Linux 4.12
        return 0
    if len(values) < size_bytes:
        return 0
    return int(struct.unpack_from("=I", values, 4 * _SK_MEMINFO_DROPS)[0])
