"""Reads a leased range of chunks from a file server, through the client's file descriptor.

The range is read with parallel ``pread`` calls (streams), never through read-ahead, so each byte
leaves the server once and none outside the range does. ``POSIX_FADV_WILLNEED`` cannot do that: it
does nothing on Lustre, and on BeeGFS it fills a page cache that ``read`` bypasses. Lustre before
2.17 also ignores ``POSIX_FADV_RANDOM``, so network file systems are read with ``O_DIRECT``.

Each stream thread reads a piece, writes it to the sink and hashes it. The calling thread collects
the digests in order. A chunk is committed only after a check, begun after its last byte was read,
finds the source unchanged. That check costs a round trip, so it runs beside the reads and covers
every chunk finished since the previous check (group commit).
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import math
import mmap
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import lru_cache
from queue import SimpleQueue
from typing import Any, TypeVar

from blake3 import blake3

from swarmcache.base.ids import Digest
from swarmcache.chunks import CHUNK_SIZE_STEP_BYTES, ChunkLayout, FileVersion
from swarmcache.config import Config
from swarmcache.core.node.torrenting.spans import SPAN_MAX_BYTES, commit_interval_s
from swarmcache.daemon.credentials import Credentials, acting_as
from swarmcache.daemon.sources.mounts import MountTable, find_mount
from swarmcache.errors import LeaseExpired, NoThread, SourceChanged, SourceFailed, SourceUnreadable
from swarmcache.runtime.executor import BulkheadPool
from swarmcache.runtime.server_stat import server_stat
from swarmcache.runtime.worker_count import worker_count

# Pieces start at multiples of this, as chunks do, which satisfies the alignment of O_DIRECT.
PIECE_MIN_BYTES = CHUNK_SIZE_STEP_BYTES
PIECE_MAX_BYTES = 1024 * 1024  # the largest rsize of NFS, and Lustre's default stripe size
# Python's cost is per piece. So a stream that reads this much within ``LONG_PIECE_S`` takes it as
# one piece, in requests of the usual size. At that rate a quarter of the streams outruns the node.
LONG_PIECE_BYTES = 4 * PIECE_MAX_BYTES
LONG_PIECE_S = 0.008
PIECES_PER_WINDOW_MIN = 4  # so that the server has work while a piece is being replaced
# See ``ReadWindow``. Requests in flight still complete after a lease has expired, so the time that
# they queue must stay well below the lease margin.
TARGET_DELAY_MIN_S = 0.05
QUEUE_DELAY_MAX_S = 0.125
IDLE_THREADS_MAX = 32
WINDOWS_MAX = 256  # files whose window is remembered

Result = TypeVar("Result")
# Kept across ranges, because a new buffer costs a page fault for each page.
_idle_buffers: dict[int, deque[memoryview]] = {
    PIECE_MAX_BYTES: deque(maxlen=32),
    LONG_PIECE_BYTES: deque(maxlen=8),
}


@dataclass(frozen=True, slots=True)
class RangeSink:
    """Receives a range. The callbacks run in several threads.

    ``lease_valid()`` is called before each read. ``write_piece(offset_bytes, piece)`` gets the
    pieces in any order, and must not keep the buffer. ``on_chunks`` gets the digests of
    complete chunks once the source was found unchanged. ``progressed()`` is called after each
    request to the file server; if it returns False, the reply came too late and is discarded.
    """

    lease_valid: Callable[[], bool]
    write_piece: Callable[[int, memoryview], None]
    on_chunks: Callable[[Mapping[int, Digest]], None]
    progressed: Callable[[], bool] = lambda: True


class ReadWindow:
    """How many bytes one slot keeps in flight to a file server: delay-based congestion control.

    The window is what the server delivers in twice its base latency. A larger one only queues in
    front of other nodes: with a fixed 0.25 s, eight readers on a 200 Mbit/s link finished 0.1 s
    later. A file's ranges share one window, and each file starts with a small one. On a server that
    has slowed down, the window of an earlier file would queue reads for longer than a lease.
    """

    def __init__(self, streams_max: int, *, long_pieces: bool = False) -> None:
        """``long_pieces``: the node has the cores and the memory for them."""
        self._long_pieces = long_pieces
        self.stream_bytes_per_s = 0.0  # in the latest piece
        self.streams_max = streams_max
        self.size_bytes = 2 * PIECE_MIN_BYTES
        self._peak_bytes_per_s = 0.0

    @property
    def commit_interval_s(self) -> float:
        return commit_interval_s(self._peak_bytes_per_s)

    @property
    def piece_bytes(self) -> int:
        """The size of the next read."""
        share_bytes = self.size_bytes // min(self.streams_max, PIECES_PER_WINDOW_MIN)
        return min(max(share_bytes // PIECE_MIN_BYTES, 1) * PIECE_MIN_BYTES, PIECE_MAX_BYTES)

    @property
    def range_piece_bytes(self) -> int:
        """The size of the next piece of a range: ``piece_bytes``, or a long piece."""
        is_fast = self.stream_bytes_per_s * LONG_PIECE_S >= LONG_PIECE_BYTES
        has_room = self.size_bytes >= 2 * PIECES_PER_WINDOW_MIN * LONG_PIECE_BYTES
        return LONG_PIECE_BYTES if self._long_pieces and is_fast and has_room else self.piece_bytes

    def update(self, in_flight_bytes: int, elapsed_s: float, base_latency_s: float) -> None:
        """Account for a read that took ``elapsed_s``, issued with this much in flight."""
        target_s = max(base_latency_s + min(base_latency_s, QUEUE_DELAY_MAX_S), TARGET_DELAY_MIN_S)
        bytes_per_s = in_flight_bytes / elapsed_s if elapsed_s > 0 else math.inf
        self._peak_bytes_per_s = max(self._peak_bytes_per_s, bytes_per_s)
        wanted_bytes = bytes_per_s * target_s
        if elapsed_s <= target_s:  # a window that was not full is no reason to shrink
            size_bytes = max(wanted_bytes, self.size_bytes)
        else:
            size_bytes = min(max(wanted_bytes, self.size_bytes / 2), self.size_bytes)
        limit_bytes = self.streams_max * PIECE_MAX_BYTES
        self.size_bytes = int(min(max(size_bytes, PIECE_MIN_BYTES), limit_bytes))


@dataclass(frozen=True, slots=True)
class Source:
    """A client's open file. ``client``: as whom to ask the file server."""

    fd: int
    version: FileVersion
    client: Credentials | None


@dataclass(frozen=True, slots=True, eq=False)
class SourceAccess:
    """The calls to a file server under one lease; see ``RangeSink`` for the callbacks."""

    threads: BulkheadPool
    lease_valid: Callable[[], bool]
    progressed: Callable[[], bool]

    def start(self, function: Callable[..., Result], *args: object) -> Future[Result]:
        """Call a function in a stream thread, or here if none can be started."""
        try:
            return self.threads.submit(self, None, function, *args)
        except NoThread:
            return _call_now(function, *args)

    def read(self, source: Source, offset: int, size_bytes: int, buffer: memoryview) -> float:
        """Read a piece into the start of a page-aligned buffer; returns how long that took."""
        began_s = time.monotonic()
        done_bytes = 0
        # O_DIRECT needs an aligned length. Only the last piece of the file is rounded up.
        aligned = buffer[: size_bytes + -size_bytes % mmap.PAGESIZE]
        while done_bytes < size_bytes:
            if not self.lease_valid():
                raise LeaseExpired("the lease ran out before the range was read")
            request = aligned[done_bytes : done_bytes + PIECE_MAX_BYTES]
            with _SOURCE_ERRORS, acting_as(source.client):  # a buffered read may ask for attributes
                read_bytes = _pread(source.fd, request, offset + done_bytes)
            self._note_progress()
            if read_bytes == 0:
                raise SourceChanged("the source became shorter while it was read")
            done_bytes += read_bytes
        return time.monotonic() - began_s

    def require_unchanged(self, source: Source) -> None:
        """Confirm with the file server that the source is still the same version.

        Raises SourceChanged, SourceFailed, LeaseExpired.
        """
        with _SOURCE_ERRORS, acting_as(source.client):
            found = server_stat(source.fd)
        self._note_progress()
        _require_version(source.version, *found)

    def _note_progress(self) -> None:
        if not self.progressed():
            raise LeaseExpired("the file server replied after the lease had been returned")


class SourceReader:
    """Reads ranges the way that suits each file server: its streams, its window, direct I/O."""

    def __init__(self, config: Config) -> None:
        self._mounts = MountTable()
        self.threads = stream_threads()
        # ``window(file_server, version_id)`` returns the same window for all ranges of a file.
        self.window = lru_cache(WINDOWS_MAX)(
            lambda name, _version_id: ReadWindow(
                config.file_server_settings(name).streams_max, long_pieces=worker_count() > 0
            )
        )

    def close(self) -> None:
        """Close the mount table, and let the idle threads end."""
        self.threads.close(0.0)
        self._mounts.close()

    def is_remote(self, path: bytes) -> bool:
        """Whether a source is read with O_DIRECT and as its client. A local file system never
        checks the credentials again."""
        try:
            return find_mount(self._mounts.current(), path).remote
        except SourceUnreadable:  # unmounted since it was opened
            return False


def stream_threads() -> BulkheadPool:
    """Threads for the reads of all ranges. Each range's window limits its own."""
    return BulkheadPool("read stream", sys.maxsize, sys.maxsize, IDLE_THREADS_MAX)


def read_range(
    fd: int,
    version: FileVersion,
    layout: ChunkLayout,
    first: int,
    count: int,
    sink: RangeSink,
    *,
    window: ReadWindow | None = None,
    direct: bool = False,
    client: Credentials | None = None,
    threads: BulkheadPool | None = None,
) -> int:
    """Read ``count`` chunks from ``first`` on, and return the number of bytes read.

    Without a ``window`` there is one stream. ``direct``: use O_DIRECT if the file system accepts
    it. ``client``: as whom to ask the file server. Raises SourceChanged, SourceFailed,
    LeaseExpired, or what the sink raises. No thread uses ``fd`` or the sink after the call has
    ended.
    """
    begin = layout.offset_bytes(first)
    end = begin + layout.run_bytes(first, count)
    with contextlib.ExitStack() as stack:
        threads = threads or stack.enter_context(contextlib.closing(stream_threads()))
        access = SourceAccess(threads, sink.lease_valid, sink.progressed)
        source = Source(fd, version, client)
        reading = _RangeReading(access, source, layout, sink, window or ReadWindow(1))
        if direct:
            stack.enter_context(direct_io(fd))
        reading.run(begin, end)
    return end - begin


# Passes the hash of an unfinished chunk from one piece to the next; None if the first has failed.
_Relay = SimpleQueue["blake3 | None"]


@dataclass(frozen=True, slots=True)
class _Piece:
    """One read. ``in_flight_bytes`` includes it.

    ``outcome``: the duration of the read, and the digests of the chunks that end in it.
    """

    offset: int
    size_bytes: int
    buffer: memoryview
    in_flight_bytes: int
    outcome: Future[tuple[float, dict[int, Digest]]]


class _RangeReading:
    """One range while it is read."""

    def __init__(
        self,
        access: SourceAccess,
        source: Source,
        layout: ChunkLayout,
        sink: RangeSink,
        window: ReadWindow,
    ) -> None:
        self._access = access
        self._source = source
        self._layout = layout
        self._sink = sink
        self._window = window
        self._pieces: deque[_Piece] = deque()  # in flight, by offset
        self._base_latency_s = math.inf
        self._relay = _Relay()  # from the latest piece
        self._uncommitted: dict[int, Digest] = {}
        self._committing: Future[None] | None = None
        self._committed_s = time.monotonic()
        with _SOURCE_ERRORS, acting_as(source.client):
            os.posix_fadvise(source.fd, 0, 0, os.POSIX_FADV_RANDOM)
            cached = os.fstat(source.fd)  # no round trip: this check only saves useless reads
        _require_version(source.version, cached.st_size, cached.st_mtime_ns, cached.st_ctime_ns)

    def run(self, offset: int, end: int) -> None:
        """Read, hash and commit the bytes from ``offset`` up to ``end``."""
        try:
            while offset < end or self._pieces:
                offset = self._fill_window(offset, end)
                self._commit_in_background()
                self._collect_next_piece()
        except LeaseExpired:
            self._commit_rest()
            raise
        else:
            self._commit_rest()
        finally:
            if self._pieces or self._committing:
                wait([piece.outcome for piece in self._pieces])
                wait([self._committing] if self._committing else [])

    def _fill_window(self, offset: int, end: int) -> int:
        """Start as many reads as the window allows; returns the offset of the next one."""
        while offset < end and len(self._pieces) < self._window.streams_max:
            size_bytes = min(self._window.range_piece_bytes, end - offset)
            in_flight_bytes = size_bytes + (offset - self._pieces[0].offset if self._pieces else 0)
            if self._pieces and in_flight_bytes > self._window.size_bytes:
                break
            alone = not self._pieces and offset + size_bytes == end  # as for every small file
            self._pieces.append(self._start_piece(offset, size_bytes, in_flight_bytes, alone=alone))
            offset += size_bytes
        return offset

    def _start_piece(
        self, offset: int, size_bytes: int, in_flight_bytes: int, *, alone: bool
    ) -> _Piece:
        """Begin a piece in a stream thread, or do it here if it is ``alone``."""
        buffer = _take_buffer(size_bytes)
        before, after = self._relay, _Relay()
        self._relay = after

        start = _call_now if alone else self._access.start
        outcome = start(self._transfer, offset, size_bytes, buffer, before, after)
        outcome.add_done_callback(lambda _: after.put(None))  # also if its thread hangs
        return _Piece(offset, size_bytes, buffer, in_flight_bytes, outcome)

    def _transfer(
        self, offset: int, size_bytes: int, buffer: memoryview, before: _Relay, after: _Relay
    ) -> tuple[float, dict[int, Digest]]:
        """Read a piece, write it to the sink and hash it; see ``_Piece.outcome``."""
        elapsed_s = self._access.read(self._source, offset, size_bytes, buffer)
        self._sink.write_piece(offset, buffer[:size_bytes])
        return elapsed_s, self._hash(offset, buffer[:size_bytes], before, after)

    def _hash(
        self, start: int, data: memoryview, before: _Relay, after: _Relay
    ) -> dict[int, Digest]:
        """The digests of the chunks that end in a piece.

        Its last part comes first: the next piece waits for that, and only the first part waits for
        the previous piece.
        """
        digests = {}
        for offset, part in reversed(list(self._split_by_chunk(start, data))):
            chunk, within = divmod(offset, self._layout.chunk_size_bytes)
            hasher = before.get() if within else blake3()
            if hasher is None:
                raise SourceFailed("the start of a chunk has not been read")

            hasher.update(part)
            if within + len(part) == self._layout.length_bytes(chunk):
                digests[chunk] = Digest(hasher.digest())
            else:
                after.put(hasher)
        return dict(reversed(digests.items()))

    def _collect_next_piece(self) -> None:
        """Wait for the oldest piece in flight, and take its digests."""
        piece = self._pieces[0]
        while self._uncommitted and not piece.outcome.done():
            # Finished chunks need not wait for a slow read: peers are waiting for them.
            if self._committing:
                futures: list[Future[Any]] = [piece.outcome, self._committing]
                wait(futures, return_when=FIRST_COMPLETED)
            else:
                left_s = self._committed_s + self._window.commit_interval_s - time.monotonic()
                wait([piece.outcome], max(left_s, 0.0))
            self._commit_in_background()

        elapsed_s, digests = piece.outcome.result()
        self._base_latency_s = min(self._base_latency_s, elapsed_s)
        self._window.update(piece.in_flight_bytes, elapsed_s, self._base_latency_s)
        self._uncommitted |= digests
        self._window.stream_bytes_per_s = piece.size_bytes / elapsed_s if elapsed_s else math.inf
        _idle_buffers[len(piece.buffer)].append(self._pieces.popleft().buffer)

    def _split_by_chunk(self, offset: int, data: memoryview) -> Iterator[tuple[int, memoryview]]:
        while data:
            part = data[: self._layout.chunk_size_bytes - offset % self._layout.chunk_size_bytes]
            yield offset, part
            offset, data = offset + len(part), data[len(part) :]

    def _commit_in_background(self) -> None:
        """Start a commit if one is due and none is running. Raises what the previous one raised."""
        if self._committing and self._committing.done():
            self._committing.result()
            self._committing = None
        due = time.monotonic() - self._committed_s >= self._window.commit_interval_s
        due |= len(self._uncommitted) * self._layout.chunk_size_bytes >= SPAN_MAX_BYTES
        if self._uncommitted and due and not self._committing:
            self._committing = self._access.start(self._commit, self._uncommitted)
            self._uncommitted, self._committed_s = {}, time.monotonic()

    def _commit_rest(self) -> None:
        """Commit the remaining chunks, and wait for the running commit.

        The last check does not wait for the previous one, which would cost a round trip.
        """
        if self._uncommitted:
            self._commit(self._uncommitted)
        if self._committing:
            self._committing.result()

    def _commit(self, digests: dict[int, Digest]) -> None:
        """Check that the source is unchanged, and then report these chunks as complete."""
        self._access.require_unchanged(self._source)
        self._sink.on_chunks(digests)


def _require_version(version: FileVersion, size_bytes: int, mtime_ns: int, ctime_ns: int) -> None:
    same_ctime = version.ctime_ns in (None, ctime_ns)
    if not same_ctime or (size_bytes, mtime_ns) != (version.size_bytes, version.mtime_ns):
        raise SourceChanged("size, modification or change time of the source is another now")


def _call_now(function: Callable[..., Result], *args: object) -> Future[Result]:
    """Call a function in this thread, and return its result as a finished future."""
    future: Future[Result] = Future()
    future.set_result(function(*args))
    return future


def drop_idle_buffers() -> None:
    """Give back the memory of the buffers that no read is using."""
    for buffers in _idle_buffers.values():
        buffers.clear()


def _take_buffer(size_bytes: int) -> memoryview:
    """A page-aligned buffer for one piece."""
    capacity = PIECE_MAX_BYTES if size_bytes <= PIECE_MAX_BYTES else LONG_PIECE_BYTES
    try:
        return _idle_buffers[capacity].pop()
    except IndexError:
        private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
        return memoryview(mmap.mmap(-1, capacity, flags=private))


def _pread(fd: int, buffer: memoryview, offset: int) -> int:
    """Read into ``buffer``; through the page cache if the file system rejects a direct read."""
    try:
        return os.preadv(fd, [buffer], offset)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    _set_direct(fd, False)
    return os.preadv(fd, [buffer], offset)


@contextlib.contextmanager
def direct_io(fd: int) -> Iterator[None]:
    """Set O_DIRECT on the client's open file: under root squash the daemon cannot reopen it."""
    _set_direct(fd, True)
    try:
        yield
    finally:
        _set_direct(fd, False)


def _set_direct(fd: int, direct: bool) -> None:
    with contextlib.suppress(OSError):  # the file system has no O_DIRECT
        flags = fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_DIRECT
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT if direct else flags)


class _SourceErrors:
    """Turns each ``OSError`` of a block into ``SourceFailed``. No generator: see ``DiskErrors``."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, OSError):
            raise SourceFailed(f"cannot read the source: {error.strerror}") from error


_SOURCE_ERRORS = _SourceErrors()
