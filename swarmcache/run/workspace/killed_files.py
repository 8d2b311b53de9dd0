"""Moves what killed jobs have written out of a cache of ``run``, and tells the user where it is.

Their files are in views (``store/records/killed.py``), and in the copies from ``get``
(``get_writes.py``). A cache of ``run`` may go at any time, so they move out:

    BASE/swarmcache-killed-JOB        beside the cache
    /var/tmp/swarmcache-killed-JOB    a link to that, by which a job with another BASE finds it

A job whose stderr is /dev/null, as that of a clean-up job may be, names none of them. So they do
not begin to expire.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path

from swarmcache.errors import ConfigError
from swarmcache.run.reports import first_that_fit, listed, send_problem
from swarmcache.run.workspace import get_writes
from swarmcache.run.workspace.kept_cache import FILES_NAME
from swarmcache.run.workspace.killed_directories import is_own_directory, remove
from swarmcache.run.workspace.places import socket_places
from swarmcache.run.workspace.removal import remove_tree
from swarmcache.store.records.killed import free_name, set_aside, was_told_before
from swarmcache.store.records.written import Role, opened_directory
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.system.linux import O_PATH
from swarmcache.values.locations import KILLED_PREFIX, OWN_DIRECTORY, VIEW_PREFIX
from swarmcache.values.paths import with_ancestors
from swarmcache.values.views import (
    LOCK_SUFFIX,
    TOLD_MARK,
    is_view_lock,
    killed_name,
)

OnProgress = Callable[[], None]
_OWN = os.fsencode(OWN_DIRECTORY)


def remove_cache(directory: Path, on_progress: OnProgress) -> None:
    """Remove a directory of ``run``, unless killed jobs' files cannot be moved out of it."""
    if rescue(directory, on_progress):
        remove_tree(directory, on_progress)


def rescue(directory: Path, on_progress: OnProgress) -> bool:
    """Move the killed jobs' files out of a directory of ``run``. Returns whether it may go."""
    with suppress(OSError):
        _rescue(directory, on_progress)
        return True

    with suppress(OSError):  # a new name may need room on a full disk
        _remove_copies(directory, on_progress)
        _rescue(directory, on_progress)
        return True
    return False


def _rescue(directory: Path, on_progress: OnProgress) -> None:
    base = bytes(directory.parent)
    for user_directory, names in _user_directories(directory):
        for name in filter(is_view_lock, names):
            _set_view_aside(user_directory, name.removesuffix(LOCK_SUFFIX), on_progress)
        for name in os.listdir(user_directory):
            if name.startswith(KILLED_PREFIX) and is_own_directory(user_directory + b"/" + name):
                move_out(user_directory + b"/" + name, base, name)
    _rescue_get_writes(directory, on_progress, cache_stays=False)


def rescue_from_kept_cache(
    directory: Path, on_progress: OnProgress, running: Collection[str] = ()
) -> None:
    """Save the killed jobs' files from a cache that stays, before a daemon may evict its copies.

    The views are left to that daemon. ``running``: the swarms that still use the cache.
    On a full disk the files and their mark stay, for the next job.
    """
    with suppress(OSError):
        if not running:  # so no lock is being handed over, and no view need wait for HANDOVER_S
            for view in get_writes.unsaved_views(directory):
                os.utime(view + LOCK_SUFFIX, (0, 0))
    with suppress(OSError):
        _rescue_get_writes(directory, on_progress, running, cache_stays=True)


def _rescue_get_writes(
    directory: Path, on_progress: OnProgress, running: Collection[str] = (), *, cache_stays: bool
) -> None:
    """Move out what killed jobs have written into copies from ``get``. Raises OSError.

    If jobs have shared the cache, the first one's name stands for all. Their marks stay while any
    job is ``running``, for the files that are left to that job and that it does not save.
    """
    marks, files = get_writes.find(directory, on_progress, running)
    if files:
        top = _directory_beside(directory, killed_name([bytes(marks[0])]))
        get_writes.move_into(top, files, on_progress, cache_stays=cache_stays)
    if marks and cache_stays:
        get_writes.note_saved(directory, (file.path for file in files))
    if running:
        return

    for mark in reversed(marks):
        mark.unlink()
    if not (marks and cache_stays):
        (directory / get_writes.SAVED_STATES_NAME).unlink(missing_ok=True)


def _directory_beside(cache: Path, name: bytes) -> bytes:
    """The directory of a killed job beside a cache, which is made if need be. Raises OSError."""
    top = os.path.join(os.path.realpath(bytes(cache.parent)), name)
    if is_own_directory(top):
        with suppress(FileNotFoundError):  # its new files have not been named yet
            os.unlink(top + b"/" + TOLD_MARK)
        return top

    empty = bytes(cache) + b"/" + name
    os.makedirs(empty, stat.S_IRWXU, exist_ok=True)
    return move_out(empty, bytes(cache.parent), name)


def _remove_copies(directory: Path, on_progress: OnProgress) -> None:
    """Remove the daemon's files and all copies outside the views, but nothing of a killed job."""
    written = {file.path for file in get_writes.find(directory, on_progress).files}
    above_written = {above for path in written for above in with_ancestors(os.path.dirname(path))}

    for user_directory, names in _user_directories(directory):
        of_views = (VIEW_PREFIX, KILLED_PREFIX)
        shared = (name for name in names if not name.removeprefix(b".").startswith(of_views))
        pending = [user_directory + b"/" + name for name in shared]
        while pending:
            if (path := pending.pop()) in above_written:
                pending += [path + b"/" + name for name in os.listdir(path)]
            elif is_own_directory(path):
                remove_tree(_path(path), on_progress)
            elif path not in written:
                with suppress(OSError):
                    os.unlink(path)
        remove_tree(_path(os.path.dirname(user_directory) + b"/" + _OWN), on_progress)


def _user_directories(directory: Path) -> list[tuple[bytes, list[bytes]]]:
    """The users' directories in a directory of ``run``, with their entries. Raises OSError."""
    cache = bytes(directory / FILES_NAME)
    names = os.listdir(cache) if is_own_directory(cache) else []
    paths = (cache + b"/" + name for name in names if name != _OWN)
    return [(path, os.listdir(path)) for path in paths if is_own_directory(path)]


def _set_view_aside(user_directory: bytes, view: bytes, on_progress: OnProgress) -> None:
    """Keep what a view's job has written, unless it has released the view. Raises OSError."""
    with closing_fd(os.open(user_directory, OPEN_DIRECTORY)) as user_fd:

        def remove_unwritten(roles: dict[bytes, Role]) -> None:
            with opened_directory(view, user_fd) as view_fd:
                _remove_unwritten(roles, view_fd, on_progress)

        set_aside(view, user_fd, os.geteuid(), remove_unwritten, on_progress)
        # Or else what a killed removal leaves of the view would pass for results.
        os.unlink(view + LOCK_SUFFIX, dir_fd=user_fd)


def _remove_unwritten(roles: dict[bytes, Role], view_fd: int, on_progress: OnProgress) -> None:
    """Remove what the job has not written, as far as possible. Directories go only if empty."""
    for path, role in reversed(roles.items()):
        if role in (Role.DISPOSABLE, Role.DIRECTORY):
            on_progress()
            with suppress(OSError):
                (os.rmdir if role is Role.DIRECTORY else os.unlink)(path, dir_fd=view_fd)


def move_out(path: bytes, base: bytes, name: bytes) -> bytes:
    """Move a directory from a cache of ``run`` to its base, and return its path. Raises OSError."""
    os.chmod(path, stat.S_IRWXU)  # the cache no longer keeps other users out
    with closing_fd(os.open(base, O_PATH)) as base_fd:
        target = os.path.join(os.path.realpath(base), free_name(name, base_fd))
    os.rename(path, target)

    places = [os.path.realpath(bytes(place.path)) for place in socket_places()]
    if os.path.dirname(target) not in places:
        for place in places:
            with suppress(OSError):
                os.symlink(target, os.path.join(place, os.path.basename(target)))
                break
    return target


def announce(directories: Iterable[bytes]) -> None:
    """Name some directories of killed jobs that no job has named yet, which starts their age."""
    untold = [top for top in directories if not os.path.lexists(top + b"/" + TOLD_MARK)]
    some = first_that_fit(untold)
    if named := list(filter(_mark_as_told, some)):
        others = len(untold) - len(some)
        send_problem(
            f"what killed jobs had written into their inputs is on this node, in {listed(named)}:"
            " take what you need, since it is removed after cache.max_age"
            + (f" ('swarmcache ls' shows {others:,} more, which stay for now)" if others else ""),
            locates_files=True,
        )


def _mark_as_told(directory: bytes) -> bool:
    """Returns False if it was marked already. On a full disk it stays, and is named again."""
    try:
        open(directory + b"/" + TOLD_MARK, "xb").close()
    except (FileExistsError, FileNotFoundError):
        return False
    except OSError:
        pass
    return True


def remove_expired(directories: Iterable[bytes], on_progress: OnProgress) -> None:
    """Remove those directories beside caches that were named ``cache.max_age`` ago."""
    from swarmcache.engine.config.loading import load_max_age_s  # few jobs get here

    for directory in directories:
        base, name = os.path.split(directory)
        with suppress(OSError, ConfigError), closing_fd(os.open(base, O_PATH)) as base_fd:
            max_age_s = load_max_age_s(os.environ)
            if max_age_s is not None and was_told_before(time.time() - max_age_s, name, base_fd):
                remove(directory, on_progress)


def _path(path: bytes) -> Path:
    return Path(os.fsdecode(path))
