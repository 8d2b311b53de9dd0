"""The ``flock`` by which a process shows that it is alive, and that a file is its own."""

from __future__ import annotations

import fcntl
import os


def is_locked(path: str, directory_fd: int | None = None) -> bool:
    """Whether a file exists, and another descriptor has an exclusive lock on it."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK, dir_fd=directory_fd), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def try_lock(fd: int) -> bool:
    """Take an exclusive lock without waiting. False if another descriptor has a lock."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
