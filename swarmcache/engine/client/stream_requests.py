"""The requests of ``iter_files``, for one file or for a batch of consecutive small files.

Each has its own connection, which holds the copies until it is closed. The reply to a batch is read
when its first file is near. Each file is checked again when it is reached, without the daemon.
"""

from __future__ import annotations

import os
import select
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.call_hold import new_call_number
from swarmcache.engine.client.files.messages import Exchange, Found, LookUp, get_line, look_up_line
from swarmcache.engine.client.files.signatures import signature_of_source
from swarmcache.engine.client.files.source import Source, check_copy, keep_requested_name
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.small_batches import PATIENCE_S
from swarmcache.engine.client.threads import POLL_S, await_daemon
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable
from swarmcache.system.copies import is_alike

# A batch counts as one file towards ``ahead``, so it is as small as a small shard.
FILE_MAX_BYTES = (1 << 20) - 1
BATCH_MAX_BYTES = 4 << 20
BATCH_FILES_MAX = 64

_HOLD = 1  # the number of a connection's only hold
_BAD_REPLY = (DaemonRefused, DaemonUnavailable, BadMessage, LookupError, TypeError, ValueError)


def batch_length(sizes_bytes: Sequence[int | None]) -> int:
    """How many of the first files fit into one batch. None stands for a file that never does."""
    total_bytes = 0
    for count, size_bytes in enumerate(sizes_bytes[:BATCH_FILES_MAX]):
        total_bytes += size_bytes or 0
        if size_bytes is None or size_bytes > FILE_MAX_BYTES or total_bytes > BATCH_MAX_BYTES:
            return count
    return min(len(sizes_bytes), BATCH_FILES_MAX)


class _OwnConnection:
    """A request that is sent on a new connection. Raises DaemonUnavailable, OSError."""

    def __init__(self, connections: Connections, line: bytes, sources: Sequence[Source]) -> None:
        self._pid = os.getpid()
        self.connection = connections.connect()
        try:
            self.connection.send(line, *(source.fd for source in sources))
        except BaseException:
            self.connection.close()
            raise

    def _end(self) -> None:
        """End the holds or the wait, even if a forked child has the connection open too."""
        if self._pid == os.getpid():
            self.connection.hang_up()
        self.connection.close()


class StreamRequest(_OwnConnection):
    """A ``Get`` of one file."""

    def __init__(
        self, connections: Connections, source: Source, wait_s: float | None, *, progress: bool
    ) -> None:
        fields = {"streamed": True, "hold": _HOLD, "cancellable": connections.cancellable}
        line = get_line(
            source.real_path, wait_s, progress=progress, aliases=source.aliases, **fields
        )
        super().__init__(connections, line, [source])

    def release(self) -> None:
        self._end()


class StreamBatch(_OwnConnection):
    """A ``LookUp`` of several files, which the methods name by their positions in ``sources``."""

    def __init__(self, connections: Connections, sources: Sequence[Source]) -> None:
        self._signatures = list(map(signature_of_source, sources))
        self._unreleased = set(range(len(sources)))
        self._found: Found | None = None
        self._began_s = time.monotonic()
        self._look_up = LookUp([Exchange(index, b"", each) for index, each in enumerate(sources)])

        number = new_call_number()
        fields = {"streamed": True, "call": number, "cancellable": connections.cancellable}
        super().__init__(connections, look_up_line(len(sources), None, **fields), sources)
        self._look_up.connection = self.connection

    def release(self, position: int) -> None:
        """Give up one file. With the last, the holds or the downloads end."""
        self._unreleased.discard(position)
        if not self._unreleased:
            self._end()

    @property
    def _is_usable(self) -> bool:
        return self._pid == os.getpid() and self.connection.fileno() >= 0

    def may_bring(self, position: int) -> bool:
        """Whether the batch has the copy of a file, or may yet get it."""
        return self._is_usable and (self._found is None or self._found.copies[position] is not None)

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
        arrivals.register(self.connection.fileno(), select.POLLIN)
        try:
            while self._found is None and await_daemon(arrivals, wait_s):
                self._found, wait_s = self._look_up.read(None), 0.0
        except _BAD_REPLY:
            self._end()

    def answer(self, position: int, name: bytes, source: Source) -> Answer | None:
        """The held copy of a source that has just been opened; None if either has changed."""
        if self._found is None or not (self._is_usable and self.connection.alive()):
            return None
        path = self._found.copies[position]
        if path is None or signature_of_source(source) != self._signatures[position]:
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


class BatchedFile(NamedTuple):
    """One file of a batch, which has no request of its own."""

    batch: StreamBatch
    position: int

    def release(self) -> None:
        self.batch.release(self.position)
