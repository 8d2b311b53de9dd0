"""Reads the bytes that an upload sends, from files or from memory."""

from __future__ import annotations

import os
import socket
from contextlib import nullcontext, suppress
from typing import Protocol

from swarmcache.chunks import ChunkLayout
from swarmcache.fs.read_ahead import Extent, read_ahead
from swarmcache.storage.layout.chunk_sources import BufferedSource


class ChunkSource(Protocol):
    """An open file, complete or partial, whose chunks can be served."""

    @property
    def layout(self) -> ChunkLayout:
        """The offsets and lengths of the chunks."""

    def has(self, chunk: int) -> bool:
        """Whether the chunk exists, is on disk and is verified."""

    def extent(self, offset_bytes: int) -> tuple[int, int, int]:
        """The file descriptor and offset of a byte, and how many bytes follow it in that file."""

    def close(self) -> None:
        """Release the file; called once."""


def read_range_ahead(source: ChunkSource, offset_bytes: int, size_bytes: int) -> None:
    """Queue the disk reads for a range that is about to be sent, and wait for the first.

    The receiver sizes its spans by the time from a response's header to its last byte. If that
    included the wait for a busy disk, it would ask for short spans, each with such a wait.
    """
    extents: list[Extent] = []
    end = offset_bytes + size_bytes
    while offset_bytes < end:
        view = _in_memory(source, offset_bytes)
        if view is None:
            fd, at_bytes, following_bytes = source.extent(offset_bytes)
            extents.append((fd, at_bytes, min(following_bytes, end - offset_bytes)))
        else:
            following_bytes = len(view)
        if following_bytes == 0:
            return  # truncated, which the send reports
        offset_bytes += following_bytes

    if read_ahead(extents, nullcontext):
        fd, at_bytes, _ = extents[0]
        with suppress(OSError):  # which the send reports
            os.pread(fd, 1, at_bytes)


def _in_memory(source: ChunkSource, offset_bytes: int) -> memoryview | None:
    """The source's bytes from this offset on, if it has them in memory."""
    return source.view(offset_bytes) if isinstance(source, BufferedSource) else None


def send_range(sock: socket.socket, source: ChunkSource, offset_bytes: int, size_bytes: int) -> int:
    """Send up to ``size_bytes``, from memory or with ``sendfile``. Returns the number sent."""
    view = _in_memory(source, offset_bytes)
    if view is not None:
        return sock.send(view[:size_bytes])
    fd, offset_bytes, following_bytes = source.extent(offset_bytes)
    return os.sendfile(sock.fileno(), fd, offset_bytes, min(size_bytes, following_bytes))


def read_range(
    source: ChunkSource, start_bytes: int, offset_bytes: int, into: memoryview
) -> memoryview:
    """As many bytes as ``into`` holds, at this offset from ``start_bytes``. Raises EOFError."""
    offset_bytes += start_bytes
    filled = 0
    while filled < len(into):
        view = _in_memory(source, offset_bytes + filled)
        if view is None:
            fd, at_bytes, following_bytes = source.extent(offset_bytes + filled)
            count = os.preadv(fd, [into[filled : filled + following_bytes]], at_bytes)
        elif not filled and len(view) >= len(into):
            return view[: len(into)]
        else:
            count = min(len(view), len(into) - filled)
            into[filled : filled + count] = view[:count]
        if count == 0:
            raise EOFError
        filled += count
    return into
