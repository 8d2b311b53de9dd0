"""The data plane's client: receives chunks and tiny files from peers (see ``protocol/data.py``).

The requests of a *stream* are pipelined on one connection: each is sent immediately, and a thread
receives the responses in order, then hashes and writes them. With enough cores a stream has several
threads, so that one receives while the others hash and write. Only a thread needs a buffer; a
pipelined response waits in the socket. ``core/node/torrenting/streams.py`` decides how long a
pipeline is.

Invariant: ``ChunkFetcher`` passes data to ``write`` only if it has the expected digest.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from blake3 import blake3

from swarmcache.base.ids import Digest, VersionId
from swarmcache.chunks import SmallFile
from swarmcache.core.node.torrenting.in_flight import STREAMS_MAX
from swarmcache.errors import (
    ChunkAbsent,
    ChunkCorrupt,
    NoThread,
    PeerBusy,
    PeerUnavailable,
    RemoteError,
)
from swarmcache.net.buffer_pool import BufferPool
from swarmcache.net.chunk_connections import Connection, ConnectionPool, Timeout
from swarmcache.net.rate_limit import RateLimit
from swarmcache.protocol.auth import Keyring
from swarmcache.protocol.data import (
    ABSENT,
    ABSENT_FILE,
    BUSY,
    FILES_MAX,
    OK,
    ChunkRequest,
    FilesRequest,
)
from swarmcache.runtime.buffers import own_buffer
from swarmcache.runtime.executor import SHUTDOWN_S, BulkheadPool

# Receiving is the serial part of a stream. It is one of three passes over the data, of which
# hashing and writing are the slower ones, so further threads would only wait.
THREADS_PER_STREAM_MAX = 4

_StreamKey = tuple[tuple[str, int], VersionId, int]  # the peer, and the number of the stream


def threads_per_stream(cores: int, streams: int) -> int:
    """How many threads per stream let a download with this many streams use all cores."""
    return max(1, min(cores // streams, THREADS_PER_STREAM_MAX))


def _single_digest(data: memoryview) -> Digest:
    return Digest(blake3(data).digest())


class Timing(NamedTuple):
    """How long a fetch took.

    ``turnaround_s``: a round trip, plus hashing and writing. ``receive_s``: receiving the data.
    """

    turnaround_s: float
    receive_s: float


class FileCorrupt(ChunkCorrupt):
    """The tiny file ``version_id`` does not match the digest that its holder sent."""

    def __init__(self, version_id: VersionId) -> None:
        super().__init__(f"small file {version_id.hex()} is corrupt")
        self.version_id = version_id


@dataclass(slots=True)
class _Fetch:
    """A chunk request and the arguments of ``ChunkFetcher.fetch`` that go with it."""

    request: ChunkRequest
    length: int
    digest: bytes
    digest_of: Callable[[memoryview], bytes] | None
    write: Callable[[memoryview], None]
    deadline_s: float
    stall_s: float
    keeps: bool
    on_progress: Callable[[], None] | None
    future: Future[Timing] = field(default_factory=Future)


class _Pipeline:
    """The requests that await their responses on one connection, in order.

    It borrows a connection while it has requests. ``send`` may be called from any thread, and
    ``receive`` from one at a time.
    """

    def __init__(self, peer: tuple[str, int], pool: ConnectionPool) -> None:
        self._peer = peer
        self._pool = pool
        self._lock = threading.Lock()
        self._requests: deque[ChunkRequest | FilesRequest] = deque()
        self._connection: Connection | None = None
        self.error: str | None = None  # once set, all requests fail

    def send(self, request: ChunkRequest | FilesRequest) -> None:
        """Send a request now, or as soon as ``receive`` has connected."""
        with self._lock:
            if not self._requests:
                self._connection = self._pool.take_idle(self._peer)
            self._requests.append(request)
            if self._connection is not None:
                self._connection.request(request)

    def receive(self, timeout: Timeout, read: Callable[[Connection, int], None]) -> float:
        """Receive the oldest request's response; ``read(connection, length)`` takes its data.

        Returns the round trip time. Raises the peer's refusal, PeerUnavailable or ChunkCorrupt.
        """
        request, (host, port) = self._requests[0], self._peer
        try:
            status, round_trip_s = self._receive(timeout, read)
        except BaseException as error:
            self.error = self.error or str(error)
            # An invalid host name causes a UnicodeError.
            is_peer_failure = isinstance(error, OSError | RemoteError | UnicodeError)
            if isinstance(error, ChunkCorrupt) or not is_peer_failure:
                raise
            # The peer's idle connections are probably broken too, and each would cost a timeout.
            self._pool.forget(self._peer)
            raise PeerUnavailable(f"{host}:{port}: {error}") from error
        finally:
            self._end_request()

        if status == BUSY:
            raise PeerBusy("all upload slots of the peer are taken")
        if status == ABSENT and isinstance(request, ChunkRequest):
            raise ChunkAbsent(f"the peer does not have chunk {request.chunk}")
        if status != OK:
            raise PeerUnavailable(f"{host}:{port}: the peer cannot read its copy")
        return round_trip_s

    def skip(self, reason: str) -> None:
        """Give up one request whose response will not be read, and with it all later ones."""
        self.error = self.error or reason
        self._end_request()

    def _receive(
        self, timeout: Timeout, read: Callable[[Connection, int], None]
    ) -> tuple[int, float]:
        """Return a response's status and the round trip time. A stale connection is replaced."""
        while self.error is None:
            connection = self._connection or self._connect(timeout)
            try:
                connection.set_timeouts(timeout)
                status, length = connection.receive_header(timeout)
                if status == OK:
                    read(connection, length)
            except ConnectionError:
                # Peers close connections that are idle, or unread while this node's disk stalls.
                if not connection.used:
                    raise
                with self._lock:
                    self._connection = None
                self._pool.drop(connection)
            else:
                connection.used = True
                return status, connection.round_trip_s()
        raise PeerUnavailable(self.error)

    def _connect(self, timeout: Timeout) -> Connection:
        """Send all requests on another connection."""
        connection = self._pool.take_idle(self._peer) or self._pool.connect(self._peer, timeout)
        with self._lock:
            self._connection = connection
            for request in self._requests:
                connection.request(request)
        return connection

    def _end_request(self) -> None:
        """Remove the oldest request, and release the connection after the last one."""
        with self._lock:
            self._requests.popleft()
            if not self._requests and self._connection is not None:
                release = self._pool.give_back if self.error is None else self._pool.drop
                release(self._connection)
                self._connection = None


@dataclass(slots=True, weakref_slot=True)
class _Stream:
    """A pipeline, and what the threads that serve it share.

    ``fetches``: those that no thread has taken yet. ``receiving``: held while receiving.
    ``timeout``: that of the latest response to be awaited.
    """

    pipeline: _Pipeline
    fetches: deque[_Fetch] = field(default_factory=deque)
    receiving: threading.Lock = field(default_factory=threading.Lock)
    timeout: Timeout | None = None


class ChunkFetcher:
    """Fetches from peers, with ``threads`` per stream and ``buffers_bytes_max`` of buffers in all.

    ``identity`` names this node to its peers.
    """

    def __init__(
        self,
        keyring: Keyring,
        identity: bytes,
        *,
        threads: int,
        buffers_bytes_max: int,
        download_rate_max_bytes_per_s: float | None = None,
    ) -> None:
        self._buffers = BufferPool(buffers_bytes_max)
        self._rate = RateLimit(download_rate_max_bytes_per_s)
        self._pool = ConnectionPool(keyring, identity)
        threads_max = STREAMS_MAX * threads
        self._threads = BulkheadPool("fetch", threads_max, threads, idle_max=threads_max)
        # A stream exists for as long as a call in the thread pool refers to it.
        self._streams: WeakValueDictionary[_StreamKey, _Stream] = WeakValueDictionary()

    def fetch(
        self,
        peer: tuple[str, int],
        stream_number: int,
        request: ChunkRequest,
        length: int,
        digest: bytes,
        write: Callable[[memoryview], None],
        deadline_s: float,
        stall_s: float,
        *,
        digest_of: Callable[[memoryview], bytes] | None = None,
        keeps: bool = False,
        on_progress: Callable[[], None] | None = None,
    ) -> Future[Timing]:
        """Fetch consecutive chunks from a peer. Never blocks; call it from one thread only.

        Requests with the same peer, file version and ``stream_number`` share a connection.
        ``write`` is called once, in a thread, if ``digest_of`` the data is ``digest``; by default
        the data is one chunk. It may keep the data only with ``keeps``. The timeouts start when the
        previous response has arrived, and exclude waits for a thread and for
        ``download_rate_max_bytes_per_s``.

        ``on_progress`` is called now and then while bytes arrive.

        The future fails with PeerUnavailable
        (unreachable, wrong secret, timeout, closed or wrong protocol), PeerBusy,
        ChunkAbsent, ChunkCorrupt (wrong digest or length), NoThread, or the error of ``write``.
        """
        key = (peer, request.version_id, stream_number)
        stream = self._streams.get(key)
        if stream is None or stream.pipeline.error is not None:
            stream = self._streams[key] = _Stream(_Pipeline(peer, self._pool))
        fetch = _Fetch(
            request, length, digest, digest_of, write, deadline_s, stall_s, keeps, on_progress
        )
        stream.pipeline.send(request)
        stream.fetches.append(fetch)
        # A call takes whichever fetch is next, so the order in which threads start is irrelevant.
        taken: list[_Fetch] = []
        try:
            self._threads.submit(
                None, key, self._fetch_next, stream, taken, then=partial(_resolve, stream, taken)
            )
        except NoThread as error:
            _skip_last(stream, str(error)).set_exception(error)
        return fetch.future

    def keep_waiting(self, peer: tuple[str, int], version_id: VersionId) -> None:
        """Restart the stall timeouts of the fetches from a peer. Call it like ``fetch``."""
        for (*target, _), stream in list(self._streams.items()):
            if target == [peer, version_id] and stream.timeout is not None:
                stream.timeout.extend(0.0)

    def fetch_files(
        self,
        peer: tuple[str, int],
        files: Sequence[tuple[VersionId, int]],
        take: Callable[[list[SmallFile]], None],
        deadline_s: float,
        stall_s: float,
    ) -> None:
        """Fetch tiny files, given as (version id, size), from a peer. Blocks; thread-safe.

        ``take`` is called once with the verified files that the peer has, and must not keep their
        data. Raises PeerUnavailable, PeerBusy, ChunkCorrupt or the error of ``take``.
        """
        assert 0 < len(files) <= FILES_MAX, "too many files for one request"
        found: list[SmallFile] = []

        def read(connection: Connection, length: int) -> None:
            found.clear()  # of an attempt on another connection
            filled = 0
            digests = connection.receive_digests(len(files), timeout)
            for (version_id, size_bytes), digest in zip(files, digests, strict=True):
                if digest != ABSENT_FILE:
                    found.append(SmallFile(version_id, digest, view[filled : filled + size_bytes]))
                    filled += size_bytes
            if length != filled:
                raise FileCorrupt(files[0][0])
            connection.receive_data(view[:filled], timeout, self._rate)

        with self._buffers.lend(sum(size_bytes for _, size_bytes in files)) as view:
            timeout, pipeline = Timeout(deadline_s, stall_s), _Pipeline(peer, self._pool)
            pipeline.send(FilesRequest(b"".join([version_id for version_id, _ in files])))
            pipeline.receive(timeout, read)
            wrong = [file for file in found if blake3(file.data).digest() != file.digest]
            if wrong:
                raise FileCorrupt(wrong[0].version_id)
            take(found)

    def close(self) -> None:
        """Cancel queued requests, abort running ones and wait for the threads."""
        self._threads.close(0)  # first, or an aborted request would let a queued one start
        self._rate.stop()
        self._pool.close()
        self._threads.close(SHUTDOWN_S)

    def _fetch_next(self, stream: _Stream, taken: list[_Fetch]) -> Timing:
        """In a thread: receive, verify and write the stream's next response.

        The fetch is added to ``taken``, from which ``_resolve`` learns whose future to complete.
        """
        view, began_s = memoryview(b""), 0.0

        def read(connection: Connection, length: int) -> None:
            nonlocal view, began_s
            if length != fetch.length:
                raise ChunkCorrupt(f"{length} bytes for a chunk of {fetch.length}")
            if fetch.keeps:  # only now: a busy peer refuses many requests
                view = own_buffer(length)
            began_s = time.monotonic()
            connection.receive_data(view, timeout, self._rate)

        with ExitStack() as stack:
            with stream.receiving:
                fetch = stream.fetches.popleft()
                taken.append(fetch)
                try:
                    if not fetch.keeps:
                        view = stack.enter_context(self._buffers.lend(fetch.length))
                except OSError as error:
                    stream.pipeline.skip(str(error))
                    raise
                timeout = Timeout(fetch.deadline_s, fetch.stall_s, fetch.on_progress)
                stream.timeout = timeout
                round_trip_s = stream.pipeline.receive(timeout, read)

            received_s = time.monotonic()
            if (fetch.digest_of or _single_digest)(view) != fetch.digest:
                raise ChunkCorrupt(f"chunk {fetch.request.chunk} is corrupt")
            fetch.write(view)
        return Timing(round_trip_s + time.monotonic() - received_s, received_s - began_s)


def _resolve(stream: _Stream, taken: list[_Fetch], call: Future[Timing]) -> None:
    """Pass the outcome of a call on to its fetch, also if the call hangs or never ran."""
    future = taken.pop().future if taken else _skip_last(stream, "no thread is available")
    if call.cancelled():
        future.cancel()
    elif (error := call.exception()) is not None:
        future.set_exception(error)
    else:
        future.set_result(call.result())


def _skip_last(stream: _Stream, reason: str) -> Future[Timing]:
    """Remove a fetch for which there is no call any more, and return its future."""
    fetch = stream.fetches.pop()
    stream.pipeline.skip(reason)
    return fetch.future
