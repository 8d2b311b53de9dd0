"""Reserves a view (``values/views.py``) for one job.

The fetcher takes it and tells the agent, which holds it until the job's files are saved. The
daemon empties it then, or later if the agent was killed.

A view is a job's private directory in the cache. Its lock file lists the job's directories of
links, and is emptied when the view is released.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress

from swarmcache.run.reports import clean_up_pulse
from swarmcache.values.locations import VIEW_PREFIX
from swarmcache.values.views import HANDOVER_S, LOCK_SUFFIX

# The daemon has the lock of a released view while it removes that.
_LOCK_ATTEMPTS = 20
_LOCK_PAUSE_S = 0.05


def take_view(user_directory: bytes, link_directories: Sequence[bytes]) -> bytes:
    """Lock a view until this process exits, and return its path. Raises OSError.

    It has the lowest free number, so that consecutive jobs get the same real paths.
    """
    views = (b"%s/%s%d" % (user_directory, VIEW_PREFIX, number) for number in itertools.count())
    return next(view for view in views if _try_to_take(view, link_directories))


def _try_to_take(view: bytes, link_directories: Sequence[bytes]) -> bool:
    """Try to take a view. On success its lock becomes shared, so that the agent can hold it too."""
    with ExitStack() as opened:
        fd = os.open(view + LOCK_SUFFIX, os.O_RDWR | os.O_CREAT, 0o644)
        opened.callback(os.close, fd)
        if not _lock(fd) or _may_have_job(view, fd, link_directories):
            return False

        os.ftruncate(fd, 0)
        os.pwrite(fd, b"\n".join(link_directories), 0)
        fcntl.flock(fd, fcntl.LOCK_SH)
        opened.pop_all()
        return True


def _lock(fd: int) -> bool:
    """Try to lock a view exclusively, waiting briefly for the daemon but not for a job."""
    for _ in range(_LOCK_ATTEMPTS):
        with suppress(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if os.fstat(fd).st_size:  # another job has it
            return False
        time.sleep(_LOCK_PAUSE_S)
    return False


def _may_have_job(view: bytes, lock_fd: int, link_directories: Sequence[bytes]) -> bool:
    """Whether an unlocked view may be in use by a job whose agent was killed.

    If this job has taken over that job's directory of links, it has found that job to be over.
    """
    status = os.fstat(lock_fd)
    if not status.st_size:
        return False
    if time.time() < status.st_mtime + HANDOVER_S:
        return True

    former_directories = os.pread(lock_fd, status.st_size, 0).splitlines()
    return os.path.lexists(view) and set(former_directories).isdisjoint(link_directories)


class HeldViews:
    """The views of a job on this node, one for each cache disk that has its inputs."""

    def __init__(self) -> None:
        self._lock_fds: dict[bytes, int] = {}

    @property
    def tops(self) -> list[bytes]:
        return list(self._lock_fds)

    def hold(self, view: bytes) -> None:
        """Share the lock of a view that the fetcher has taken."""
        if view not in self._lock_fds:
            with suppress(OSError):
                self._lock_fds[view] = os.open(view + LOCK_SUFFIX, os.O_RDWR)
                fcntl.flock(self._lock_fds[view], fcntl.LOCK_SH)

    def release(self) -> None:
        """Give up the views. If the daemon has not emptied one, remove what needs no daemon."""
        while self._lock_fds:
            view, lock_fd = self._lock_fds.popitem()
            _remove_unshared_files(view)
            with suppress(OSError):
                os.ftruncate(lock_fd, 0)
                fcntl.flock(lock_fd, fcntl.LOCK_UN)  # a forked server has the descriptor too
            os.close(lock_fd)


def _remove_unshared_files(view: bytes) -> None:
    """Remove the files and links of a view that have no other name.

    Unlinking a replica would make it look modified, so files with a second name stay.
    """
    pulse = clean_up_pulse()
    directories = [view]
    while directories:
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                pulse()
                with suppress(OSError):
                    if entry.is_dir(follow_symlinks=False):
                        directories.append(entry.path)
                    elif entry.stat(follow_symlinks=False).st_nlink == 1:
                        os.unlink(entry.path)
