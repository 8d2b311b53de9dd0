"""Finds the files that a job has written into the copy of a directory, where they do not last."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterator
from contextlib import suppress

_SEARCH_MAX_S = 3.0  # the clean-up waits for it


def added_files(top: bytes, since_s: float) -> Iterator[bytes]:
    """Yield their names below ``top``, except for bytecode and empty files such as locks.

    A copy's directories have the source's mtimes, so only those that have changed are examined.
    """
    directories, end_s = [b""], time.monotonic() + _SEARCH_MAX_S
    while directories and time.monotonic() < end_s:
        path = os.path.join(top, name := directories.pop())
        with suppress(OSError), os.scandir(path) as entries:
            changed = os.stat(path).st_mtime >= since_s
            for entry in entries:
                if entry.name == b"__pycache__" or entry.name.startswith(b".swarmcache-"):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(os.path.join(name, entry.name))
                elif changed and _is_written(entry.stat(follow_symlinks=False), since_s):
                    yield os.path.join(name, entry.name)


def _is_written(status: os.stat_result, since_s: float) -> bool:
    """Cached files are read-only."""
    writable = stat.S_ISREG(status.st_mode) and bool(status.st_mode & stat.S_IWUSR)
    return writable and status.st_size > 0 and status.st_mtime >= since_s
