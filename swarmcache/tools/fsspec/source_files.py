"""Open files that need no upload: those that are read, and the raw file on a file server.

A *call* runs an access in a thread, which is abandoned if the timeout expires.
"""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from swarmcache.engine.client.threads import TimedOut, call
from swarmcache.system import open_files

STEP_BYTES = 1 << 20  # read or written per call
_Result = TypeVar("_Result")


class Reader(io.BufferedReader):
    """The copy of ``path``, or its original; ``name`` says which.

    Unpickling opens ``path`` again, so another node reads its own copy.
    """

    def __init__(self, raw: io.RawIOBase, fs: Any, path: str, size: int) -> None:
        super().__init__(raw, STEP_BYTES if isinstance(raw, TimedFile) else io.DEFAULT_BUFFER_SIZE)
        self.fs = fs
        self.path = path
        self.size = size

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        return _reopen, (self.fs, self.path, self.tell())

    def __del__(self) -> None:
        self.close()  # without a ResourceWarning: fsspec's decompressors leave their file open


def _reopen(fs: Any, path: str, offset: int) -> Any:
    file = fs.open(path, "rb")
    file.seek(offset)
    return file


def open_raw(path: str, mode: str, timeout_s: float | None) -> tuple[io.RawIOBase, int]:
    """Return the open file and its size. For a file server, this must run in a call."""
    file = io.FileIO(path, mode, opener=partial(os.open, mode=0o666))
    size_bytes = os.fstat(file.fileno()).st_size
    if timeout_s is None:
        return file, size_bytes
    with file:
        return TimedFile(file, timeout_s), size_bytes


class TimedFile(io.RawIOBase):
    """A file on a file server that is read or written in place. Each access has the timeout."""

    _fd = -1

    def __init__(self, file: io.FileIO, timeout_s: float) -> None:
        self.name = file.name
        self.mode = file.mode
        self._readable, self._writable = file.readable(), file.writable()
        self._timeout_s = timeout_s
        self._seekable = file.seekable()
        self._offset = file.tell() if self._seekable else 0
        self._uncertain = False  # it is unknown whether the last write has happened
        self._fd = os.dup(file.fileno())
        if not self._writable:  # ``writers.py`` closes the others, after their last write
            open_files.track(self._fd)

    def _in_time(self, function: Callable[..., _Result], *args: Any) -> _Result:
        fd = self._fd
        return call(lambda _: function(fd, *args), [os.fsencode(self.name)], self._timeout_s)

    def readable(self) -> bool:
        return self._readable

    def writable(self) -> bool:
        return self._writable

    def seekable(self) -> bool:
        return self._seekable

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        if whence != os.SEEK_SET:
            offset += self._offset if whence == os.SEEK_CUR else self._in_time(os.fstat).st_size
        if offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._offset = offset
        return offset

    def _read(self, size_bytes: int) -> bytes:
        """Read up to ``STEP_BYTES`` at the current offset.

        An abandoned read changes neither the offset nor a buffer of the caller.
        """
        data = self._in_time(os.pread, min(size_bytes, STEP_BYTES), self._offset)
        self._offset += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return b"".join(iter(lambda: self._read(STEP_BYTES), b""))

    def write(self, data: Any) -> int:
        """Write up to ``STEP_BYTES``, and return how many bytes were written.

        Refuses to go on after an abandoned write, which a retry could append twice.
        """
        if self._uncertain:
            raise OSError(errno.EIO, "an earlier write timed out or was interrupted", self.name)
        self._uncertain = True
        try:
            written, self._offset = self._in_time(self._write, bytes(data[:STEP_BYTES]))
        except OSError:
            self._uncertain = False
            raise
        self._uncertain = False
        return written

    def _write(self, fd: int, data: bytes) -> tuple[int, int]:
        """Return the number of bytes written, and the new offset. An append ignores the offset."""
        if not self._seekable:
            return os.write(fd, data), 0
        os.lseek(fd, self._offset, os.SEEK_SET)
        return os.write(fd, data), os.lseek(fd, 0, os.SEEK_CUR)

    def truncate(self, size: int | None = None) -> int:
        size = self._offset if size is None else size
        self._in_time(os.ftruncate, size)
        return size

    def close(self) -> None:
        if self.closed or self._fd < 0:
            return
        super().close()
        if self._writable:
            self._in_time(os.close)  # NFS reports a failed write here
        else:
            with suppress(TimedOut):  # no data is lost
                self._in_time(open_files.close)
