"""Limits the data that ``cp`` has written but the kernel has not yet sent to the file server.

Without a limit, the final fsync would send the whole file, possibly after the slot has expired. So
the writer flushes after each window: the amount that takes ``WINDOW_S`` at the measured throughput.

The flush is ``fdatasync``, which works with every client-side cache. Some servers take a long,
fixed time to commit (Lustre on ZFS waits for a transaction group; object stores upload the whole
file again). There the flush is ``sync_file_range``, which sends the page cache without a commit.

NFS gets each window in one direct write instead. Nothing ends a wait for the page cache's
writeback, not even SIGKILL, so a process with dirty pages on a hung mount could not exit.

Small files that are written side by side share one window.

GPFS may still send buffered data after ``cp`` has given up its slot.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from swarmcache.engine.client.names import nfs_options
from swarmcache.engine.client.threads import POLL_S, check_cancelled
from swarmcache.system.files.disk_calls import write_all
from swarmcache.system.libc import libc

WINDOW_S = 0.25  # half of a lease's safety margin, because a server may slow down
WINDOW_MIN_BYTES = 512 * 1024
WINDOW_MAX_BYTES = 64 << 20
# A commit that takes longer for the smallest window would cost over a fifth of the throughput.
COMMIT_MAX_S = WINDOW_S / 5
# A direct write always commits. With a slow commit, its window takes up to this long.
DIRECT_WINDOW_MAX_S = 2.0
_WRITE_AND_WAIT = 1 | 2 | 4  # linux/fs.h: SYNC_FILE_RANGE_WRITE_AND_WAIT


def writeback_for(device: int, *, commits: bool = True) -> Writeback:
    """A new ``Writeback``. A small file needs no ``commits``, because its fsync follows at once."""
    return Writeback(commits=commits) if nfs_options(device) is None else DirectWriteback()


def _next_window_bytes(sent_bytes: int, began_s: float, window_s: float) -> int:
    """The amount that takes ``window_s`` at the throughput of a transfer that has just ended."""
    elapsed_s = max(time.monotonic() - began_s, 1e-9)
    fitting_bytes = sent_bytes * window_s / elapsed_s
    return int(min(max(fitting_bytes, WINDOW_MIN_BYTES), WINDOW_MAX_BYTES))


class SharedWindow:
    """Limits the total size of the files that are being transferred. One file always fits."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._window_bytes = WINDOW_MIN_BYTES
        self._used_bytes = 0

    @contextmanager
    def room_for(self, size_bytes: int) -> Iterator[None]:
        """Wait until a file fits, and count it during the block. Raises Cancelled."""
        with self._lock:
            while self._used_bytes and self._used_bytes + size_bytes > self._window_bytes:
                check_cancelled()
                self._changed.wait(POLL_S)
            self._used_bytes += size_bytes
            sent_bytes = self._used_bytes  # the files ahead of this one are sent in its time too

        began_s = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._used_bytes -= size_bytes
                self._window_bytes = _next_window_bytes(sent_bytes, began_s, WINDOW_S)
                self._changed.notify_all()


class Writeback:
    """Flushes the files that are written to one file system, one file at a time.

    If the smallest window is slow to flush, a *probe* commits a single byte, to tell a slow commit
    from a slow link. There is at most one probe per file.
    """

    def __init__(self, *, commits: bool = True) -> None:
        self._slow_commit = not commits
        self._probed = False
        self._window_s = WINDOW_S
        self._window_bytes = WINDOW_MIN_BYTES
        self._dirty_bytes = 0
        self._began_s = 0.0

    def begin_file(self) -> None:
        """Start again with the smallest window: the server's load may have changed."""
        self._probed = self._slow_commit  # a commit that is known to be slow needs no new probe
        self._window_bytes = WINDOW_MIN_BYTES
        self._dirty_bytes = 0

    def before_write(self) -> None:
        """Start timing a new window, so that the wait for a slot does not count as transfer."""
        if not self._dirty_bytes:
            self._began_s = time.monotonic()

    def write(self, fd: int, piece: memoryview, offset: int) -> None:
        """Write a piece of the current window. Raises OSError."""
        write_all(fd, piece, offset)

    def after_write(self, fd: int, size_bytes: int) -> bool:
        """Flush if the window is full, and return whether it was. Raises OSError."""
        self._dirty_bytes += size_bytes
        if self._dirty_bytes < self._window_bytes:
            return False

        sent_bytes = self._dirty_bytes
        self.flush(fd)

        self._window_bytes = _next_window_bytes(sent_bytes, self._began_s, self._window_s)
        return True

    def flush(self, fd: int) -> None:
        """Send all written data. Only a later fsync makes it durable. Raises OSError."""
        dirty_bytes, self._dirty_bytes = self._dirty_bytes, 0
        if self._slow_commit and _send_page_cache(fd):
            return

        began_s = time.monotonic()
        os.fdatasync(fd)
        was_slow = time.monotonic() - began_s > COMMIT_MAX_S

        if was_slow and dirty_bytes <= WINDOW_MIN_BYTES and not self._probed:
            self._probed = True
            self._slow_commit = _commit_s(fd) > COMMIT_MAX_S


class DirectWriteback(Writeback):
    """Collects each window in memory, and sends it with O_DIRECT. NFS needs no alignment."""

    def __init__(self) -> None:
        super().__init__()
        self._buffer = bytearray()
        self._extents: list[list[int]] = []  # start and end in the file; holes lie between them
        self._filled_bytes = 0

    def begin_file(self) -> None:
        super().begin_file()
        self._buffer, self._extents, self._filled_bytes = bytearray(), [], 0

    def write(self, fd: int, piece: memoryview, offset: int) -> None:
        """Append a piece to the buffer, and note where it belongs in the file."""
        if not self._extents or self._extents[-1][1] != offset:
            self._extents.append([offset, offset])
        self._extents[-1][1] += len(piece)

        self._buffer[self._filled_bytes : self._filled_bytes + len(piece)] = piece
        self._filled_bytes += len(piece)

    def flush(self, fd: int) -> None:
        """Write and commit the buffered extents. Raises OSError."""
        extents, self._extents = self._extents, []
        is_smallest_window = self._filled_bytes == WINDOW_MIN_BYTES
        self._dirty_bytes = self._filled_bytes = 0

        with memoryview(self._buffer) as buffer:
            began_s = time.monotonic()
            sent_bytes = 0
            for start, end in extents:
                size_bytes = end - start
                _write_directly(fd, buffer[sent_bytes : sent_bytes + size_bytes], start)
                sent_bytes += size_bytes
            was_slow = time.monotonic() - began_s > COMMIT_MAX_S

            if was_slow and is_smallest_window and not self._probed:
                self._probe(fd, first_byte=buffer[:1], offset=extents[0][0])

    def _probe(self, fd: int, first_byte: memoryview, offset: int) -> None:
        """Time the commit of one rewritten byte, and aim at a window five times as long."""
        self._probed = True
        began_s = time.monotonic()
        _write_directly(fd, first_byte, offset)
        commit_s = time.monotonic() - began_s

        self._window_s = min(max(WINDOW_S, 5 * commit_s), DIRECT_WINDOW_MAX_S)


def _write_directly(fd: int, data: memoryview, offset: int) -> None:
    """Write with O_DIRECT and commit. The flags are restored, because the daemon gets ``fd``."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    with suppress(OSError):  # the write then goes through the page cache
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
    try:
        write_all(fd, data, offset)
        os.fdatasync(fd)
    finally:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags)


def _commit_s(fd: int) -> float:
    """Time the commit of one rewritten byte, which tells a slow commit from a slow link."""
    os.pwrite(fd, os.pread(fd, 1, 0), 0)
    began_s = time.monotonic()
    os.fdatasync(fd)
    return time.monotonic() - began_s


def _send_page_cache(fd: int) -> bool:
    """Call ``sync_file_range`` for the whole file; False if it is unavailable. Raises OSError."""
    whole = ctypes.c_int64(0)
    if libc.sync_file_range(fd, whole, whole, _WRITE_AND_WAIT) == 0:
        return True
    code = ctypes.get_errno()
    if code in (errno.ENOSYS, errno.EPERM, errno.EINVAL):  # sandboxes, seccomp filters
        return False
    raise OSError(code, os.strerror(code))
