"""What the readers of tar and zip files share: bounded input, and the members that they yield."""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct

from swarmcache.errors import ArchiveRefused
from swarmcache.values.blocks import USUAL_BLOCK_BYTES, in_blocks
from swarmcache.values.units import rounded_size

PIECE_BYTES = 256 << 10
# A decoder keeps its latest output in memory: its window. ``zstd`` allows this much by default.
WINDOW_MIN_BYTES = 128 << 20
# A larger window may take 1/WINDOW_SHARE of the size limit, so only a large archive gets one.
WINDOW_SHARE = 8
_RAISE_LIMIT = "raise the limit with --extract-limit"

SHOWN_MAX_BYTES = 200
SECOND_NS = 10**9


class Kind(enum.Enum):
    FILE = enum.auto()
    DIRECTORY = enum.auto()
    SYMLINK = enum.auto()
    HARD_LINK = enum.auto()
    SPECIAL = enum.auto()


class Member(Struct):
    """One entry of an archive.

    ``content`` must be read to its end before the next member. ``target`` is that of a link.

    A sparse file has ``extents``: offset, length, offset, length and so on, ascending and within
    ``size_bytes``. Its content is that of the extents, joined.
    """

    name: bytes
    kind: Kind
    mode: int
    mtime_ns: int
    size_bytes: int = 0
    content: Iterable[memoryview | bytes] = ()
    target: bytes = b""
    extents: Sequence[int] | None = None


class Limits:
    """The limits of one extraction: its unpacked size, and the memory of its decoder.

    ``on_step`` is called after each small amount of work, written or not, and may raise.
    """

    def __init__(self, size_bytes: int, on_step: Callable[[], None]) -> None:
        self.size_bytes = size_bytes
        self.window_bytes = max(WINDOW_MIN_BYTES, size_bytes // WINDOW_SHARE)
        self.on_step = on_step

    def check_size(self, size_bytes: int) -> None:
        """Call ``on_step``, and check the size unpacked so far. Raises ArchiveRefused."""
        self.on_step()
        if size_bytes > self.size_bytes:
            problem = f"it unpacks to more than {rounded_size(self.size_bytes)}"
            raise ArchiveRefused(problem, remedy=_RAISE_LIMIT)

    def check_window(self, window_bytes: int, output_bytes: int) -> None:
        """Check the memory that a decoder's window takes. Raises ArchiveRefused.

        Only the part that the output has filled counts.
        """
        if min(window_bytes, output_bytes) > self.window_bytes:
            raise ArchiveRefused(
                f"its compression window takes {rounded_size(window_bytes)} of memory",
                remedy=f"{_RAISE_LIMIT} to {WINDOW_SHARE} times that",
            )


class ArchiveFile:
    """An open archive, read by offset so that a copy may replace the file behind the descriptor."""

    def __init__(self, fd: int, limits: Limits) -> None:
        self.limits = limits
        self.size_bytes = os.fstat(fd).st_size
        self.read_bytes = 0  # for a progress display; some parts are read twice
        self._fd = fd

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Read ``size_bytes`` at ``offset``, or fewer at the end of the file."""
        self.limits.on_step()
        size_bytes = min(size_bytes, self.size_bytes - offset)
        data = os.pread(self._fd, size_bytes, offset) if size_bytes > 0 else b""
        while len(data) < size_bytes:
            if not (more := os.pread(self._fd, size_bytes - len(data), offset + len(data))):
                raise truncated("it became shorter while it was read")
            data += more
        self.read_bytes += len(data)
        return data

    def pieces(self, start: int, end: int) -> Iterator[bytes]:
        for offset in range(start, min(end, self.size_bytes), PIECE_BYTES):
            yield self.read(offset, min(PIECE_BYTES, end - offset))


class Stream:
    """A buffered reader over an iterator of byte strings."""

    def __init__(self, pieces: Iterator[bytes]) -> None:
        self.position = 0
        self._pieces = pieces
        self._rest = memoryview(b"")

    def take(self, size_max_bytes: int = PIECE_BYTES) -> memoryview:
        """The next bytes, without a copy. Empty only at the end."""
        rest = self._rest
        if not rest:
            nonempty_pieces = filter(None, self._pieces)
            rest = memoryview(next(nonempty_pieces, b""))

        piece, self._rest = rest[:size_max_bytes], rest[size_max_bytes:]
        self.position += len(piece)
        return piece

    def read(self, size_bytes: int) -> bytes:
        """Read ``size_bytes``, or fewer at the end of the stream."""
        rest = self._rest
        if size_bytes <= len(rest):
            self._rest = rest[size_bytes:]
            self.position += size_bytes
            return rest[:size_bytes].tobytes()

        data = bytearray()
        while len(data) < size_bytes and (piece := self.take(size_bytes - len(data))):
            data += piece
        return bytes(data)

    def peek(self, size_bytes: int) -> bytes:
        if len(self._rest) < size_bytes:
            self.put_back(self.read(size_bytes))
        return bytes(self._rest[:size_bytes])

    def put_back(self, data: bytes) -> None:
        if data:
            self._rest = memoryview(data + self._rest)
            self.position -= len(data)

    def skip_zeros(self) -> int:
        """Skip the zero bytes at the current position, and return their number."""
        start = self.position
        while self.peek(1) == b"\0":
            piece = bytes(self.take())
            if piece != bytes(len(piece)):  # much faster than stripping
                self.put_back(piece.lstrip(b"\0"))
        return self.position - start


def disk_bytes(size_bytes: int, block_bytes: int) -> int:
    """The disk space for an entry: its size in whole blocks, at least ``USUAL_BLOCK_BYTES``."""
    return max(USUAL_BLOCK_BYTES, in_blocks(size_bytes, block_bytes))


def shown(name: bytes) -> str:
    """A name for a message of one line."""
    return repr(os.fsdecode(name[:SHOWN_MAX_BYTES])) + "..." * (len(name) > SHOWN_MAX_BYTES)


def corrupt(detail: str) -> ArchiveRefused:
    return ArchiveRefused(f"it is corrupt: {detail}")


def truncated(detail: str) -> ArchiveRefused:
    return ArchiveRefused(f"it is truncated: {detail}")
