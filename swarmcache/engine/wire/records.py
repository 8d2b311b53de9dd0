"""The messages of an encrypted connection, as records. There is no I/O here.

A record is one Noise transport message: up to ``RECORD_BYTES`` of a payload, and a tag. A payload
is cut into full records and one shorter last one, which may be empty. Its end is therefore
authenticated, and no length is sent in the clear: the receiver knows it from the WebSocket frame,
the fixed size of a header, or a header that it has decrypted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from swarmcache.errors import AuthenticationFailed

if TYPE_CHECKING:
    from swarmcache.engine.wire.noise import CipherState

TAG_BYTES = 16
SEALED_RECORD_BYTES = 65535  # the limit of Noise
RECORD_BYTES = SEALED_RECORD_BYTES - TAG_BYTES


def sealed_bytes(size_bytes: int, *, last: bool = True) -> int:
    """The size on the wire of a payload, or of a part of one that is not the ``last``."""
    assert last or not size_bytes % RECORD_BYTES, "only the last record is short"
    return size_bytes + TAG_BYTES * (size_bytes // RECORD_BYTES + last)


class Records:
    """Encrypts (``seal``) and decrypts (``open``) a connection's messages, whole or in parts.

    It takes the place of ``SessionKeys``, which only authenticates them.

    One thread may seal while another opens.
    """

    def __init__(self, send: CipherState, receive: CipherState) -> None:
        self._send = send
        self._receive = receive

    def seal(self, payload: bytes) -> bytes:
        """The next message to send."""
        if len(payload) < RECORD_BYTES:
            return self._send.encrypt(payload)
        frame = bytearray(sealed_bytes(len(payload)))
        self.seal_part(memoryview(payload), memoryview(frame))
        return bytes(frame)

    def open(self, frame: bytes) -> bytes:
        """The payload of the next received message. Raises AuthenticationFailed."""
        if len(frame) < SEALED_RECORD_BYTES:
            return self._receive.decrypt(frame)
        full, last_bytes = divmod(len(frame), SEALED_RECORD_BYTES)
        if last_bytes < TAG_BYTES:
            raise AuthenticationFailed("a message lacks its last record")
        payload = bytearray(len(frame) - TAG_BYTES * (full + 1))
        self.open_part(memoryview(frame), memoryview(payload))
        return bytes(payload)

    def seal_part(self, part: memoryview, into: memoryview) -> None:
        """Encrypt the next part of a payload. ``into`` has its ``sealed_bytes``."""
        encrypt, at = self._send.encrypt_into, 0
        for start in range(0, len(into), SEALED_RECORD_BYTES):
            encrypt(part[at : at + RECORD_BYTES], into[start : start + SEALED_RECORD_BYTES])
            at += RECORD_BYTES

    def open_part(self, sealed: memoryview, into: memoryview) -> None:
        """The reverse of ``seal_part``. After AuthenticationFailed, ``into`` is invalid."""
        decrypt, at = self._receive.decrypt_into, 0
        for start in range(0, len(sealed), SEALED_RECORD_BYTES):
            decrypt(sealed[start : start + SEALED_RECORD_BYTES], into[at : at + RECORD_BYTES])
            at += RECORD_BYTES
