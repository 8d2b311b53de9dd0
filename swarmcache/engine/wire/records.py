"""What an encrypted connection sends: messages, and records of bulk data. There is no I/O here.

A message is cut into full Noise messages and one shorter last one, which may be empty. Its end is
therefore authenticated. A *record* is up to ``RECORD_MAX_BYTES`` of a response's data, and a tag.

No length is sent in the clear. The receiver knows it from the WebSocket frame, the fixed size of a
header, or a header that it has decrypted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarmcache.engine.wire.noise import Directions

TAG_BYTES = 16
SEALED_PIECE_BYTES = 65535  # the limit of Noise
PIECE_BYTES = SEALED_PIECE_BYTES - TAG_BYTES
# Each record takes the GIL five times. Longer ones would save little, and need larger buffers.
RECORD_MAX_BYTES = 4 << 20


def record_slices(size_bytes: int, section_bytes: int) -> Iterator[slice]:
    """Where the records lie in data that is received in sections of this size.

    None crosses the end of a section, so that the receiver decrypts each into one buffer.
    """
    for section_start in range(0, size_bytes, section_bytes):
        section_end = min(section_start + section_bytes, size_bytes)
        for start in range(section_start, section_end, RECORD_MAX_BYTES):
            yield slice(start, min(start + RECORD_MAX_BYTES, section_end))


class Ciphers:
    """Encrypts (``seal``) and decrypts (``open``) a connection's messages and records.

    It takes the place of ``SessionKeys``, which only authenticates messages. One thread may seal
    while another opens.
    """

    def __init__(self, messages: Directions, records: Directions) -> None:
        self._send, self._receive = messages
        self.seal_record = records.send.encrypt_into
        self.open_record = records.receive.decrypt_into

    def seal(self, payload: bytes) -> bytes:
        """The next message to send."""
        if len(payload) < PIECE_BYTES:
            return self._send.encrypt(payload)
        return b"".join(map(self._send.encrypt, _pieces(payload, PIECE_BYTES)))

    def open(self, frame: bytes) -> bytes:
        """The payload of the next received message. Raises AuthenticationFailed."""
        if len(frame) < SEALED_PIECE_BYTES:
            return self._receive.decrypt(frame)
        return b"".join(map(self._receive.decrypt, _pieces(frame, SEALED_PIECE_BYTES)))


def _pieces(data: bytes, piece_bytes: int) -> Iterator[memoryview]:
    """Full pieces, and then a shorter one."""
    view = memoryview(data)
    return (view[start : start + piece_bytes] for start in range(0, len(data) + 1, piece_bytes))
