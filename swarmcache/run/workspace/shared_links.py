"""Removes the links to neighbours that jobs have made outside their views, in a lasting cache.

Jobs that overlap may rely on the same links. So each holds a shared lock on one file in the user's
directory, and lists its directories there when it ends. The last job removes the links in all.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable
from contextlib import suppress

from swarmcache.base.paths import is_below
from swarmcache.client.files.link_names import is_our_link

_FILE_NAME = b"/.swarmcache-neighbours"


class SharedLinks:
    """One process's hold on the links in each user's directory that it has joined."""

    def __init__(self) -> None:
        self._lock_fds: dict[bytes, int] = {}

    def join(self, user_directory: bytes) -> None:
        """Keep the links from being removed, until ``leave`` or exit. Raises OSError."""
        if user_directory not in self._lock_fds:
            fd = os.open(user_directory + _FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            self._lock_fds[user_directory] = fd
            fcntl.flock(fd, fcntl.LOCK_SH)

    def leave(self, directories: Iterable[bytes]) -> None:
        """End a job that has linked the entries of these directories."""
        while self._lock_fds:
            top, fd = self._lock_fds.popitem()
            with suppress(OSError):
                os.write(fd, b"".join(path + b"\0" for path in directories if is_below(path, top)))
                # A forked server has the descriptor too, so closing it would not be enough.
                fcntl.flock(fd, fcntl.LOCK_UN)
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for directory in set(os.pread(fd, os.fstat(fd).st_size, 0).split(b"\0")[:-1]):
                    _remove_links(directory, top)
                os.ftruncate(fd, 0)
            with suppress(OSError):
                fcntl.flock(fd, fcntl.LOCK_UN)
            os.close(fd)


def _remove_links(directory: bytes, top: bytes) -> None:
    """Remove swarmcache's links to originals from a directory, unless that is behind a link now."""
    with suppress(OSError):
        if os.path.realpath(directory) != directory:
            return
        for name in os.listdir(directory):
            path = directory + b"/" + name
            with suppress(OSError):
                if is_our_link(path) and os.readlink(path) == path.removeprefix(top):
                    os.unlink(path)
