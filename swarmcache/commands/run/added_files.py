"""Finds the files that a job has written into the copy of a directory, where they do not last."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress

# See https://bford.info/cachedir/. pytest, ruff, uv and others put it into their caches.
_CACHE_TAG = b"CACHEDIR.TAG"
_LAG_NS = 2 * 10**9  # by which the times of files may lag behind the clock
_LINKS_WITHOUT_SUBDIRECTORIES = 2


def added_files(top: bytes, since_ns: int) -> Iterator[bytes]:
    """Yield the names of files and symbolic links below ``top``, except for caches and locks.

    ``since_ns``: when the copy was complete. Only the directories that have changed are examined.
    """
    directories = [b""]
    while directories:
        path = os.path.join(top, name := directories.pop())
        with suppress(OSError):
            status = os.stat(path)
            # A copy's directories have the source's mtimes.
            changed = status.st_ctime_ns > since_ns or status.st_mtime_ns > since_ns - _LAG_NS
            if not changed and status.st_nlink == _LINKS_WITHOUT_SUBDIRECTORIES:
                continue
            with os.scandir(path) as listing:
                entries = [entry for entry in listing if not _is_disposable(entry.name)]
            if any(entry.name == _CACHE_TAG for entry in entries):
                continue
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    directories.append(os.path.join(name, entry.name))
                elif changed and _is_added(entry, since_ns):
                    yield os.path.join(name, entry.name)


def _is_disposable(name: bytes) -> bool:
    return name in (b"__pycache__", b"lock.mdb") or name.startswith(b".swarmcache-")


def _is_added(entry: os.DirEntry[bytes], since_ns: int) -> bool:
    """Cached files are read-only, so a writable one is the job's even if its time is doubtful."""
    try:
        status = entry.stat(follow_symlinks=False)
    except OSError:
        return False
    if stat.S_ISLNK(status.st_mode):
        return status.st_ctime_ns > since_ns
    if not stat.S_ISREG(status.st_mode) or (entry.name.endswith(b".lock") and not status.st_size):
        return False
    return status.st_ctime_ns > since_ns - (_LAG_NS if status.st_mode & stat.S_IWUSR else 0)
