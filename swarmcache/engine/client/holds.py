"""The client side of holds, which protect copies from eviction.

Job A holds its copy of ``train.hdf``, and job B requests a file for which the cache has no room.
The daemon evicts other copies for B, or gives B the original path, until A releases the hold.

The daemon holds only a copy that exists. So a client asks for the hold, runs a ``get`` if there is
no copy, and asks again. If B has had the new copy evicted in between, it repeats that.

A hold ends when its connection closes, so it also ends when its process dies. Holds therefore use
dedicated connections, which no other request can break. A forked child does not use the connections
that it inherits; they stay open until both processes have exited.

Standard library only: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from contextlib import ExitStack, closing, suppress
from itertools import chain, count

from swarmcache.engine.client.answers import Answer, DirectoryAnswer, MountedAnswer
from swarmcache.engine.client.files.messages import get_line
from swarmcache.engine.client.files.source import (
    Source,
    check_copy,
    keep_requested_name,
    open_source,
)
from swarmcache.engine.client.local_socket import (
    REPLY_MAX_BYTES,
    SILENCE_MAX_S,
    Connection,
    Connections,
    parse_answer,
    path_of,
    request_line,
)
from swarmcache.engine.client.request import Request, originals
from swarmcache.engine.client.single_name import openable, resolve_single
from swarmcache.engine.client.threads import GRACE_S, TimedOut, call
from swarmcache.errors import BadMessage, DaemonUnavailable, NotCached, SourceUnreadable
from swarmcache.system.copies import user_directory_of
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

ATTEMPTS_MAX = 3  # a copy can be evicted between the get and the hold


class Hold:
    """A context manager that gives ``answer``, the path to use.

    ``held``: whether the copy is protected; False if there is no copy, and after ``release``. A
    pickled hold has only the path: the process that took the hold releases it.
    """

    answer: Answer

    def __init__(self, answer: Answer, release: Callable[[], None] | None = None) -> None:
        self.answer = answer
        self._release = release

    def __enter__(self) -> Answer:
        return self.answer

    def __exit__(self, *_: object) -> None:
        self.release()

    def __reduce__(self) -> tuple[type[Hold], tuple[Answer]]:
        return type(self), (self.answer,)

    @property
    def held(self) -> bool:
        return self._release is not None

    def release(self) -> None:
        """Release the copy without blocking. Does nothing the second time or in a forked child."""
        release, self._release = self._release, None
        if release is not None:
            release()

    def check(self) -> Hold:
        """Return this hold if it protects a copy. Raises SourceUnreadable, NotCached."""
        self.answer.check()
        if not self.held:
            raise NotCached(f"{self.answer.asked!r}: the daemon cannot hold the copy")
        return self


class HoldRequest:
    """The retry logic of ``hold``, shared by the blocking and the asyncio client."""

    def __init__(self, holds: Holds, request: Request) -> None:
        """Resolves an ``hf://`` name. Raises SourceUnreadable."""
        try:
            (self.name,) = resolve_single(request).paths
        except SourceUnreadable as error:
            problem = f"{os.fsdecode(request.paths[0])!r}: {error.problem}"
            raise SourceUnreadable(problem, remedy=error.remedy) from error
        self.left_s = request.left_s
        self._holds = holds
        self._timeout_s = request.left_s()
        self._attempts = 0
        self._abandoned = False
        self._taken: Hold | None = None

    def advance(self, answer: Answer | None) -> Hold | None:
        """Try to take the hold. ``answer`` is that of the caller's last ``get``, at first None.

        Returns the result, or None if the caller must ``get`` the path and call again.
        """
        if isinstance(answer, MountedAnswer):
            return Hold(answer, lambda: None)
        if answer is not None and not answer.cached:
            return Hold(answer)
        try:
            return call(lambda _: self._take(answer), [self.name], self.left_s())
        except TimedOut as error:
            self.abandon()
            return Hold(answer or originals(self._holds.connections, [self.name], error)[0])
        except BaseException:
            self.abandon()
            raise

    def abandon(self) -> None:
        """Release the hold, also if a thread takes it only later."""
        self._abandoned = True
        if self._taken is not None:
            self._taken.release()

    def _take(self, answer: Answer | None) -> Hold | None:
        """Make an attempt in the call's thread, and undo it if the caller has given up."""
        self._taken = self._attempt(answer)
        if self._abandoned:
            self.abandon()
        return self._taken

    def _attempt(self, answer: Answer | None) -> Hold | None:
        """Hold the path as a directory, or else as a file. None asks for another ``get``."""
        if answer is not None:
            hold = self._holds.take_all(answer, self._timeout_s) or Hold(answer)
            if hold.held or self._attempts == ATTEMPTS_MAX:
                return hold
        self._attempts += 1
        return self._holds.take(openable(self.name), self._timeout_s)


class Holds:
    """The holds of one client. Each is requested over a connection that is idle at the time.

    Invariant: no thread waits for a connection that is in use. A signal handler that takes or
    releases a hold would deadlock with the thread that it interrupted.
    """

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self._numbers = count(1)
        self._open: set[_HoldingConnection] = set()

    def close(self) -> None:
        """Release all holds. In a forked child, the parent's holds remain."""
        while self._open:
            self._open.pop().close()

    def take(self, name: bytes, timeout_s: float | None = None) -> Hold | None:
        """Hold the copy of a file. Returns None if there is no copy yet, or on any failure.

        ``timeout_s`` limits the wait for a hung daemon.
        """
        try:
            with closing(open_source(name)) as source:
                number = next(self._numbers)
                line = get_line(
                    source.real_path, 0.0, hold=number, progress=False, aliases=source.aliases
                )
                taken = self._ask(line, (source.fd,), silence_limit_s(timeout_s))
                if taken is None:
                    return None
                connection, message = taken
                answer = held_copy(name, source, message)
        except (SourceUnreadable, DaemonUnavailable, BadMessage):
            return None  # the caller's ``get`` reports the cause
        if answer is None:
            connection.release(number)
            return None
        return Hold(answer, lambda: connection.release(number))

    def take_all(self, answer: Answer, timeout_s: float | None = None) -> Hold | None:
        """Hold all files of a directory that ``get`` has returned.

        Returns None if the answer is not a cached directory, or its copy has been removed since.
        ``timeout_s``: as for ``take``.
        """
        if not answer.cached or not os.path.isdir(answer):
            return None
        with IMPORTING:
            from swarmcache.engine.client.listing import Listing

        hold = self.take_directory(answer, timeout_s)
        if hold is not None or isinstance(answer, DirectoryAnswer):
            return hold

        # A directory of the cache itself, in which jobs may have files too.
        with suppress(SourceUnreadable), ExitStack() as stack:
            listing = Listing(os.fsencode(answer))
            copies = [os.path.join(listing.root, name) for name in listing.names]
            copies += filter(user_directory_of, listing.link_targets.values())
            taken = (self.take(copy, timeout_s) for copy in copies)
            if [stack.enter_context(hold) for hold in taken if hold is not None]:
                return Hold(answer, stack.pop_all().close)
        return None

    def take_directory(self, answer: Answer, timeout_s: float | None = None) -> Hold | None:
        """Hold the directory that is cached as a whole at a path of the cache, or above it."""
        number = next(self._numbers)
        line = request_line("hold_directory", path=os.fsencode(answer), hold=number)
        try:
            taken = self._ask(line, (), silence_limit_s(timeout_s))
        except (DaemonUnavailable, BadMessage):
            return None
        return None if taken is None else Hold(answer, lambda: taken[0].release(number))

    def _ask(
        self, line: bytes, fds: tuple[int, ...], silence_max_s: float
    ) -> tuple[_HoldingConnection, dict[str, Any]] | None:
        """Request a hold on the first connection that can take it, or else on a new one.

        Returns the connection and reply if the copy is held. Raises DaemonUnavailable, BadMessage.
        """
        for connection in chain(list(self._open), self._connect()):
            message = connection.ask(line, fds, silence_max_s)
            if connection.closed:
                self._open.discard(connection)
            if message is None:
                continue
            if message.get("answer") != "cached":
                return None
            if message.get("held") is True:
                return connection, message
        return None

    def _connect(self) -> Iterator[_HoldingConnection]:
        """Yield a new connection; it is opened only if the existing ones are unusable."""
        connection = _HoldingConnection(self.connections.connect())
        self._open.add(connection)
        yield connection


def held_copy(name: bytes, source: Source, message: dict[str, Any]) -> Answer | None:
    """Check the reply to a ``get`` with a hold. None if no usable copy is held.

    Raises BadMessage.
    """
    if message.get("held") is not True:
        return None
    path = path_of(message["path"])
    if check_copy(path, source):
        return None
    answer = Answer(name, path, cached=True, hit=True, size_bytes=source.size_bytes)
    return keep_requested_name(answer, source)


def silence_limit_s(timeout_s: float | None) -> float:
    """How long the daemon may be silent during a request with this timeout."""
    return SILENCE_MAX_S if timeout_s is None else min(timeout_s + GRACE_S, SILENCE_MAX_S)


class _HoldingConnection:
    """A connection and the holds that it carries, owned by the process that opened it.

    Releases that occur while it is in use are queued, and the thread that uses it sends them
    afterwards.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._pid = os.getpid()
        self._in_use = threading.Lock()
        self._holds = 0
        self._ending = False  # takes no new requests, and closes with its last hold
        self._released: deque[int] = deque()
        self._unsent = b""  # release lines that did not fit into the socket buffer

    @property
    def closed(self) -> bool:
        return self._connection.fileno() < 0

    def close(self) -> None:
        """Release all its holds. In a forked child, only close the inherited descriptor."""
        if self._pid == os.getpid() and not self._in_use.acquire(blocking=False):
            self._connection.hang_up()  # the thread that uses it closes it
        else:
            self._connection.close()

    def ask(self, line: bytes, fds: tuple[int, ...], silence_max_s: float) -> dict[str, Any] | None:
        """Request a hold and return the reply, or None if this connection is busy or unusable.

        Raises DaemonUnavailable, BadMessage.
        """
        if self._ending or self._pid != os.getpid() or not self._in_use.acquire(blocking=False):
            return None
        try:
            if not self._connection.alive():  # the daemon has exited, and its holds are gone
                self._connection.close()
                return None
            message = self._exchange(line, fds, silence_max_s)
            self._holds += message.get("held") is True
            # The daemon has the copy but refused the hold, so use this connection no more.
            self._ending = message.get("answer") == "cached" and message.get("held") is not True
            return message
        except BaseException:  # also ^C: a late reply would be taken for the next one
            self._ending = True
            raise
        finally:
            self._end_if_unused()
            self._in_use.release()
            self._send_releases()

    def _exchange(self, line: bytes, fds: tuple[int, ...], silence_max_s: float) -> dict[str, Any]:
        try:
            if self._unsent:
                self._connection.send(self._unsent)
                self._unsent = b""
            self._connection.send(line, *fds)
        except OSError as error:
            raise DaemonUnavailable(f"the daemon went away: {error}") from error
        return parse_answer(self._connection.receive_line(REPLY_MAX_BYTES, silence_max_s))

    def release(self, number: int) -> None:
        """End a hold. The release is sent now, or once the connection is idle, or (if the daemon is
        suspended) with the next request."""
        if self._pid == os.getpid():
            self._released.append(number)
            self._send_releases()

    def _send_releases(self) -> None:
        while self._released and self._in_use.acquire(blocking=False):
            try:
                self._holds -= 1
                self._unsent += request_line("release", hold=self._released.popleft())
                self._unsent = self._unsent[self._connection.send_what_fits(self._unsent) :]
                self._end_if_unused()
            except OSError:  # the connection is closed, which has ended the hold
                self._unsent = b""
            finally:
                self._in_use.release()

    def _end_if_unused(self) -> None:
        if self._ending and not self._holds:
            self._connection.close()
