"""The rejection file, which keeps a daemon out of failover across restarts.

    <cache.dir>/.swarmcache/rejected    one line: the node's cluster.encryption and cluster.tracker

It exists from when the tracker rejects the node for its encryption until the tracker accepts it, or
the daemon starts with other values. Every cache directory has one, since a disk may be lost. It is
synced, because a power cut stops the tracker and the daemons together.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress

from swarmcache.engine.config import Config
from swarmcache.errors import NoThread
from swarmcache.system.files.disk_calls import OPEN_CREATE, OPEN_DIRECTORY, OPEN_READ
from swarmcache.system.service.executor import BulkheadPool

log = logging.getLogger(__name__)

BYTES_MAX = 1024  # more than a host name has
CLOSE_S = 2.0  # how long a daemon that stops waits for a disk
_NAME, _NEXT_NAME = "rejected", "rejected.next"


class RejectionFile:
    """Keeps the rejection files of all cache directories up to date.

    ``rejected``: whether the tracker last rejected this node, with these settings, for its
    encryption.
    """

    def __init__(self, directories: Sequence[str], config: Config) -> None:
        """Reads the files, and removes those of other settings."""
        self._directories = directories
        self._line = os.fsencode(f"{config.cluster.encryption} {config.cluster.tracker}\n")
        self._threads = BulkheadPool("rejection file", 1, 1, idle_max=0)  # a disk may hang
        self._updates: dict[str, Future[None]] = {}  # the latest of each directory
        self._failing: set[str] = set()
        lines = [_read(each) for each in directories]
        self.rejected = self._line in lines
        if any(lines):
            self.store(self.rejected)

    def store(self, rejected: bool) -> None:
        """Update the files in the background. The next call repeats an update that has failed."""
        self.rejected = rejected
        for path in self._directories:
            if self._threads.pending(path) < 2:  # a waiting call will see the new value
                with suppress(NoThread):  # the pool logs it
                    self._updates[path] = self._threads.submit(path, None, self._update, path)

    def close(self) -> None:
        """Wait up to ``CLOSE_S`` for the updates."""
        wait(self._updates.values(), CLOSE_S)
        self._threads.close(0.0)

    def _update(self, directory: str) -> None:
        """Make one directory's file match ``rejected``. Repeated failures are logged once."""
        line = self._line if self.rejected else b""
        try:
            if _read(directory) != line:
                _write(directory, line)
        except OSError as error:
            if directory not in self._failing:
                log.warning("cannot update %s/%s: %s", directory, _NAME, error.strerror)
            self._failing.add(directory)
        else:
            self._failing.discard(directory)


def _read(directory: str) -> bytes:
    """The content of a directory's rejection file; empty if it is missing or unreadable."""
    with suppress(OSError), ExitStack() as stack:
        fd = os.open(f"{directory}/{_NAME}", OPEN_READ | os.O_NONBLOCK)
        stack.callback(os.close, fd)
        return os.read(fd, BYTES_MAX)
    return b""


def _write(directory: str, line: bytes) -> None:
    """Replace the file, or remove it if ``line`` is empty. Raises OSError."""
    with ExitStack() as stack:
        directory_fd = os.open(directory, OPEN_DIRECTORY)
        stack.callback(os.close, directory_fd)
        if line:
            fd = os.open(_NEXT_NAME, OPEN_CREATE | os.O_TRUNC, 0o600, dir_fd=directory_fd)
            with open(fd, "wb") as file:
                file.write(line)
                file.flush()
                os.fsync(fd)
            os.rename(_NEXT_NAME, _NAME, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)
        else:
            os.unlink(_NAME, dir_fd=directory_fd)
        os.fsync(directory_fd)
