"""Tells whether a process is alive by the ``flock`` that it holds."""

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
