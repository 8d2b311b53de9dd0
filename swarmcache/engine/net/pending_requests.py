"""The requests that await their responses on one connection to a peer's data port."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from swarmcache.engine.net.chunk_connections import Connection, ConnectionPool, Timeout
from swarmcache.engine.net.data import ABSENT, BUSY, OK, ChunkRequest, FilesRequest
from swarmcache.errors import ChunkAbsent, ChunkCorrupt, PeerBusy, PeerUnavailable, RemoteError


class PendingRequests:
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

    def receive(
        self, timeout: Timeout, read: Callable[[Connection], None], rest: ChunkRequest | None = None
    ) -> None:
        """Receive the oldest request's response, whose data ``read`` takes from the connection.

        If ``read`` takes only a section, ``rest`` is a request for the remainder, with which the
        next call goes on. That request is sent only if the connection must be replaced.

        Raises the peer's refusal, PeerUnavailable or ChunkCorrupt, which all end the request.
        """
        request, (host, port) = self._requests[0], self._peer
        status = None
        try:
            status = self._receive(timeout, read)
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
            if status == OK and rest is not None:
                self._replace_request(rest)
            else:
                self._end_request()

        if status == BUSY:
            raise PeerBusy("all upload slots of the peer are taken")
        if status == ABSENT and isinstance(request, ChunkRequest):
            raise ChunkAbsent(f"the peer does not have chunk {request.chunk}")
        if status != OK:
            raise PeerUnavailable(f"{host}:{port}: the peer cannot read its copy")

    def skip(self, reason: str) -> None:
        """Give up one request whose response will not be read, and with it all later ones."""
        self.error = self.error or reason
        self._end_request()

    def close(self, reason: str) -> None:
        """Close the connection now, so that the peer stops sending. Call it like ``receive``.

        Each remaining request must still be skipped.
        """
        self.error = self.error or reason
        with self._lock:
            connection, self._connection = self._connection, None
        if connection is not None:
            self._pool.drop(connection)

    def _receive(self, timeout: Timeout, read: Callable[[Connection], None]) -> int:
        """Return a response's status. A stale connection is replaced."""
        while self.error is None:
            connection = self._connection or self._connect(timeout)
            try:
                connection.set_timeouts(timeout)
                status = OK if connection.unread_bytes else connection.receive_header(timeout)
                if status == OK:
                    read(connection)
            except ConnectionError:
                # Peers close connections that are idle, or unread while this node's disk stalls.
                if not connection.used:
                    raise
                with self._lock:
                    self._connection = None
                self._pool.drop(connection)
            else:
                connection.used = True
                return status
        raise PeerUnavailable(self.error)

    def _connect(self, timeout: Timeout) -> Connection:
        """Send all requests on another connection."""
        connection = self._pool.take_idle(self._peer) or self._pool.connect(self._peer, timeout)
        with self._lock:
            self._connection = connection
            for request in self._requests:
                connection.request(request)
        return connection

    def _replace_request(self, rest: ChunkRequest) -> None:
        with self._lock:
            self._requests[0] = rest

    def _end_request(self) -> None:
        """Remove the oldest request, and release the connection after the last one."""
        with self._lock:
            self._requests.popleft()
            if not self._requests and self._connection is not None:
                release = self._pool.give_back if self.error is None else self._pool.drop
                release(self._connection)
                self._connection = None
