"""Reads the bytes that an upload sends, from files or from memory."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Protocol

from swarmcache.chunks import ChunkLayout
from swarmcache.store.files.chunk_sources import BufferedSource
from swarmcache.system.files.read_ahead import Extent, read_ahead

# An upload queues the disk reads for this much at a time, so that a long span does not keep a hard
# disk from the other uploads. A span of packs fits.
READ_AHEAD_MAX_BYTES = 32 << 20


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


class SpanSource:
    """The bytes of one span, which are read ahead step by step. Offsets are those in the file.

    ``waiting()`` is entered around each wait for the disk.
    """

    def __init__(
        self,
        source: ChunkSource,
        first: int,
        count: int,
        waiting: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self.source = source
        self.start = source.layout.offset_bytes(first)
        self.end = self.start + source.layout.span_bytes(first, count)
        self._queued_end = self.start
        self._waiting = waiting

    def prepare(self, offset_bytes: int) -> int:
        """Read the next step ahead if this byte needs it. Returns how many bytes are queued from
        there on."""
        if self._queued_end <= offset_bytes < self.end:
            step_bytes = min(self.end - self._queued_end, READ_AHEAD_MAX_BYTES)
            with self._waiting():
                read_range_ahead(self.source, self._queued_end, step_bytes)
            self._queued_end += step_bytes
        return self._queued_end - offset_bytes

    def read(self, sent_bytes: int, into: memoryview) -> memoryview:
        """As many bytes as ``into`` holds, after the first ``sent_bytes``. Raises EOFError."""
        self.prepare(self.start + sent_bytes + len(into) - 1)
        with self._waiting():
            return read_range(self.source, self.start + sent_bytes, into)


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


def read_range(source: ChunkSource, offset_bytes: int, into: memoryview) -> memoryview:
    """As many bytes as ``into`` holds, from this offset on. Raises EOFError."""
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
