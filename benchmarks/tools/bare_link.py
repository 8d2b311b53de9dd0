"""A node's link to the tracker for load generation: the same frames as ``net/link.py``, written
straight to the transport.

With the product's link, a simulated node costs as much CPU time as the tracker spends on it. One
process for 10,000 nodes would then saturate first, and its delays would count as the tracker's.
"""

from __future__ import annotations

import asyncio
import base64
import os
from collections.abc import Callable
from typing import cast

import msgspec

from swarmcache.engine.net.link import HANDSHAKE_S
from swarmcache.engine.wire.auth import NONCE_BYTES, Initiator, Keyring
from swarmcache.errors import PeerUnavailable
from swarmcache.values.units import HostPort

# The first byte of a final frame (RFC 6455, section 5.2).
BINARY, PING, PONG = 0x82, 0x89, 0x8A
MASKED = 0x80
ZERO_MASK = bytes(4)


class BareLink(asyncio.Protocol):
    """Offers ``send``, ``receive`` and ``close`` of ``Link``, for frames below 64 KiB."""

    def __init__(self, address: HostPort, keyring: Keyring) -> None:
        self._address = address
        self._side = Initiator(keyring, "tracker", os.urandom(NONCE_BYTES), b"node")
        self._buffer = b""
        self._upgraded = False
        self._on_frame = self._authenticate
        self._handle: Callable[[bytes], None] = lambda _: None
        self._ready = asyncio.Event()  # authenticated or ended
        self._ended = asyncio.Event()

    @classmethod
    async def connect(cls, address: HostPort, keyring: Keyring) -> BareLink:
        """Raises PeerUnavailable."""
        link = cls(address, keyring)
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                await loop.create_connection(lambda: link, address.host, address.port)
                await link._ready.wait()
        except OSError as error:
            raise PeerUnavailable(repr(error)) from error
        if link._ended.is_set():
            raise PeerUnavailable("the tracker ended the handshake")
        return link

    def send(self, message: bytes) -> None:
        self._write(BINARY, self._keys.seal(msgspec.msgpack.encode([message])))

    async def receive(self, handle: Callable[[bytes], None]) -> None:
        self._handle = handle
        await self._ended.wait()

    def close(self) -> None:
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        key = base64.b64encode(os.urandom(16)).decode()
        self._transport.write(
            f"GET /v1/tracker HTTP/1.1\r\nHost: {self._address}\r\nConnection: upgrade\r\n"
            "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Key: {key}\r\n\r\n".encode()
        )

    def connection_lost(self, exc: Exception | None) -> None:
        self._ready.set()
        self._ended.set()

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        if not self._upgraded and b"\r\n\r\n" in data:
            self._upgraded, data = True, b""
            self._write(BINARY, self._side.first())
        while self._upgraded and len(data) >= 2:
            start, size = (2, data[1]) if data[1] < 126 else (4, int.from_bytes(data[2:4]))
            if len(data) < start + size:
                break
            kind, payload, data = data[0], data[start : start + size], data[start + size :]
            if kind == BINARY:
                self._on_frame(payload)
            elif kind == PING:
                self._write(PONG, payload)
            else:
                self.close()
        self._buffer = data

    def _authenticate(self, frame: bytes) -> None:
        if (reply := self._side.handle(frame)) is not None:
            self._write(BINARY, reply)
        if self._side.done:
            self._keys = self._side.session_keys()
            self._on_frame = self._deliver
            self._ready.set()

    def _deliver(self, frame: bytes) -> None:
        for message in msgspec.msgpack.decode(self._keys.open(frame)):
            self._handle(message)

    def _write(self, kind: int, payload: bytes) -> None:
        size = len(payload)
        length = [MASKED | size] if size < 126 else [MASKED | 126, *size.to_bytes(2)]
        if not self._transport.is_closing():
            self._transport.write(bytes([kind, *length]) + ZERO_MASK + payload)
