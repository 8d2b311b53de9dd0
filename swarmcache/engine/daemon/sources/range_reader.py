"""Reads a leased range of chunks of one file from a file server.

``logic/read_sizes.py`` decides on the pieces, and ``reader.py`` makes the calls. Each *stream* is a
thread that reads a piece, writes it to the sink, hashes it and takes the next. Streams begin pieces
for each other, since a thread that led them would cost a context switch for every piece.

A chunk is committed only after a check, begun after its last byte was read, finds the source
unchanged. That check costs a round trip, so it runs beside the reads and covers every chunk
finished since the previous check (group commit).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import ExitStack, closing
from queue import SimpleQueue
from typing import Generic, TypeVar

from blake3 import blake3
from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources.reader import (
    Source,
    SourceAccess,
    direct_io,
    give_back_buffer,
    reopened,
    stream_threads,
    take_buffer,
)
from swarmcache.engine.daemon.sources.relayed import source_for
from swarmcache.engine.logic.read_sizes import Piece, RangePlan, ReadWindow, SpareMemory
from swarmcache.errors import LeaseExpired, NoThread
from swarmcache.system.service.executor import BulkheadPool
from swarmcache.values.ids import Digest

Owner = TypeVar("Owner")


class RangeSink(Struct, frozen=True):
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


def read_range(
    fd: int,
    version: FileVersion,
    layout: ChunkLayout,
    first: int,
    count: int,
    sink: RangeSink,
    *,
    window: ReadWindow | None = None,
    spare: SpareMemory | None = None,
    direct: bool = False,
    reopen_flags: int | None = None,
    client: Credentials | None = None,
    threads: BulkheadPool | None = None,
) -> int:
    """Read ``count`` chunks from ``first`` on, and return the number of bytes read.

    Without a ``window`` there is one stream. ``direct``: use O_DIRECT if the file system accepts
    it. ``reopen_flags``: those of a second open. ``client``: as whom to ask the file server.

    Raises SourceChanged, SourceFailed, LeaseExpired, or what the sink raises. No thread uses ``fd``
    or the sink after the call has ended.
    """
    begin = layout.offset_bytes(first)
    end = begin + layout.span_bytes(first, count)
    source = source_for(fd, version, client)
    source.prepare()

    with ExitStack() as stack:
        threads = threads or stack.enter_context(closing(stream_threads()))
        access = SourceAccess(threads, sink.lease_valid, sink.progressed)
        if direct:
            stack.enter_context(direct_io(fd))
        if reopen_flags is not None:
            source = replace(source, second_fd=stack.enter_context(reopened(source, reopen_flags)))

        window = window or ReadWindow(1)
        plan = RangePlan(begin, end, window, spare or SpareMemory(0))
        _RangeReading(access, source, layout, sink, window, plan).run(end - begin)
    return end - begin


class _RangeReading:
    """One range while it is read. Its first failure stops all streams after their current piece."""

    def __init__(
        self,
        access: SourceAccess,
        source: Source,
        layout: ChunkLayout,
        sink: RangeSink,
        window: ReadWindow,
        plan: RangePlan,
    ) -> None:
        self._access = access
        self._source = source
        self._layout = layout
        self._sink = sink
        self._window = window
        self._hashes: ChunkHashes[tuple[Piece, memoryview]] = ChunkHashes(layout)
        self._queue: SimpleQueue[Piece | None] = SimpleQueue()  # None ends the streams
        self._streams: list[Future[None]] = []
        self._commits: list[Future[None]] = []

        self._lock = threading.Lock()  # for the rest. Its holder makes no call that may block.
        self._plan = plan
        self._idle_streams = 0
        self._is_stopped = False
        self._may_commit = True
        self._is_committing = False
        self._uncommitted: dict[int, Digest] = {}
        self._committed_s = time.monotonic()

    def run(self, size_bytes: int) -> None:
        """Read, hash and commit the range, which has this size."""
        try:
            self._read_all(size_bytes)
        except LeaseExpired:
            self._commit_rest()
            raise
        else:
            self._commit_rest()
        finally:
            with self._lock:
                self._may_commit = False
                self._plan.close()
            wait([commit for commit in self._commits if not commit.done()])

    def _read_all(self, size_bytes: int) -> None:
        """Run the streams until all have ended. Raises their gravest failure."""
        first = self._plan.begin()
        assert first is not None, "an empty range"
        self._queue.put(first)

        try:
            is_alone = first.size_bytes == size_bytes  # as for every small file
            if is_alone or not self._start_stream():
                self._stream()
        except BaseException as error:
            self._stop(error)
            raise
        finally:
            self._await_streams()
        _raise_gravest([*self._streams, *filter(Future.done, self._commits)])

    def _await_streams(self) -> None:
        while running := [stream for stream in self._streams if not stream.done()]:
            # Finished chunks need not wait for a slow read: peers are waiting for them.
            wait(running, self._window.commit_interval_s)
            self._commit_if_due()

    # --- streams ----------------------------------------------------------------------------------

    def _start_stream(self) -> bool:
        """Start a thread for a piece in the queue; False if the process can start none."""
        access = self._access
        try:
            stream = access.threads.submit(access, None, self._stream, then=self._on_ended)
        except NoThread:
            return False
        self._streams.append(stream)
        return True

    def _stream(self) -> None:
        piece = self._queue.get()
        while piece is not None and not self._is_stopped:
            piece = self._transfer(piece) or self._queue.get()
        self._queue.put(None)  # for the next stream

    def _transfer(self, piece: Piece) -> Piece | None:
        """Read a piece, write it to the sink and hash it. Returns the next, if one may begin."""
        self._begin_pieces()
        buffer = take_buffer(piece.size_bytes)
        elapsed_s = self._access.read(self._source, piece.offset, piece.size_bytes, buffer)
        with self._lock:
            self._plan.read(piece, elapsed_s, time.monotonic())
        self._begin_pieces()

        data = buffer[: piece.size_bytes]
        self._sink.write_piece(piece.offset, data)
        hashed = self._hashes.add(piece.offset, data, (piece, buffer))

        with self._lock:
            self._uncommitted |= hashed.digests
            for finished, its_buffer in hashed.owners:
                give_back_buffer(its_buffer, self._window.further.count)
                self._plan.finish(finished)
            is_finished = self._plan.is_finished

        if is_finished:
            self._queue.put(None)
            return None
        self._commit_if_due()
        return self._next_piece()

    def _next_piece(self) -> Piece | None:
        """A piece for this stream. If none may begin, the stream counts as idle."""
        with self._lock:
            piece = self._plan.begin()
            if piece is None:
                self._idle_streams += 1
            return piece

    def _begin_pieces(self) -> None:
        """Hand all pieces that may begin to other streams, which are started if none is idle."""
        while not self._is_stopped:
            with self._lock:
                if (piece := self._plan.begin()) is None:
                    return
                has_stream = self._idle_streams > 0
                self._idle_streams -= has_stream

            self._queue.put(piece)
            if not has_stream:
                self._start_stream()

    def _on_ended(self, call: Future[None]) -> None:
        """Stop after a stream or commit has failed, or was abandoned because its disk hangs."""
        if (error := _failure_of(call)) is not None:
            self._stop(error)

    def _stop(self, error: BaseException) -> None:
        """Begin no further piece. What was read under a lease still counts after its end."""
        with self._lock:
            self._is_stopped = True
            self._may_commit &= isinstance(error, LeaseExpired)
        self._queue.put(None)

    # --- commits ----------------------------------------------------------------------------------

    def _commit_if_due(self) -> None:
        """Start a commit in another thread, if one is due and none is running."""
        with self._lock:
            if self._is_committing or not (self._uncommitted and self._may_commit):
                return
            now_s = time.monotonic()
            finished_bytes = len(self._uncommitted) * self._layout.chunk_size_bytes
            if not self._window.is_commit_due(finished_bytes, now_s - self._committed_s):
                return
            digests, self._uncommitted = self._uncommitted, {}
            self._is_committing, self._committed_s = True, now_s

        commit = self._access.start(self._commit_beside_reads, digests)
        self._commits.append(commit)
        commit.add_done_callback(self._on_ended)

    def _commit_beside_reads(self, digests: dict[int, Digest]) -> None:
        self._commit(digests)
        self._is_committing = False

    def _commit_rest(self) -> None:
        """Commit the remaining chunks, and wait for the running commit.

        The last check does not wait for the previous one, which would cost a round trip.
        """
        if self._uncommitted:
            self._commit(self._uncommitted)
        _raise_gravest(self._commits)

    def _commit(self, digests: dict[int, Digest]) -> None:
        """Check that the source is unchanged, and then report these chunks as complete."""
        self._access.require_unchanged(self._source)
        self._sink.on_chunks(dict(sorted(digests.items())))


def _failure_of(call: Future[None]) -> BaseException | None:
    """Wait for a call, and return its exception. A pool that closes cancels its calls."""
    try:
        return call.exception()
    except CancelledError as error:
        return error


def _raise_gravest(calls: Sequence[Future[None]]) -> None:
    """Wait for these calls and raise a failure, if any; ``LeaseExpired`` only if it is the only."""
    failures = [error for error in map(_failure_of, calls) if error is not None]
    if failures:
        raise min(failures, key=lambda error: isinstance(error, LeaseExpired))


class Hashed(Struct, Generic[Owner]):
    """What one call has finished: digests by chunk, and the owners of data that is now free."""

    digests: dict[int, Digest] = field(default_factory=dict)
    owners: list[Owner] = field(default_factory=list)


class _Head(Struct, Generic[Owner]):
    """The start of a piece, which continues a chunk of the piece before."""

    data: memoryview
    owner: Owner


class ChunkHashes(Generic[Owner]):
    """Hashes the chunks of a range from its pieces, which threads bring in any order.

    A chunk that lies in several pieces must be hashed in order. No thread waits for that. The hash
    so far and the next piece meet at their common offset, and the thread that comes second goes on.

    Thread-safe, since ``dict.setdefault`` is atomic.
    """

    def __init__(self, layout: ChunkLayout) -> None:
        self._layout = layout
        self._waiting: dict[int, blake3 | _Head[Owner]] = {}  # by offset

    def add(self, offset: int, data: memoryview, owner: Owner) -> Hashed[Owner]:
        """Hash a piece. Its data must stay valid until this or a later call returns ``owner``."""
        hashed: Hashed[Owner] = Hashed()
        chunk_bytes = self._layout.chunk_size_bytes
        head_bytes = min(-offset % chunk_bytes, len(data))

        # The last chunk comes first, because the next piece needs its hash.
        for start in reversed(range(head_bytes, len(data), chunk_bytes)):
            self._hash(blake3(), offset + start, data[start : start + chunk_bytes], hashed)
        if not head_bytes:
            hashed.owners.append(owner)
            return hashed

        head = _Head(data[:head_bytes], owner)
        met = self._waiting.setdefault(offset, head)
        if not isinstance(met, _Head):
            del self._waiting[offset]
            hashed.owners.append(owner)
            self._hash(met, offset, head.data, hashed)
        return hashed

    def _hash(self, hasher: blake3, offset: int, data: memoryview, hashed: Hashed[Owner]) -> None:
        """Add a part of a chunk to its hash, and then the following parts that are waiting."""
        chunk = offset // self._layout.chunk_size_bytes
        chunk_end = self._layout.offset_bytes(chunk) + self._layout.length_bytes(chunk)
        while True:
            hasher.update(data)
            offset += len(data)
            if offset == chunk_end:
                hashed.digests[chunk] = Digest(hasher.digest())
                return

            met = self._waiting.setdefault(offset, hasher)
            if not isinstance(met, _Head):
                return
            del self._waiting[offset]
            hashed.owners.append(met.owner)
            data = met.data
