"""The two requests for files, ``Get`` and ``LookUp``: their lines, state and replies.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

from binascii import b2a_base64

from swarmcache.client.answers import Answer, Progress
from swarmcache.client.connection.local_socket import Connection, is_progress, parse_answer, path_of
from swarmcache.client.files.source import Source, fallback_path
from swarmcache.errors import BadMessage, DaemonBusy, DaemonRefused, ReasonCode

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from typing import Any

FOUND_MAX_BYTES = 2 << 20  # 192 paths of 4 kB at most, in base64
_FOUND_STARTS = b'{"answer":"found","paths":['


class Exchange:
    """The state of one file of a call.

    ``reused``: the request went over a pooled connection, and the daemon has not replied yet.

    ``call``: the number of the ``CallHold`` that the request has carried, if any.

    ``silent_at_s``: when the daemon counts as hung, unless it sends something before.
    """

    __slots__ = (
        "asked",
        "attempts",
        "call",
        "cancellable",
        "connection",
        "index",
        "progress",
        "reused",
        "silent_at_s",
        "source",
    )

    def __init__(self, index: int, asked: bytes, source: Source) -> None:
        self.index = index
        self.asked = asked
        self.source = source
        self.attempts = 0
        self.call: int | None = None
        self.cancellable = False
        self.connection: Connection | None = None
        self.progress: Progress | None = None
        self.reused = False
        self.silent_at_s = 0.0

    def original(self, reason: str, reason_code: str) -> Answer:
        """Return the fallback: the path of the source, under the requested name."""
        source = self.source
        path = source.link or source.real_path
        path = fallback_path(self.asked, path, reason_code)
        return Answer(
            self.asked, path, reason=reason, reason_code=reason_code, size_bytes=source.size_bytes
        )

    def read(self, progress_wanted: bool) -> tuple[Progress | None, Answer | None, bool]:
        """Return the latest progress, the final answer and the retry flag, as far as received.

        Raises DaemonUnavailable, DaemonRefused, and BadMessage, KeyError, TypeError or ValueError
        for a malformed reply.
        """
        assert self.connection is not None
        progress = None
        for line in self.connection.receive():
            if not progress_wanted and is_progress(line):
                continue
            message = parse_answer(line)
            if message["answer"] != "progress":
                return progress, self._answer(message), message.get("retry") is True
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
        answer.replaced = message.get("replaced") is True
        return answer


class LookUp:
    """A batch of files whose copies are looked up in one request."""

    __slots__ = ("call", "cancellable", "connection", "files", "silent_at_s")

    def __init__(self, files: list[Exchange]) -> None:
        self.files = files
        self.connection: Connection | None = None
        self.call: int | None = None
        self.cancellable = False
        self.silent_at_s = 0.0

    def read(self, reports: list[Progress] | None) -> Found | None:
        """Return the reply to a lookup, if it has arrived. Its progress is added to ``reports``.

        Raises as ``Exchange.read`` does, and IndexError.
        """
        assert self.connection is not None
        for line in self.connection.receive(FOUND_MAX_BYTES):
            if line.startswith(b'{"answer":"failed"'):
                busy = parse_answer(line).get("busy") is True
                raise (DaemonBusy if busy else DaemonRefused)("the daemon has refused a lookup")
            if not is_progress(line):
                return Found(line, len(self.files))
            if reports is not None:
                message = parse_answer(line)
                exchange = self.files[message["index"]]
                reports.append(Progress(exchange.index, exchange.asked, message))
        return None


class Found:
    """The reply to a lookup. ``copies``: the path of each file's copy, or None.

    The sets hold positions in the batch: the files that were ``fetched`` for this request, those
    ``read`` from the file server (``read_bytes`` of each, if known), and those that ``timed_out``,
    for ``reason``.
    """

    __slots__ = ("copies", "fetched", "read", "read_bytes", "reason", "reason_code", "timed_out")

    def __init__(self, line: bytes, count: int) -> None:
        """Decode the reply for ``count`` files. Raises BadMessage, TypeError."""
        self.copies, fields = parse_found(line, count)
        self.fetched = set(fields.get("fetched", ()))
        self.read = set(fields.get("read", ()))
        places = fields.get("read", ())
        self.read_bytes = dict(zip(places, fields.get("read_bytes", ()), strict=False))
        self.timed_out = set(fields.get("timed_out", ()))
        self.reason = str(fields.get("reason", ""))
        self.reason_code = str(fields.get("reason_code", ReasonCode.OTHER))


def get_line(
    real_path: bytes,
    wait_s: float | None,
    tree: bytes | None = None,
    hold: int | None = None,
    progress: bool = True,
    stream: bool = False,
    cancellable: bool = False,
    call: int | None = None,
) -> bytes:
    """Encode a ``Get`` request."""
    more = _wait(wait_s)
    if tree is not None:
        more += b',"tree":"%s"' % b2a_base64(tree, newline=False)
    if hold is not None:
        more += b',"hold":%d' % hold
    if stream:
        more += b',"stream":true'
    if cancellable:
        more += b',"cancellable":true'
    if call is not None:
        more += b',"call":%d' % call
    if progress:
        more += b',"progress":true'
    path = b2a_base64(real_path, newline=False)
    return b'{"op":"get","path":"%s"%s}\n' % (path, more)


def look_up_line(
    count: int,
    wait_s: float | None,
    tree: bytes | None,
    *,
    cancellable: bool = False,
    call: int | None = None,
) -> bytes:
    """Encode a ``LookUp`` request."""
    more = _wait(wait_s)
    if tree is not None:
        more += b',"tree":"%s"' % b2a_base64(tree, newline=False)
    if cancellable:
        more += b',"cancellable":true'
    if call is not None:
        more += b',"call":%d' % call
    return b'{"op":"look_up","count":%d%s}\n' % (count, more)


def _wait(wait_s: float | None) -> bytes:
    """Encode the ``wait_s`` field. Infinity is omitted, because JSON cannot express it."""
    return b"" if wait_s is None or wait_s == float("inf") else b',"wait_s":%.3f' % wait_s


def parse_found(line: bytes, count: int) -> tuple[list[bytes | None], dict[str, Any]]:
    """Decode a ``Found`` reply: the copies, and its other fields. Raises BadMessage."""
    paths, found, rest = line.removeprefix(_FOUND_STARTS).partition(b"]")
    if not found or not line.startswith(_FOUND_STARTS):
        raise BadMessage("not a reply to a lookup")
    items = paths.split(b",")
    if len(items) != count:
        raise BadMessage(f"{len(items)} copies of {count} files")
    fields: dict[str, Any] = {}
    # Without ``json``, whose import needs file descriptors.
    for name in ("fetched", "read", "read_bytes"):
        start = b',"%s":[' % name.encode()
        if rest.startswith(start):
            numbers, _, rest = rest.removeprefix(start).partition(b"]")
            if not numbers.replace(b",", b"").isdigit():
                raise BadMessage("an index that is not a number")
            fields[name] = [int(number) for number in numbers.split(b",") if number]
    if rest != b"}":
        fields |= parse_answer(b"{" + rest[1:])
    return [None if item == b"null" else path_of(item[1:-1]) for item in items], fields
