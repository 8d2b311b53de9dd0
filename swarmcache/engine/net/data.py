"""The wire format of the data plane: chunk requests and response headers on TCP.

After the handshake of ``auth.py`` (purpose ``data``), the client sends fixed-size requests, each
for a span of chunks. The server answers them in order, each with a fixed-size header and, if the
status is OK, all chunks of the span. Requests and headers carry MACs; the data is verified against
the chunks' digests. No names or paths are sent::

    request   MAC 16 B, version id 32 B, first chunk u32, chunks held u32, count u8, section u32
    response  MAC 16 B, status u8, length u32, then ``length`` bytes

On an encrypted connection a tag of the same size takes the place of each MAC, and the data is sent
in the records of ``wire/records.py``. The client receives it in sections of the size that it has
named, and no record crosses the end of one.

The two ends are ``net/chunk_server.py`` and ``net/chunk_client.py``.
"""

from __future__ import annotations

import logging
import socket
import struct

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES
from swarmcache.engine.wire.auth import MAC_BYTES
from swarmcache.errors import RemoteError
from swarmcache.values.ids import VersionId

IDLE_SERVER_S = 60.0
IDLE_CLIENT_S = 30.0  # shorter than the server's, so that the client closes first
assert IDLE_CLIENT_S < IDLE_SERVER_S, "requests would race with the close"

OK, ABSENT, BUSY, ERROR = 0, 1, 2, 3
REQUEST = struct.Struct("!32sIIBI")
RESPONSE = struct.Struct("!BI")
REQUEST_BYTES = MAC_BYTES + REQUEST.size
RESPONSE_BYTES = MAC_BYTES + RESPONSE.size

_log = logging.getLogger(__name__)


class ChunkRequest(Struct, frozen=True):
    """A request for ``count`` chunks from ``chunk`` on."""

    version_id: VersionId
    chunk: int
    held_chunks: int  # how many chunks of the file the client has
    count: int = 1
    section_bytes: int = CHUNK_SIZE_MAX_BYTES  # what the client receives into one buffer

    def without_first(self, count: int) -> ChunkRequest:
        """The request for the rest of this span, after its first ``count`` chunks."""
        return replace(self, chunk=self.chunk + count, count=self.count - count)

    def encode(self) -> bytes:
        return REQUEST.pack(
            self.version_id, self.chunk, self.held_chunks, self.count, self.section_bytes
        )

    @classmethod
    def decode(cls, payload: bytes) -> ChunkRequest:
        """Raises RemoteError if the request is for nothing."""
        request = cls(*REQUEST.unpack(payload))
        if not request.count or not request.section_bytes:
            raise RemoteError("a request for an empty span")
        return request


def set_timeout(sock: socket.socket, option: int, timeout_s: float) -> None:
    """Make blocking calls on the socket fail with EAGAIN after ``timeout_s``."""
    timeout_us = max(int(timeout_s * 1e6), 1)
    timeval = struct.pack("@ll", timeout_us // 1_000_000, timeout_us % 1_000_000)
    sock.setsockopt(socket.SOL_SOCKET, option, timeval)


def shut_down(sock: socket.socket) -> None:
    """Wake the threads that are blocked on the socket."""
    try:
        sock.shutdown(socket.SHUT_RDWR)
    except OSError as error:
        _log.debug("the connection was closed already: %s", error)
