"""Keeps what killed jobs have written into their views, and tells the user where it is.

Such a view loses what it was given, and gets a name of ``values/views.py``. In a permanent daemon's
cache it stays in the user's directory, where that daemon lists and removes it. From a cache of
``run``, which may go at any time, it moves out:

    BASE/swarmcache-killed-JOB        beside the cache
    /var/tmp/swarmcache-killed-JOB    a link to that, by which a job with another BASE finds it

Invariant: these files expire only after a job has named them to their user. A job whose stderr
is /dev/null, as that of a clean-up job may be, names none.
"""

from __future__ import annotations

import glob
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.directories.records.written import Role, keep_written
from swarmcache.errors import ConfigError
from swarmcache.run.reports import first_that_fit, listed, send_problem
from swarmcache.run.workspace.kept_cache import FILES_NAME
from swarmcache.run.workspace.places import socket_places
from swarmcache.run.workspace.removal import remove_tree
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.values.locations import KILLED_PREFIX, OWN_DIRECTORY, VIEW_PREFIX
from swarmcache.values.views import (
    LOCK_FILE_MAX_BYTES,
    LOCK_SUFFIX,
    TOLD_MARK,
    is_view_lock,
    killed_name,
    links_in_lock,
)

OnProgress = Callable[[], None]
_FILES = os.fsencode(FILES_NAME)
_OWN = os.fsencode(OWN_DIRECTORY)


def remove_cache(directory: Path, on_progress: OnProgress) -> None:
    """Remove a directory of ``run``, unless killed jobs' files cannot be moved out of it."""
    if rescue(directory, on_progress):
        remove_tree(directory, on_progress)


def rescue(directory: Path, on_progress: OnProgress) -> bool:
    """Move the killed jobs' files out of a directory of ``run``. Returns whether it may go."""
    with suppress(OSError):
        _rescue(bytes(directory), on_progress)
        return True

    with suppress(OSError):  # a new name may need room on a full disk
        for user_directory, names in _user_directories(bytes(directory)):
            for name in names:
                path = user_directory + b"/" + name
                may_have_results = name.removeprefix(b".").startswith((VIEW_PREFIX, KILLED_PREFIX))
                if not may_have_results and _is_own_directory(path):
                    remove_tree(_path(path), on_progress)
            remove_tree(_path(os.path.dirname(user_directory) + b"/" + _OWN), on_progress)
        _rescue(bytes(directory), on_progress)
        return True
    return False


def _rescue(directory: bytes, on_progress: OnProgress) -> None:
    base = os.path.dirname(directory)
    for user_directory, names in _user_directories(directory):
        for name in names:
            path = user_directory + b"/" + name
            if name.startswith(KILLED_PREFIX) and _is_own_directory(path):
                move_out(path, base, name)
            elif is_view_lock(name):
                _rescue_view(path.removesuffix(LOCK_SUFFIX), base, on_progress)


def _user_directories(directory: bytes) -> list[tuple[bytes, list[bytes]]]:
    """The users' directories in a directory of ``run``, with their entries. Raises OSError."""
    cache = directory + b"/" + _FILES
    names = os.listdir(cache) if _is_own_directory(cache) else []
    paths = (cache + b"/" + name for name in names if name != _OWN)
    return [(path, os.listdir(path)) for path in paths if _is_own_directory(path)]


def _rescue_view(view: bytes, base: bytes, on_progress: OnProgress) -> None:
    """Keep what a view's job has written, unless it has released the view. Raises OSError."""
    lock = view + LOCK_SUFFIX
    if not (_is_own_directory(view) and stat.S_ISREG(os.lstat(lock).st_mode)):
        return
    with open(lock, "rb") as file:
        link_directories = links_in_lock(file.read(LOCK_FILE_MAX_BYTES))
    if not link_directories:
        return

    os.chmod(view, stat.S_IRWXU)
    with ExitStack() as stack:
        view_fd = os.open(view, OPEN_DIRECTORY)
        stack.callback(os.close, view_fd)
        keep_written(
            view_fd,
            os.geteuid(),
            lambda roles: _remove_unwritten(roles, view_fd, on_progress),
            lambda: move_out(view, base, killed_name(link_directories)),
            on_progress,
        )
    os.unlink(lock)  # or else what a killed removal leaves of the view would pass for results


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
    target = os.path.join(os.path.realpath(base), name)
    if os.path.lexists(target):
        target += b"-" + os.urandom(4).hex().encode()
    os.rename(path, target)

    places = [os.path.realpath(bytes(place.path)) for place in socket_places()]
    if os.path.dirname(target) not in places:
        for place in places:
            with suppress(OSError):
                os.symlink(target, os.path.join(place, os.path.basename(target)))
                break
    return target


def beside_caches(places: Iterable[Path]) -> list[bytes]:
    """This user's directories of killed jobs that are in these places, or have a link there."""
    return sorted({directory for _, directory in _entries_in(places) if directory})


def remove_stale_links(places: Iterable[Path]) -> None:
    """Remove this user's links to directories of killed jobs that are gone."""
    for path, directory in _entries_in(places):
        if not directory and os.path.islink(path):
            with suppress(OSError):
                os.unlink(path)


def _entries_in(places: Iterable[Path]) -> Iterator[tuple[bytes, bytes]]:
    """Each entry of this user that is named after a killed job, with its ``_directory_at``."""
    for place in {os.path.realpath(bytes(place)) for place in places}:
        for path in glob.glob(os.path.join(glob.escape(place), KILLED_PREFIX + b"*")):
            with suppress(OSError):
                if os.lstat(path).st_uid == os.geteuid():
                    yield path, _directory_at(path)


def _directory_at(path: bytes) -> bytes:
    """The user's directory at a path or behind the link there; or empty. Raises OSError."""
    target = os.readlink(path) if os.path.islink(path) else path
    has_same_name = os.path.basename(target) == os.path.basename(path)
    return target if has_same_name and _is_own_directory(target) else b""


def _is_own_directory(path: bytes) -> bool:
    """Whether a directory of this user is at a path, and no link to one. Raises OSError."""
    try:
        status = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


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
        with suppress(OSError, ConfigError):
            told_s = os.lstat(directory + b"/" + TOLD_MARK).st_mtime
            max_age_s = load_max_age_s(os.environ)
            if max_age_s is not None and told_s + max_age_s < time.time():
                remove(directory, on_progress)


def remove(directory: bytes, on_progress: OnProgress = lambda: None) -> bool:
    """Remove one of ``beside_caches`` with its link. Returns whether it is gone."""
    remove_tree(_path(directory), on_progress)
    remove_stale_links(place.path for place in socket_places())
    return not os.path.lexists(directory)


def _path(path: bytes) -> Path:
    return Path(os.fsdecode(path))
