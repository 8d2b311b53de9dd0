"""Sends and receives the data of a response on an encrypted connection, in bounded memory.

``sendfile`` cannot encrypt, so the data passes through buffers of the calling thread. Reading
and the socket calls release the GIL, and so does encryption from ``noise.FAST_LIBRARY`` on.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from swarmcache.engine.wire.records import RECORD_BYTES, Records, sealed_bytes

# A *block* is the records of one system call. It holds 256 KiB, and with its ciphertext it fits a
# core's L2 cache.
BLOCK_BYTES = 5 * RECORD_BYTES


_thread = threading.local()


def _buffer(name: str, size_bytes: int) -> memoryview:
    """The start of one of this thread's buffers, which is allocated on first use."""
    buffers: dict[str, memoryview] = _thread.__dict__
    if name not in buffers:
        buffers[name] = memoryview(bytearray(sealed_bytes(BLOCK_BYTES)))
    return buffers[name][:size_bytes]


def send_encrypted(
    records: Records,
    size_bytes: int,
    read: Callable[[int, memoryview], memoryview],
    send: Callable[[memoryview], None],
) -> None:
    """Read, encrypt and send ``size_bytes`` of data, block by block.

    ``read(offset_bytes, buffer)`` returns as many bytes as the buffer holds, in that buffer or in
    other memory. ``send`` sends all that it is given.
    """
    for offset_bytes in range(0, size_bytes + 1, BLOCK_BYTES):
        block_bytes = min(size_bytes - offset_bytes, BLOCK_BYTES)
        sealed = _sealed_buffer(block_bytes)
        records.seal_part(read(offset_bytes, _buffer("plain", block_bytes)), sealed)
        send(sealed)


class EncryptedData:
    """The data of one response, as its receiver decrypts it into one buffer after another.

    A buffer may end within a record, whose remainder then waits here for the next buffer.
    """

    def __init__(self, records: Records, size_bytes: int) -> None:
        self._records = records
        self._left_bytes = size_bytes  # not yet received
        self._has_ended = False
        self._remainder = memoryview(b"")

    def fill(self, into: memoryview, receive: Callable[[memoryview], None]) -> None:
        """Receive and decrypt data until ``into`` is full.

        ``receive`` fills the buffer that it is given. Raises AuthenticationFailed.
        """
        while into := self._copy_remainder(into):
            size_bytes = min(self._left_bytes, BLOCK_BYTES)
            if size_bytes > len(into):
                size_bytes = len(into) - len(into) % RECORD_BYTES

            if size_bytes:
                self._receive_records(into[:size_bytes], receive)
                into = into[size_bytes:]
            else:
                self._remainder = memoryview(bytearray(min(self._left_bytes, RECORD_BYTES)))
                self._receive_records(self._remainder, receive)

        if not self._left_bytes and not self._has_ended:
            self._receive_records(into, receive)  # an empty one

    def _copy_remainder(self, into: memoryview) -> memoryview:
        """Move what is decrypted already to the start of ``into``, and return the room after it."""
        count = min(len(self._remainder), len(into))
        into[:count] = self._remainder[:count]
        self._remainder = self._remainder[count:] or memoryview(b"")  # frees an emptied record
        return into[count:]

    def _receive_records(self, into: memoryview, receive: Callable[[memoryview], None]) -> None:
        """Fill a buffer with whole records. A short or empty one is the last."""
        is_last = not into or len(into) % RECORD_BYTES > 0
        sealed = _buffer("sealed", sealed_bytes(len(into), last=is_last))
        receive(sealed)
        self._records.open_part(sealed, into)
        self._left_bytes -= len(into)
        self._has_ended = is_last


def _sealed_buffer(block_bytes: int) -> memoryview:
    """A buffer for the records of a block.

    The last block is always shorter than ``BLOCK_BYTES``, and may be empty: that marks the end.
    """
    return _buffer("sealed", sealed_bytes(block_bytes, last=block_bytes < BLOCK_BYTES))
