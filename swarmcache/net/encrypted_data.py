"""Sends and receives the data of a response on an encrypted connection, in bounded memory.

``sendfile`` cannot encrypt, so the data passes through buffers of the calling thread. Reading
and the socket calls release the GIL, and so does encryption from ``noise.FAST_LIBRARY`` on.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator

from swarmcache.protocol.records import RECORD_BYTES, Records, sealed_bytes

# Per system call. It holds 256 KiB, and with its ciphertext it fits a core's L2 cache.
PART_BYTES = 5 * RECORD_BYTES


_thread = threading.local()


def _buffer(name: str, size_bytes: int) -> memoryview:
    """The start of one of this thread's buffers, which is allocated on first use."""
    buffers: dict[str, memoryview] = _thread.__dict__
    if name not in buffers:
        buffers[name] = memoryview(bytearray(sealed_bytes(PART_BYTES)))
    return buffers[name][:size_bytes]


def send_encrypted(
    records: Records,
    size_bytes: int,
    read: Callable[[int, memoryview], memoryview],
    send: Callable[[memoryview], None],
) -> None:
    """Read, encrypt and send ``size_bytes`` of data, part by part.

    ``read(offset_bytes, buffer)`` returns as many bytes as the buffer holds, in that buffer or in
    other memory. ``send`` sends all that it is given.
    """
    for offset_bytes, part_bytes, sealed in _parts(size_bytes):
        records.seal_part(read(offset_bytes, _buffer("plain", part_bytes)), sealed)
        send(sealed)


def receive_encrypted(
    records: Records, into: memoryview, receive: Callable[[memoryview], None]
) -> None:
    """Receive and decrypt data, part by part, until ``into`` is full.

    ``receive`` fills the buffer that it is given. Raises AuthenticationFailed.
    """
    for offset_bytes, part_bytes, sealed in _parts(len(into)):
        receive(sealed)
        records.open_part(sealed, into[offset_bytes : offset_bytes + part_bytes])


def _parts(size_bytes: int) -> Iterator[tuple[int, int, memoryview]]:
    """The offset and size of each part, and a buffer for its records.

    The last part is always shorter than ``PART_BYTES``, and may be empty: that marks the end.
    """
    for offset_bytes in range(0, size_bytes + 1, PART_BYTES):
        part_bytes = min(size_bytes - offset_bytes, PART_BYTES)
        size_sealed = sealed_bytes(part_bytes, last=part_bytes < PART_BYTES)
        yield offset_bytes, part_bytes, _buffer("sealed", size_sealed)
