"""The batches in which ``iter_files`` requests consecutive small files.

A batch has one connection, which holds its copies until all of them are released. Its reply is read
when its first file is near. Each file is checked again when it is reached, without the daemon.
"""

from __future__ import annotations

import os
import select
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.marks import marks_of_source
from swarmcache.engine.client.files.messages import Exchange, Found, LookUp, look_up_line
from swarmcache.engine.client.files.source import Source, check_copy, keep_requested_name
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.small_batches import PATIENCE_S
from swarmcache.engine.client.threads import POLL_S, await_daemon
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.system.copies import is_alike

# A batch takes the place of one file in the look-ahead, so it is as small as a small shard.
FILE_MAX_BYTES = (1 << 20) - 1
BATCH_MAX_BYTES = 4 << 20
BATCH_FILES_MAX = 64

_CALL_NUMBER_BYTES = 7  # see ``call_hold.py``
_BAD_REPLY = (DaemonRefused, DaemonUnavailable, BadMessage, LookupError, TypeError, ValueError)


def batch_length(sizes_bytes: Sequence[int | None]) -> int:
    """How many of the first files fit into one batch. None stands for a file that never does."""
    total_bytes = 0
    for count, size_bytes in enumerate(sizes_bytes[:BATCH_FILES_MAX]):
        total_bytes += size_bytes or 0
        if size_bytes is None or size_bytes > FILE_MAX_BYTES or total_bytes > BATCH_MAX_BYTES:
            return count
    return min(len(sizes_bytes), BATCH_FILES_MAX)


class StreamBatch:
    """One streaming lookup. A *place* is the position of a file in it."""

    def __init__(self, connections: Connections, sources: Sequence[Source]) -> None:
        """Send the request. Raises DaemonUnavailable, OSError."""
        self._pid = os.getpid()
        self._marks = list(map(marks_of_source, sources))
        self._unreleased = set(range(len(sources)))
        self._found: Found | None = None
        self._began_s = time.monotonic()
        self._look_up = LookUp([Exchange(place, b"", each) for place, each in enumerate(sources)])

        number = int.from_bytes(os.urandom(_CALL_NUMBER_BYTES))
        fields = {"streamed": True, "call": number, "cancellable": connections.cancellable}
        self._connection = self._look_up.connection = connections.connect()
        try:
            line = look_up_line(len(sources), None, **fields)
            self._connection.send(line, *(source.fd for source in sources))
        except BaseException:
            self._connection.close()
            raise

    def release(self, place: int) -> None:
        """Give up one file. With the last, the holds or the downloads end."""
        self._unreleased.discard(place)
        if not self._unreleased:
            self._end()

    def _end(self) -> None:
        if self._pid == os.getpid():  # a forked child may have the connection open too
            self._connection.hang_up()
        self._connection.close()

    @property
    def _is_usable(self) -> bool:
        return self._pid == os.getpid() and self._connection.fileno() >= 0

    def may_bring(self, place: int) -> bool:
        """Whether the batch has the copy of a file, or may yet get it."""
        return self._is_usable and (self._found is None or self._found.copies[place] is not None)

    def wait(self, is_interrupted: Callable[[], bool]) -> None:
        """Wait for the reply, unless the batch is slow. It goes on; see ``small_batches.py``."""
        wait_s = 0.0
        while self.is_pending:
            self.receive(wait_s)
            wait_s = POLL_S
            if is_interrupted() or time.monotonic() >= self._began_s + PATIENCE_S:
                return

    @property
    def is_pending(self) -> bool:
        return self._is_usable and self._found is None

    def receive(self, wait_s: float) -> None:
        """Read all that has arrived within this time."""
        arrivals = select.poll()
        arrivals.register(self._connection.fileno(), select.POLLIN)
        try:
            while self._found is None and await_daemon(arrivals, wait_s):
                self._found, wait_s = self._look_up.read(None), 0.0
        except _BAD_REPLY:
            self._end()

    def answer(self, place: int, name: bytes, source: Source) -> Answer | None:
        """The held copy of a source that has just been opened; None if either has changed."""
        if self._found is None or not (self._is_usable and self._connection.alive()):
            return None
        path = self._found.copies[place]
        if path is None or marks_of_source(source) != self._marks[place]:
            return None
        if not _is_untouched(path, source, self._found.replied_ns) or check_copy(path, source):
            return None
        answer = Answer(name, path, cached=True, hit=True, size_bytes=source.size_bytes)
        return keep_requested_name(answer, source)


def _is_untouched(path: bytes, source: Source, since_ns: int) -> bool:
    """Whether a copy is still what the daemon has found at a time."""
    with suppress(OSError):
        copy = os.lstat(path)
        is_file = stat.S_ISREG(copy.st_mode)
        return is_file and is_alike(copy, source.status) and copy.st_ctime_ns <= since_ns
    return False


class Member:
    """One file of a batch. It stands in for that file's own early request."""

    def __init__(self, batch: StreamBatch, place: int) -> None:
        self.batch = batch
        self.place = place

    def release(self) -> None:
        self.batch.release(self.place)
