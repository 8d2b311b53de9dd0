"""Reads a leased range of a group from a file server: whole files or parts, into memory.

The pieces of all files share one window (``logic/read_sizes.py``), so the server is kept as busy
as by one large file. The thread that reads the last piece of a file checks that the source is
unchanged, and hashes the file. Finished chunks are stored beside the reads, several at a time.
"""

from __future__ import annotations

import math
import mmap
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count

from msgspec import Struct

from swarmcache.chunks import FileVersion, chunk_digests
from swarmcache.engine.daemon.sources.reader import (
    Source,
    SourceAccess,
    direct_io,
    drop_idle_buffers,
)
from swarmcache.engine.logic.groups import MEMBER_CHUNK_BYTES
from swarmcache.engine.logic.node.torrenting.spans import SPAN_MAX_BYTES
from swarmcache.engine.logic.read_sizes import ReadWindow, further_requests_for
from swarmcache.engine.net.buffer_pool import BufferPool
from swarmcache.errors import LeaseExpired, SourceChanged, SourceFailed


@dataclass(slots=True, eq=False)
class ReadFile:
    """A file that is being read. ``ends_chunk``: the chunk of which it is the last file, if any.

    ``place``: the bytes to read, if not all. Such a part is treated like a file of its own.
    """

    source: Source
    ends_chunk: int | None
    place: slice | None = None
    data: memoryview = field(init=False)
    digests: bytes = b""
    resources: ExitStack = field(default_factory=ExitStack)
    unread: set[int] = field(default_factory=set)  # the offsets of its unfinished pieces
    finishers: count[int] = field(default_factory=count)  # the thread that draws 0 hashes the file

    @property
    def version(self) -> FileVersion:
        return self.source.version

    @property
    def start_bytes(self) -> int:
        return 0 if self.place is None else int(self.place.start)

    @property
    def size_bytes(self) -> int:
        return self.version.size_bytes if self.place is None else self.place.stop - self.start_bytes


class _Piece(Struct, frozen=True):
    """One read in flight. ``is_last``: of its file. ``elapsed_s`` gives the read's duration.

    ``is_further``: it is outside the window; see ``logic/further_requests.py``.
    """

    file: ReadFile
    is_last: bool
    is_further: bool
    size_bytes: int
    in_flight_bytes: int
    elapsed_s: Future[float]


class StoreFence:
    """Lets a reader store files until the fence is closed. Thread-safe.

    So a group can end while its read hangs, and the read stores nothing when it returns.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._storing = 0
        self._on_closed: Callable[[], None] | None = None

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Wrap one store. Raises LeaseExpired once the fence is closed."""
        with self._lock:
            if self._on_closed is not None:
                raise LeaseExpired("the group has ended during its read")
            self._storing += 1
        try:
            yield
        finally:
            with self._lock:
                self._storing -= 1
                self._notify()

    def close(self, on_closed: Callable[[], None]) -> None:
        """Refuse further stores, and call ``on_closed`` when the running ones end. Never blocks."""
        with self._lock:
            self._on_closed = on_closed
            self._notify()

    def _notify(self) -> None:
        if self._on_closed is not None and not self._storing:
            self._on_closed()


class GroupReading:
    """One range while it is read. ``store`` gets the files of whole chunks, in another thread, and
    must not keep their data."""

    def __init__(
        self,
        access: SourceAccess,
        window: ReadWindow,
        buffers: BufferPool,
        store: Callable[[Sequence[ReadFile]], None],
    ) -> None:
        self._access = access
        self._window = window
        self._buffers = buffers
        self._store = store
        self._pieces: deque[_Piece] = deque()
        self._calls = 0  # the pieces in the window, and their bytes
        self._in_flight_bytes = 0
        self._base_latency_s = math.inf
        self._finished: list[ReadFile] = []
        self._finished_bytes = 0
        self._storable = 0  # how many of them make up whole chunks
        self._store_at_s = math.inf
        self._storing: Future[None] | None = None

    def run(self, files: Sequence[ReadFile], *, direct: bool) -> None:
        """Read and store the files, with O_DIRECT if ``direct``.

        Raises SourceChanged, SourceFailed, LeaseExpired, or what ``store`` raises. No thread uses
        the files after the call has ended.
        """
        if self._window.further.count:  # or the further requests would have two sets of buffers
            drop_idle_buffers()

        with ExitStack() as flags:
            if direct:
                for fd in {file.source.fd for file in files}:
                    flags.enter_context(direct_io(fd))
            self._run(files)

    def _run(self, files: Sequence[ReadFile]) -> None:
        try:
            for file in files:
                self._begin(file)
            while self._pieces:
                self._finish_oldest()
        except (LeaseExpired, SourceChanged, SourceFailed):
            self._store_rest()
            self._store_later_chunks(files)
            raise
        else:
            self._store_rest()
        finally:
            wait([piece.elapsed_s for piece in self._pieces])
            wait([self._storing] if self._storing else [])
            _release(files)

    def _begin(self, file: ReadFile) -> None:
        """Start the reads of a file, each as soon as the window has room for it."""
        size_bytes, window = file.size_bytes, self._window
        aligned = file.resources.enter_context(
            self._buffers.lend(size_bytes + -size_bytes % mmap.PAGESIZE)
        )
        file.data = aligned[:size_bytes]
        file.source.stop_read_ahead()

        offsets = range(0, size_bytes, window.piece_bytes)
        file.unread.update(offsets)
        is_further = False
        for offset in offsets:
            piece_bytes = min(offsets.step, size_bytes - offset)
            is_further = is_further or self._wait_for_room(file, piece_bytes, len(offsets))
            in_flight_bytes = self._in_flight_bytes + piece_bytes
            if not is_further:
                self._calls, self._in_flight_bytes = self._calls + 1, in_flight_bytes

            reading = self._access.start(self._read, file, offset, piece_bytes, aligned[offset:])
            is_last = offset == offsets[-1]
            piece = _Piece(file, is_last, is_further, piece_bytes, in_flight_bytes, reading)
            self._pieces.append(piece)

    def _wait_for_room(self, file: ReadFile, size_bytes: int, pieces: int) -> bool:
        """Return when a piece may begin: False if it fits the window, True as a further request.

        A further request keeps the buffer of the whole file, so all its ``pieces`` count as such.
        """
        window, requests = self._window, further_requests_for(file.size_bytes, pieces)
        while self._calls and (
            self._calls >= window.streams_max
            or self._in_flight_bytes + size_bytes > window.size_bytes
        ):
            if window.take_further(size_bytes, requests):
                file.resources.callback(window.further.give_back, requests)
                return True
            self._finish_oldest()
        return False

    def _read(self, file: ReadFile, offset: int, size_bytes: int, buffer: memoryview) -> float:
        """Read one piece; after a file's last piece, check its source and hash it.

        Runs in a stream thread. Returns how long the read took.
        """
        elapsed_s = self._access.read(file.source, file.start_bytes + offset, size_bytes, buffer)
        file.unread.remove(offset)
        if not file.unread and next(file.finishers) == 0:  # two may see the set empty
            self._access.require_unchanged(file.source)
            file.digests = chunk_digests(MEMBER_CHUNK_BYTES, file.data)
        return elapsed_s

    def _finish_oldest(self) -> None:
        """Wait for the oldest read and update the window. Starts a store that is due meanwhile."""
        piece = self._pieces[0]
        if self._storable:
            left_s = self._store_at_s - time.monotonic()
            if left_s > 0 and self._finished_bytes < SPAN_MAX_BYTES and not piece.elapsed_s.done():
                wait([piece.elapsed_s], left_s)
            if time.monotonic() >= self._store_at_s or self._finished_bytes >= SPAN_MAX_BYTES:
                self._start_storing()

        elapsed_s = piece.elapsed_s.result()
        self._pieces.popleft()
        if not piece.is_further:
            self._calls -= 1
            self._in_flight_bytes -= piece.size_bytes
        self._base_latency_s = min(self._base_latency_s, elapsed_s)
        self._window.update(piece.in_flight_bytes, elapsed_s, self._base_latency_s)
        self._window.note_call(piece.size_bytes, elapsed_s, time.monotonic())

        if piece.is_last:
            self._finished.append(piece.file)
            self._finished_bytes += piece.file.size_bytes
            if piece.file.ends_chunk is not None:
                self._storable = len(self._finished)
                due_s = time.monotonic() + self._window.commit_interval_s
                self._store_at_s = min(self._store_at_s, due_s)

    def _start_storing(self) -> None:
        """Store the finished chunks in another thread.

        Waits for the previous store first, which bounds the memory if the disk is slower than the
        reads.
        """
        if self._storing is not None:
            self._storing.result()
        self._storing = self._access.start(self._store_and_release, self._take_storable())

    def _store_rest(self) -> None:
        if self._storable:
            self._store_and_release(self._take_storable())
        if self._storing is not None:
            self._storing.result()

    def _store_later_chunks(self, files: Sequence[ReadFile]) -> None:
        """After a failed read, store the chunks behind it that are sound, or they would be read
        again."""
        wait([piece.elapsed_s for piece in self._pieces])
        sound: list[ReadFile] = []
        chunk: list[ReadFile] = []
        for file in files:
            chunk.append(file)
            if file.ends_chunk is not None:
                sound += chunk if all(part.digests and part.data for part in chunk) else []
                chunk = []
        if sound:
            self._store(sound)

    def _take_storable(self) -> list[ReadFile]:
        """Remove and return the finished files that make up whole chunks."""
        files = self._finished[: self._storable]
        del self._finished[: self._storable]
        self._finished_bytes = sum(file.size_bytes for file in self._finished)
        self._storable, self._store_at_s = 0, math.inf
        return files

    def _store_and_release(self, files: Sequence[ReadFile]) -> None:
        self._store(files)
        _release(files)


def _release(files: Sequence[ReadFile]) -> None:
    """Return the files' buffers to the pool."""
    for file in files:
        file.resources.close()
        file.data = memoryview(b"")
