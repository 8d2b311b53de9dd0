"""``iter_files``: iterates over more files than the cache can hold.

Each file is requested on a connection of its own, with a hold that ends when the file is consumed.
The daemon downloads the next files while their requests wait, so no thread runs between two files,
and the iterator survives a fork. A file is requested again when it is reached, which checks its
source at that time. So the daemon may end the read-ahead request for an object to make room; see
``daemon/handlers/read_ahead.py``.

Consecutive small files share one request (``stream_requests.py``). Such a batch counts as one file
towards ``ahead``: with ``ahead=2``, up to three batches are requested at a time.
"""

from __future__ import annotations

import math
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, MappingView, Sequence, Set
from contextlib import closing, suppress
from itertools import groupby, islice
from typing import Any, Generic, Self, TypeVar

from msgspec import Struct

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.batches import file_size_bytes, opened_sources
from swarmcache.engine.client.daemon_client import AnyPath, BaseClient
from swarmcache.engine.client.files.source import Relayed, Source, open_source
from swarmcache.engine.client.holds import Hold, held_copy, silence_limit_s
from swarmcache.engine.client.local_socket import (
    REPLY_MAX_BYTES,
    Connection,
    Connections,
    parse_answer,
)
from swarmcache.engine.client.names import has_bucket_scheme, is_hub_name
from swarmcache.engine.client.request import originals
from swarmcache.engine.client.single_name import openable
from swarmcache.engine.client.small_batches import PATIENCE_S, has_time_for_batch
from swarmcache.engine.client.stream_requests import (
    BATCH_FILES_MAX,
    BatchedFile,
    StreamBatch,
    StreamRequest,
    batch_length,
)
from swarmcache.engine.client.threads import (
    TimedOut,
    call,
    check_cancelled,
    deadline_s,
    ends_within,
    side_by_side,
    time_left_s,
)
from swarmcache.errors import (
    BadMessage,
    DaemonRefused,
    DaemonUnavailable,
    SourceUnreadable,
)

AHEAD_MAX = 64  # each takes a connection and a file descriptor of the daemon
BATCHED_AHEAD_MAX = 2 * BATCH_FILES_MAX  # no batch begins further ahead than so many files
BUSY_MAX_S = 10.0
URL_BUSY_MAX_S = 60.0  # longer, because a URL has no original to fall back to
BUSY_POLL_S = 0.1
IDLE_ATTEMPTS_MAX = 3  # releases travel on other connections, and can arrive after a retry
_FAILURES = (SourceUnreadable, DaemonUnavailable, BadMessage, OSError)
Item = TypeVar("Item")


def daemon_is_busy(connections: Connections) -> bool:
    """Whether a transfer or a sync may be keeping space that will soon be evictable."""
    with suppress(DaemonRefused, *_FAILURES):
        node = connections.status()["node"]
        return bool(node["syncing"] or node["uploads"] or node["downloads"])
    return False


class _File(Struct, eq=False):
    """A file that has not been yielded. ``read_ahead`` makes the daemon download it.

    ``size_bytes``: its size for as long as it may yet join a batch. ``is_unbatched``: while it is
    the current file, no batch begins, and no file beyond ``ahead`` is touched.
    ``batch``: the one that it has joined, even if it has a request of its own by now.
    """

    name: bytes
    read_ahead: StreamRequest | BatchedFile | None = None
    is_measured: bool = False
    size_bytes: int | None = None
    is_unbatched: bool = False
    batch: StreamBatch | None = None

    @property
    def is_requested(self) -> bool:
        """Whether it has a read-ahead request that may bring its copy."""
        if isinstance(self.read_ahead, BatchedFile):
            return self.read_ahead.batch.may_bring(self.read_ahead.position)
        return self.read_ahead is not None

    def release(self) -> None:
        request, self.read_ahead = self.read_ahead, None
        if request is not None:
            request.release()


class FileStream:
    """The iterator of ``BaseClient.iter_files``. It holds the current file and ``ahead`` more."""

    def __init__(
        self,
        client: BaseClient,
        paths: Iterable[AnyPath],
        ahead: int,
        timeout_s: float | None,
        strict: bool,
    ) -> None:
        self._coming: deque[_File] = deque()
        self._current: StreamRequest | BatchedFile | Hold | None = None
        if isinstance(paths, str | bytes):
            raise TypeError(f"expected an iterable of paths, not a single path: {paths!r}")
        if not 0 <= ahead <= AHEAD_MAX:
            raise ValueError(f"ahead must be from 0 to {AHEAD_MAX}, not {ahead}")
        self._client = client
        self._names = map(os.fsencode, _iterator_of(paths))
        self._ahead = ahead
        self._has_batches = _is_container(paths) and ahead > 0 and has_time_for_batch(timeout_s)
        self._names_max = BATCHED_AHEAD_MAX + BATCH_FILES_MAX if self._has_batches else ahead + 1
        self._timeout_s = timeout_s
        self._strict = strict
        self._interrupted = False
        self._refused = False  # the daemon answered the last request with the original path

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> str:
        self._release_current()
        self._coming.extend(map(_File, islice(self._names, self._names_max - len(self._coming))))
        if not self._coming:
            self.close()
            raise StopIteration

        file = self._coming.popleft()
        end_s = deadline_s(self._timeout_s)
        name = openable(file.name, self._timeout_s)
        answer = None
        try:
            if not is_hub_name(name):
                answer = call(lambda _: self._advance(name, file, end_s), [name], self._timeout_s)
        except TimedOut as error:
            self._release_current()
            (answer,) = originals(self._client.connections, [name], error)
        finally:
            file.release()
        if self._interrupted:
            raise StopIteration
        if answer is None:  # a directory, an hf:// name, or a failure to explain
            left_s = time_left_s(end_s)
            self._current = self._client.hold(name, left_s, strict=self._strict)
            answer = self._current.answer
        return (answer.check() if self._strict else answer).path

    def close(self) -> None:
        """Release all files and end the iteration."""
        self._release_current()
        self._release_coming()
        self._coming.clear()
        self._names = map(os.fsencode, ())

    __del__ = close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def interrupt(self) -> None:
        """Make a ``next`` that waits in another thread end the iteration."""
        self._interrupted = True
        if isinstance(current := self._current, StreamRequest):
            current.connection.hang_up()

    def _advance(self, name: bytes, file: _File, end_s: float | None) -> Answer | None:
        """Request the coming files, and wait for this one.

        If the caller abandons this, a later ``next`` owns the state. So every wait for the file
        server is followed by ``check_cancelled``.
        """
        try:
            self._request_in_order(name, file)
            if file.batch is not None and file.batch.is_pending:
                file.batch.wait(lambda: self._interrupted)
                self._request_in_order(name, file)  # the files that it has not brought
            answer = self._take_from_batch(name, file) or self._get(name, end_s)
        finally:
            file.release()
        if answer is None and self._refused:
            return self._retry_with_more_space(name, end_s)
        return answer

    def _request_in_order(self, name: bytes, current: _File) -> None:
        """Request the current file and those ahead, unless they have a request already.

        They get their space in this order. A failure is reported when the file is reached.
        """
        check_cancelled()
        files = [current, *self._coming]
        near = files[: self._ahead + 1]
        for batch in {file.batch for file in near}:
            if batch is not None and batch.is_pending:
                batch.receive(0.0)

        if not self._has_batches or current.is_unbatched:
            self._request_due(name, near, has_batches=False)
            return

        if all(files[index].is_requested for index in self._due(files)):
            return
        if not ends_within(PATIENCE_S, lambda: self._request_due(name, files, has_batches=True)):
            for file in files:  # one of them may hang, far beyond ``ahead``
                file.is_unbatched = True
            self._request_due(name, near, has_batches=False)

    def _due(self, files: list[_File]) -> Iterator[int]:
        """The indexes of the files that need a request, given the batches that exist by then.

        These are the first ``ahead + 1`` files if each batch counts only as its first file, and
        also the first ``ahead + 1`` files of all.
        """
        start = 0
        for _ in range(self._ahead + 1):
            if start >= min(len(files), BATCHED_AHEAD_MAX):
                return
            yield start
            end = start + _count_as_one(files[start:])
            yield from range(start + 1, min(end, self._ahead + 1))
            start = end

    def _request_due(self, name: bytes, files: list[_File], *, has_batches: bool) -> None:
        """Make the requests that are due. ``name``: that of the first file."""
        if has_batches:
            _measure(files[: self._ahead + 1])

        alone: list[_File] = []
        for start in self._due(files):
            check_cancelled()
            file = files[start]
            if file.is_requested:
                continue

            file.release()
            if has_batches and (batch := _batch_at(files, start)):
                self._request_singly(alone)
                alone = []
                self._request_together(batch)
            if file.read_ahead is None and start == 0:
                with suppress(*_FAILURES):
                    with closing(open_source(name)) as source:
                        request = StreamRequest(
                            self._client.connections, source, None, progress=False
                        )
                    check_cancelled()
                    file.read_ahead = request
            elif file.read_ahead is None:
                alone.append(file)
        self._request_singly(alone)

    def _request_singly(self, files: list[_File]) -> None:
        if not files:
            return
        with opened_sources([openable(file.name) for file in files]) as opened:
            for file, source in zip(files, opened, strict=True):
                if isinstance(source, SourceUnreadable):
                    continue
                with suppress(*_FAILURES):
                    request = StreamRequest(self._client.connections, source, None, progress=False)
                    check_cancelled()  # an unused request closes itself
                    file.read_ahead = request

    def _request_together(self, files: list[_File]) -> None:
        """Request files as a batch, up to the first that turns out not to fit."""
        for file in files:
            file.size_bytes = None  # no second attempt, since one of them may hang

        with opened_sources([file.name for file in files]) as opened, suppress(*_FAILURES):
            sizes = [each.size_bytes if isinstance(each, Source) else None for each in opened]
            length = batch_length(sizes)
            if sources := [each for each in opened[:length] if isinstance(each, Source)]:
                batch = StreamBatch(self._client.connections, sources)
                check_cancelled()
                for position, file in enumerate(files[:length]):
                    file.read_ahead, file.batch = BatchedFile(batch, position), batch

    def _take_from_batch(self, name: bytes, file: _File) -> Answer | None:
        """Make the copy that a file's batch has brought the current file. None if it has none."""
        if not isinstance(batched := file.read_ahead, BatchedFile):
            return None

        try:
            source = open_source(name)
        except SourceUnreadable:
            return None
        with closing(source):
            answer = batched.batch.answer(batched.position, name, source)

        check_cancelled()
        if answer is not None:
            self._current, file.read_ahead = batched, None
        return answer

    def _retry_with_more_space(self, name: bytes, end_s: float | None) -> Answer | None:
        """Release the coming files, and wait for the transfers and syncs that keep their space."""
        self._release_coming()
        busy_max_s = URL_BUSY_MAX_S if isinstance(name, Relayed) else BUSY_MAX_S
        give_up_s = min(time.monotonic() + busy_max_s, end_s or math.inf)
        idle_attempts = 0
        while True:
            idle_attempts = 0 if daemon_is_busy(self._client.connections) else idle_attempts + 1
            answer = self._get(name, end_s)
            hopeless = idle_attempts == IDLE_ATTEMPTS_MAX or time.monotonic() >= give_up_s
            if hopeless or not self._refused:
                return answer
            time.sleep(BUSY_POLL_S)

    def _get(self, name: bytes, end_s: float | None) -> Answer | None:
        """Wait for the copy and make it the current file. None if it is not cached and held."""
        self._refused = False
        with suppress(*_FAILURES), closing(open_source(name)) as source:
            reply = self._ask(source, end_s)
            self._refused = reply.get("answer") == "original"
            if (answer := held_copy(name, source, reply)) is not None:
                return answer
        check_cancelled()
        self._release_current()
        return None

    def _ask(self, source: Source, end_s: float | None) -> dict[str, Any]:
        """Send the request for the current file, and return its final reply."""
        wait_s = time_left_s(end_s)
        self._current = request = StreamRequest(
            self._client.connections, source, wait_s, progress=True
        )
        try:
            return self._await_reply(request.connection, wait_s)
        except DaemonUnavailable:
            request.connection.detach()
            raise

    def _await_reply(self, connection: Connection, wait_s: float | None) -> dict[str, Any]:
        """The final reply, which is empty after ``interrupt``."""
        for line in connection.lines(REPLY_MAX_BYTES, silence_limit_s(wait_s)):
            if self._interrupted:
                break
            message = parse_answer(line)
            if message.get("answer") != "progress":
                return message
        return {}

    def _release_current(self) -> None:
        current, self._current = self._current, None
        if current is not None:
            current.release()

    def _release_coming(self) -> None:
        for file in list(self._coming):
            file.release()


def _batch_at(files: list[_File], start: int) -> list[_File]:
    """The files from ``start`` on that should form a new batch; none if there are not two."""
    _measure(files[start : start + 1])
    if not batch_length([files[start].size_bytes]):
        return []

    candidates = files[start : start + BATCH_FILES_MAX]
    _measure(candidates)
    length = batch_length([None if file.read_ahead else file.size_bytes for file in candidates])
    return candidates[:length] if length > 1 else []


def _count_as_one(files: Sequence[_File]) -> int:
    """How many of the first files count as one towards ``ahead``: those of a batch."""
    _, first = next(groupby(files, lambda file: file.batch or file))
    return len(list(first))


def _measure(files: Sequence[_File]) -> None:
    """Find the sizes of files. Each has one attempt, since one of them may hang."""
    new = [file for file in files if not file.is_measured]
    for file in new:
        file.is_measured = True

    sizes = side_by_side(_size_of, [file.name for file in new])
    check_cancelled()
    for file, size_bytes in zip(new, sizes, strict=True):
        file.size_bytes = size_bytes


def _size_of(name: bytes) -> int | None:
    return None if is_hub_name(name) or has_bucket_scheme(name) else file_size_bytes(name)


def _is_container(items: Iterable[object]) -> bool:
    """Whether an iterable holds its items. Any other may block, or share them among workers.

    ``Collection`` would include wrappers such as ``tqdm``, whatever they wrap.
    """
    is_array = hasattr(type(items), "__array__")
    return is_array or isinstance(items, Sequence | Set | Mapping | MappingView)


def _iterator_of(items: Iterable[Item]) -> Iterator[Item]:
    """``iter``, except that the iterator of a list goes on after its end if the list grows.

    So a caller's list can be read far ahead of the loop that consumes it.
    """
    return _ListIterator(items) if type(items) is list else iter(items)


class _ListIterator(Generic[Item]):
    def __init__(self, items: list[Item]) -> None:
        self._items = items
        self._taken = 0

    def __iter__(self) -> Iterator[Item]:
        return self

    def __next__(self) -> Item:
        if self._taken >= len(self._items):
            raise StopIteration
        self._taken += 1
        return self._items[self._taken - 1]
