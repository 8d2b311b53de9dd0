"""The wire format of the data plane: chunk requests and response headers on TCP.

After the handshake of ``auth.py`` (purpose ``data``), the client sends fixed-size requests. The
server answers them in order, each with a fixed-size header and, if the status is OK, the chunk.
Requests and headers carry MACs; the data is verified against the chunk's digest. No names or paths
are sent::

    request   MAC 16 B, kind u8, version id 32 B, chunk u32, chunks held u32
    response  MAC 16 B, status u8, length u32, then ``length`` bytes

Kind 2 requests a batch of tiny files. In place of version id and chunk it has the BLAKE3 of the
ids that follow, and their number. The response lists one digest per file (32 zero bytes if it is
absent) before the concatenated contents::

    request   as above, then the version ids, 32 B each
    response  as above, but with MAC 16 B and the digests, 32 B each, before the ``length`` bytes

Kind 3 requests a span of chunks, and is sent only to a node that has announced ``Have.spans``. The
response has all of them or none::

    request   MAC 16 B, kind u8, version id 32 B, first chunk u32, chunks held u24, count u8

On an encrypted connection (``wire/records.py``) a tag of the same size takes the place of each MAC,
and the version ids and the ``length`` bytes are messages of their own.

The two ends are ``net/chunk_server.py`` and ``net/chunk_client.py``.
"""

from __future__ import annotations

import logging
import socket
import struct
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, DIGEST_BYTES
from swarmcache.engine.wire.auth import MAC_BYTES
from swarmcache.values.ids import VersionId

IDLE_SERVER_S = 60.0
IDLE_CLIENT_S = 30.0  # shorter than the server's, so that the client closes first
assert IDLE_CLIENT_S < IDLE_SERVER_S, "requests would race with the close"

FILES_MAX = 1024  # tiny files per request
FILES_BYTES_MAX = CHUNK_SIZE_MAX_BYTES  # their total size; both ends hold it in memory

KIND_CHUNK, KIND_FILES, KIND_SPAN = 1, 2, 3
_HELD_MAX = (1 << 24) - 1
OK, ABSENT, BUSY, ERROR = 0, 1, 2, 3
ABSENT_FILE = bytes(DIGEST_BYTES)
REQUEST = struct.Struct("!B32sII")
RESPONSE = struct.Struct("!BI")
REQUEST_BYTES = MAC_BYTES + REQUEST.size
RESPONSE_BYTES = MAC_BYTES + RESPONSE.size

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """A request for ``count`` chunks from ``chunk`` on. ``held_chunks``: how many chunks of the
    file the client has."""

    version_id: VersionId
    chunk: int
    held_chunks: int
    count: int = 1

    @classmethod
    def of_span(cls, version_id: VersionId, chunk: int, held_and_count: int) -> ChunkRequest:
        """Decode a request of kind 3, whose last field has the count in its lowest byte."""
        return cls(version_id, chunk, *divmod(held_and_count, 256))

    def without_first(self, count: int) -> ChunkRequest:
        """The request for the rest of this span, after its first ``count`` chunks."""
        chunk = self.chunk + count
        return ChunkRequest(self.version_id, chunk, self.held_chunks, self.count - count)

    def encode(self) -> bytes:
        if self.count == 1:
            return REQUEST.pack(KIND_CHUNK, self.version_id, self.chunk, self.held_chunks)
        held_and_count = min(self.held_chunks, _HELD_MAX) * 256 + self.count
        return REQUEST.pack(KIND_SPAN, self.version_id, self.chunk, held_and_count)


@dataclass(frozen=True, slots=True)
class FilesRequest:
    """A request for a batch of tiny files. ``ids``: their concatenated version ids."""

    ids: bytes

    @property
    def version_ids(self) -> list[VersionId]:
        starts = range(0, len(self.ids), DIGEST_BYTES)
        return [VersionId(self.ids[at : at + DIGEST_BYTES]) for at in starts]

    @property
    def batch_id(self) -> VersionId:
        """The digest of the ids, which stands for the batch in place of a version id."""
        return VersionId(blake3(self.ids).digest())

    def encode(self) -> bytes:
        return REQUEST.pack(KIND_FILES, self.batch_id, len(self.ids) // DIGEST_BYTES, 0)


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
