"""A directory walk that is safe in trees that other users control."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator

from swarmcache.system.confined import open_within
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY

# Each level uses a file descriptor (default limit 1,024) and a Python stack frame (limit 1,000).
DEPTH_MAX = 256


def walk(
    top: str, onerror: Callable[[OSError], None], dir_fd: int | None = None
) -> Iterator[tuple[str, list[str], list[str], int]]:
    """Like ``os.fwalk``, but limited to ``DEPTH_MAX`` levels. Raises OSError for ``top``.

    Symlinks are listed as files and never followed. Mount points are not entered, because a user's
    own file system could hang forever. Directories deleted during the walk are skipped.

    ``onerror`` is called for a directory that cannot be listed, and with ENAMETOOLONG for one that
    is too deep. The error's ``filename`` is its path, starting with ``top``.
    """
    fd = os.open(top, OPEN_DIRECTORY, dir_fd=dir_fd)
    try:
        yield from _walk(fd, top, onerror, 0, *_list(fd))
    finally:
        os.close(fd)


def _walk(
    fd: int,
    path: str,
    onerror: Callable[[OSError], None],
    depth: int,
    directories: list[str],
    names: list[str],
) -> Iterator[tuple[str, list[str], list[str], int]]:
    if directories and depth >= DEPTH_MAX:
        message = f"directories are nested more than {DEPTH_MAX} deep"
        onerror(OSError(errno.ENAMETOOLONG, message, path))
        directories.clear()
    yield path, directories, names, fd
    for name in directories:
        below = os.path.join(path, name)
        below_fd = -1
        try:
            try:
                below_fd = open_within(os.fsencode(name), OPEN_DIRECTORY, fd)
                listed = _list(below_fd)
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.EXDEV):
                    continue
                error.filename = below
                onerror(error)
                continue
            yield from _walk(below_fd, below, onerror, depth + 1, *listed)
        finally:
            if below_fd >= 0:
                os.close(below_fd)


def _list(fd: int) -> tuple[list[str], list[str]]:
    """Return the names of the subdirectories and of the files. Raises OSError."""
    directories: list[str] = []
    names: list[str] = []
    with os.scandir(fd) as entries:
        for entry in entries:
            (directories if entry.is_dir(follow_symlinks=False) else names).append(entry.name)
    return directories, names
