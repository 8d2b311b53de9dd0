"""Reserves a view (``values/views.py``) for one job.

The fetcher takes it and tells the agent, which holds it until the job's files are saved. The
daemon empties it then. If the agent was killed, the daemon does so later, or when another job asks,
and moves aside what the job has written.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress

from swarmcache.errors import DaemonRefused
from swarmcache.run.reports import clean_up_pulse
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.locks import try_lock
from swarmcache.values.locations import VIEW_PREFIX
from swarmcache.values.views import HANDOVER_S, LOCK_FILE_MAX_BYTES, LOCK_SUFFIX, links_in_lock

# The daemon has the lock of a released view while it removes that.
_LOCK_ATTEMPTS = 20
_LOCK_PAUSE_S = 0.05
_TAKEN = b"\n"  # the content of the lock file of a view that is in use, but has nothing to save

Reset = Callable[[bytes], None]  # has the daemon empty a view


def take_view(user_directory: bytes, link_directories: Sequence[bytes], reset: Reset) -> bytes:
    """Lock an empty view until this process exits, and return its path.

    It has the lowest free number, so that consecutive jobs get the same real paths. Its lock is
    shared, so that the agent can hold it too. Raises OSError, and what ``reset`` raises.
    """
    numbers = itertools.count()
    while True:
        view = b"%s/%s%d" % (user_directory, VIEW_PREFIX, next(numbers))
        with _lock_file(view) as fd:
            if _lock(fd) and _empty_unless_needed(view, fd, reset):
                os.pwrite(fd, b"\n".join(link_directories), 0)
                fcntl.flock(os.dup(fd), fcntl.LOCK_SH)  # the duplicate stays open
                return view


def reset_if_killed(view: bytes, reset: Reset) -> None:
    """Have the view of a killed job emptied now. Raises OSError, and what ``reset`` raises."""
    with _lock_file(view) as fd:
        if _links_in(fd):
            fcntl.flock(fd, fcntl.LOCK_SH)  # waits for the daemon, if that has begun by itself
            if _lock(fd):
                _empty_unless_needed(view, fd, reset)


def _lock_file(view: bytes) -> AbstractContextManager[int]:
    return closing_fd(os.open(view + LOCK_SUFFIX, os.O_RDWR | os.O_CREAT, 0o644))


def _links_in(lock_fd: int) -> list[bytes]:
    return links_in_lock(os.pread(lock_fd, LOCK_FILE_MAX_BYTES, 0))


def _empty_unless_needed(view: bytes, lock_fd: int, reset: Reset) -> bool:
    """Empty a locked view and then its lock file. False if a former job's files must stay there."""
    former_links = _links_in(lock_fd)
    if former_links and _may_have_job(view, lock_fd, former_links):
        return False
    try:
        reset(view)
    except DaemonRefused:
        if former_links:
            return False
        raise
    os.ftruncate(lock_fd, 0)
    return True


def _lock(fd: int) -> bool:
    """Try to lock a view exclusively, waiting briefly for the daemon but not for a job."""
    for _ in range(_LOCK_ATTEMPTS):
        if try_lock(fd):
            return True
        if os.fstat(fd).st_size:  # another job has it
            return False
        time.sleep(_LOCK_PAUSE_S)
    return False


def _may_have_job(view: bytes, lock_fd: int, link_directories: Sequence[bytes]) -> bool:
    """Whether an unlocked view may be in use by a job whose agent was killed.

    Its directories of links stay until it is found to be over (``leftovers``). The first may have a
    stable name, which another job can have by now.
    """
    if time.time() < os.fstat(lock_fd).st_mtime + HANDOVER_S:
        return True
    own_directories = link_directories[1:] or link_directories
    return os.path.lexists(view) and any(map(os.path.lexists, own_directories))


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

    def mark_saved(self) -> None:
        """Record that the views have nothing left to save, so that any clean-up may empty them."""
        for lock_fd in self._lock_fds.values():
            with suppress(OSError):
                os.ftruncate(lock_fd, 0)
                os.pwrite(lock_fd, _TAKEN, 0)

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
