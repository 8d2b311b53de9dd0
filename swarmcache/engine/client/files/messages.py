"""The two requests for files, ``Get`` and ``LookUp``: their lines, state, replies and timeouts.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import select
import time

from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.files.source import Source, fallback_path
from swarmcache.engine.client.local_socket import (
    SILENCE_MAX_S,
    Connection,
    Connections,
    parse_answer,
    path_of,
    request_line,
)
from swarmcache.engine.client.threads import (
    GRACE_S,
    AwakeClock,
    await_daemon,
    deadline_s,
    time_left_s,
)
from swarmcache.errors import BadMessage, DaemonBusy, DaemonRefused, DaemonUnavailable, ReasonCode

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

    from swarmcache.engine.client.call_hold import CallHold

FOUND_MAX_BYTES = 2 << 20  # 192 paths of 4 kB at most, in base64


class _Conversation:
    """What ``InFlight`` notes about a request that it sends."""

    connection: Connection | None = None
    call: int | None = None  # the number of the ``CallHold`` that the request has carried
    cancellable = False
    silent_at_s = 0.0  # when the daemon counts as hung, unless it sends something before


class Exchange(_Conversation):
    """The state of one file of a call.

    ``reused``: the request went over a pooled connection, and the daemon has not replied yet.
    """

    def __init__(self, index: int, asked: bytes, source: Source) -> None:
        self.index = index
        self.asked = asked
        self.source = source
        self.attempts = 0
        self.progress: Progress | None = None
        self.reused = False
        self.removed_indexes: tuple[bytes, ...] = ()  # by all of its requests

    def original(self, reason: str, reason_code: str) -> Answer:
        """Return the fallback: the path of the source, under the requested name."""
        source = self.source
        path = source.link or source.real_path
        path = fallback_path(self.asked, path, reason_code)
        return Answer(
            self.asked, path, reason=reason, reason_code=reason_code, size_bytes=source.size_bytes
        )

    def fetched(self, copy: bytes, read_bytes: int, *, has_joined: bool) -> Answer:
        """Return the answer if a lookup has fetched it, ``read_bytes`` from the file server."""
        size_bytes = self.source.size_bytes
        return Answer(
            self.asked,
            copy,
            cached=True,
            size_bytes=size_bytes,
            from_peers_bytes=0 if has_joined else size_bytes - read_bytes,
            from_file_server_bytes=read_bytes,
        )

    def read(self, progress_wanted: bool) -> tuple[Progress | None, Answer | None, bool]:
        """Return the latest progress, the final answer and the retry flag, as far as received.

        Raises DaemonUnavailable, DaemonRefused, and BadMessage, KeyError, TypeError or ValueError
        for a malformed reply.
        """
        assert self.connection is not None
        progress = None
        for line in self.connection.receive():
            message = parse_answer(line)
            if message["answer"] != "progress":
                return progress, self._answer(message), message.get("retry") is True
            if progress_wanted:
                progress = Progress(self.index, self.asked, message)
        return progress, None, False

    def _answer(self, message: dict[str, Any]) -> Answer:
        """Convert the daemon's final reply. Raises DaemonBusy, and as ``Exchange.read`` does."""
        source = self.source
        if message["answer"] != "cached":
            reason = message["reason"]
            if message.get("busy") is True:
                raise DaemonBusy(reason)
            if message["answer"] not in ("original", "failed") or not isinstance(reason, str):
                raise ValueError(f"answer {message['answer']!r}")
            if message["answer"] == "failed":
                raise DaemonRefused(reason)
            return self.original(reason, str(message.get("reason_code", ReasonCode.OTHER)))
        answer = Answer(
            self.asked,
            path_of(message["path"]),
            cached=True,
            hit=message["hit"] is True,
            size_bytes=source.size_bytes,
            from_peers_bytes=int(message.get("from_peers_bytes", 0)),
            from_file_server_bytes=int(message.get("from_file_server_bytes", 0)),
        )
        answer.deferred = message.get("deferred") is True
        answer.replaced = answer.deferred or message.get("replaced") is True
        self.removed_indexes += _names_of(message.get("removed_indexes", []))
        return answer


class LookUp(_Conversation):
    """A batch of files whose copies are looked up in one request.

    ``awaited``: the positions of the files that the daemon may still be fetching. ``advanced_s``:
    when the daemon last sent a line, by ``time.monotonic``. ``further_requests``: how many the
    daemon has said that it allows at the files' bucket.
    """

    def __init__(self, files: list[Exchange]) -> None:
        self.files = files
        self.awaited = set(range(len(files)))
        self.advanced_s = time.monotonic()
        self.further_requests = 0

    def read(self, reports: list[Progress] | None) -> Found | None:
        """Return the reply to a lookup, if it has arrived. Its progress is added to ``reports``.

        Raises as ``Exchange.read`` does, and IndexError.
        """
        assert self.connection is not None
        for line in self.connection.receive(FOUND_MAX_BYTES):
            message = parse_answer(line)
            if message["answer"] == "failed":
                busy = message.get("busy") is True
                raise (DaemonBusy if busy else DaemonRefused)("the daemon has refused a lookup")
            self.advanced_s = time.monotonic()
            if message["answer"] != "progress":
                return Found(message, len(self.files))
            self._note(message)
            if reports is not None:
                exchange = self.files[message["index"]]
                reports.append(Progress(exchange.index, exchange.asked, message))
        return None

    def _note(self, progress: dict[str, Any]) -> None:
        """Take note of a file that has arrived, or of those that have not."""
        awaited = progress.get("awaited")
        if awaited is None:
            self.awaited.discard(progress["index"])
        else:
            self.awaited = set(awaited)
            self.further_requests = int(progress.get("further_requests", 0))


class Found:
    """The reply to a lookup. ``copies``: the path of each file's copy, or None.

    The sets hold positions in the batch: the files that were ``fetched`` for this request, those
    ``read`` from the file server (``read_bytes`` of each, if known), and those that ``timed_out``,
    for ``reason``. Those that have ``joined`` another request's download count as no transfer.
    ``replied_ns``: see ``wire/local.py``.
    """

    def __init__(self, fields: dict[str, Any], count: int) -> None:
        """Check the reply for ``count`` files. Raises BadMessage, KeyError, TypeError."""
        self.copies = [None if path is None else path_of(path) for path in fields["paths"]]
        if len(self.copies) != count:
            raise BadMessage(f"{len(self.copies)} copies of {count} files")
        self.fetched = set(fields.get("fetched", ()))
        self.joined = set(fields.get("joined", ()))
        self.read = set(fields.get("read", ()))
        positions = fields.get("read", ())
        self.read_bytes = dict(zip(positions, fields.get("read_bytes", ()), strict=False))
        self.timed_out = set(fields.get("timed_out", ()))
        self.removed_indexes: dict[int, tuple[bytes, ...]] = {}
        for position, paths in fields.get("removed_indexes", ()):
            self.removed_indexes[position] = _names_of(paths)
        self.replied_ns = int(fields.get("replied_ns", 0))
        self.reason = str(fields.get("reason", ""))
        self.reason_code = str(fields.get("reason_code", ReasonCode.OTHER))


class InFlight:
    """The requests of one call that await their replies, by the descriptors of their connections.

    ``exhausted``: descriptors or connections have run out, so one must end before another starts.
    """

    def __init__(
        self, connections: Connections, hold: CallHold | None, timeout_s: float | None
    ) -> None:
        self.singles: dict[int, Exchange] = {}
        self.look_ups: dict[int, LookUp] = {}
        self.exhausted = False
        self._connections = connections
        self._hold = hold
        self._deadline_s = deadline_s(timeout_s)
        self._awake = AwakeClock()  # the clock of each request's ``silent_at_s``
        if connections.detachers is not None:
            connections.detachers.add(self.detach)

    def requests(self) -> list[Exchange | LookUp]:
        return [*self.singles.values(), *self.look_ups.values()]

    def awaited(self) -> list[int]:
        """Return the file descriptors on which replies are expected."""
        return [*self.singles, *self.look_ups]

    def left_s(self) -> float | None:
        """Return the timeout to send to the daemon."""
        return time_left_s(self._deadline_s)

    def ask(self, exchange: Exchange, **fields: object) -> None:
        """Send the request for one file. Raises NoDescriptor, DaemonUnavailable."""
        source = exchange.source
        fields |= self._call_fields(exchange)
        fields["aliases"] = source.aliases
        line = get_line(source.real_path, self.left_s(), progress=True, **fields)
        exchange.connection, exchange.reused = self._connections.send(line, source.fd)
        exchange.attempts += 1
        self.heard(exchange)
        self.singles[exchange.connection.fileno()] = exchange

    def look_up(self, look_up: LookUp, tree: bytes | None) -> None:
        """Send a batch of open files. Raises NoDescriptor, DaemonUnavailable."""
        fds = [exchange.source.fd for exchange in look_up.files]
        fields = self._call_fields(look_up)
        if aliases := [each.source.aliases[0] for each in look_up.files if each.source.aliases]:
            fields["above_aliases"] = os.path.commonpath(set(map(os.path.dirname, aliases)))
        line = look_up_line(len(fds), self.left_s(), tree=tree, **fields)
        look_up.connection, _ = self._connections.send(line, *fds)
        self.heard(look_up)
        self.look_ups[look_up.connection.fileno()] = look_up

    def _call_fields(self, request: Exchange | LookUp) -> dict[str, object]:
        """Note in a request what it says about its call, and return those fields."""
        request.cancellable = self._connections.cancellable
        request.call = None if self._hold is None else self._hold.number
        return {"cancellable": request.cancellable, "call": request.call}

    def heard(self, request: Exchange | LookUp) -> None:
        """Restart the time after which the daemon counts as hung."""
        request.silent_at_s = self._awake.now_s() + SILENCE_MAX_S

    def readable(self, wait_s: float) -> Iterator[Exchange | LookUp]:
        """Wait for replies, and yield the requests that have one."""
        arrivals = select.poll()  # unlike epoll, gevent provides a cooperative poll
        for fd in self.awaited():
            arrivals.register(fd, select.POLLIN)
        for fd, _ in await_daemon(arrivals, wait_s):
            yield self.singles.get(fd) or self.look_ups[fd]

    def next_timeout_s(self) -> float:
        """Return the time until a request times out."""
        silent_at_s = min((each.silent_at_s for each in self.requests()), default=float("inf"))
        wait_s = self._awake.wait_s(silent_at_s)
        if self._deadline_s is None:
            return wait_s
        return min(wait_s, self._deadline_s + GRACE_S - time.monotonic())

    def timed_out(self) -> list[tuple[Exchange | LookUp, DaemonUnavailable]]:
        """Return the requests that have timed out, each with its error."""
        if self._deadline_s is not None and time.monotonic() >= self._deadline_s + GRACE_S:
            fault = DaemonUnavailable(
                "the daemon did not answer in time", reason_code=ReasonCode.TIMEOUT
            )
            return [(request, fault) for request in self.requests()]
        fault = DaemonUnavailable(f"the daemon did not respond for {SILENCE_MAX_S:.0f} s")
        now_s = self._awake.now_s()
        return [(request, fault) for request in self.requests() if now_s >= request.silent_at_s]

    def give_back(self, answered: Exchange | LookUp) -> None:
        """Pass the connection of an answered request to the call's hold, or else to the pool."""
        connection = self.forget(answered)
        hold = None if answered.call is None else self._hold
        if hold is None or not hold.keep(connection):
            self._connections.give_back(connection)

    def forget(self, each: Exchange | LookUp) -> Connection:
        """Detach and return the connection of a finished request."""
        connection = each.connection
        assert connection is not None
        in_flight = self.singles if isinstance(each, Exchange) else self.look_ups
        del in_flight[connection.fileno()]
        self.exhausted = False
        each.connection = None
        return connection

    def detach(self) -> None:
        """Let the downloads in flight continue after ``close``. Thread-safe."""
        for request in self.requests():
            if (connection := request.connection) is not None and request.cancellable:
                connection.detach()

    def close(self) -> None:
        """Cancel all requests. After the call's timeout their downloads continue."""
        if self._connections.detachers is not None:
            self._connections.detachers.discard(self.detach)
        if self.left_s() == 0:
            self.detach()
        for request in self.requests():  # not ``forget``: a signal may have interrupted it
            if request.connection is not None:
                request.connection.close()
        self.look_ups.clear()
        self.singles.clear()


def get_line(
    real_path: bytes, wait_s: float | None, *, progress: bool = True, **fields: object
) -> bytes:
    """Encode a ``Get`` request."""
    return request_line("get", path=real_path, wait_s=_finite(wait_s), progress=progress, **fields)


def look_up_line(count: int, wait_s: float | None, **fields: object) -> bytes:
    """Encode a ``LookUp`` request."""
    return request_line("look_up", count=count, wait_s=_finite(wait_s), **fields)


def _names_of(paths: list[Any]) -> tuple[bytes, ...]:
    """The last components of the paths in a reply. Raises BadMessage."""
    return tuple(os.path.basename(path_of(path)) for path in paths)


def _finite(wait_s: float | None) -> float | None:
    """None in place of infinity, which JSON cannot express."""
    return None if wait_s == float("inf") else wait_s
