"""A lock among the processes of a user that passes on if its holder is suspended."""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import suppress
from typing import Self

STALL_S = 5.0  # the default of ``get.stall``
POLL_S = 0.02


class LockLost(Exception):
    """Another process has taken over."""


class StealableLock:
    """A lock file. A waiter replaces it once its holder has not called ``advance`` for a while.

    Methods raise OSError.
    """

    def __init__(self, path: bytes) -> None:
        self._path = path
        self._fd = -1

    def __enter__(self) -> Self:
        while True:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            try:
                if self._wait():
                    return self
            except BaseException:
                os.close(self._fd)
                raise
            os.close(self._fd)

    def __exit__(self, *_: object) -> None:
        try:
            if os.fstat(self._fd).st_nlink:
                os.unlink(self._path)
        finally:
            os.close(self._fd)

    def _wait(self) -> bool:
        """Wait for the lock on the open file, and remove the file if its holder stalls.

        Returns False if the file has been removed, so that the caller must open a new one.
        """
        mtime_ns, advanced_s = None, 0.0
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return bool(os.fstat(self._fd).st_nlink)
            status = os.fstat(self._fd)
            if not status.st_nlink:
                return False
            if status.st_mtime_ns != mtime_ns:
                mtime_ns, advanced_s = status.st_mtime_ns, time.monotonic()
            elif time.monotonic() > advanced_s + STALL_S:
                with suppress(FileNotFoundError):
                    os.unlink(self._path)
                return False
            time.sleep(POLL_S)

    def advance(self) -> None:
        """Show the waiters that the holder is alive, before each change. Raises LockLost."""
        if not os.fstat(self._fd).st_nlink:
            raise LockLost
        os.utime(self._fd)
