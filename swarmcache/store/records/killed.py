"""Sets aside what a killed job has written, and tells when those files expire.

Example: a job is killed after it has written ``last.pt`` into its tree of ``/data``. Its view then
becomes ``swarmcache-killed-JOB``, which has only ``data/last.pt``.

A daemon does this in its cache, and a process of the user in a cache whose daemon is gone. They
differ only in how they remove files, since a daemon keeps its records in step.

Invariant: such a directory expires only after it has been named to its user.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from swarmcache.store.records.written import Role, opened_directory, roles_in
from swarmcache.system.confined import UNREACHABLE, open_within, status_within
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.values.views import (
    LOCK_FILE_MAX_BYTES,
    LOCK_SUFFIX,
    TOLD_MARK,
    killed_name,
    links_in_lock,
)


def set_aside(
    view: bytes,
    user_fd: int,
    uid: int,
    remove_unwritten: Callable[[dict[bytes, Role]], object],
    on_progress: Callable[[], None],
) -> bytes:
    """Reduce the view of a killed job to what that has written, and rename it. Raises OSError.

    ``view`` is a name in the user's directory ``user_fd``. Returns the new name, or b"" if there is
    nothing to keep. ``remove_unwritten`` gets the result of ``roles_in``. It must leave the ledger,
    without which inputs pass for results.
    """
    link_directories = links_of(view, user_fd)
    view_status = _status(view, user_fd)
    if not (link_directories and view_status and stat.S_ISDIR(view_status.st_mode)):
        return b""

    with opened_directory(view, user_fd) as view_fd:
        roles = {}
        for path, role in roles_in(view_fd, uid):
            on_progress()
            roles[path] = role
        remove_unwritten(roles)
        if Role.WRITTEN not in roles.values():
            return b""

        name = free_name(killed_name(link_directories), user_fd)
        os.rename(view, name, src_dir_fd=user_fd, dst_dir_fd=user_fd)
        for path, role in roles.items():
            if role is Role.RECORD:
                with suppress(OSError):
                    os.unlink(path, dir_fd=view_fd)
    return name


def links_of(view: bytes, user_fd: int) -> list[bytes]:
    """The directories of links in a view's lock file; none if its job has saved its files.

    Raises OSError.
    """
    lock = view + LOCK_SUFFIX
    status = _status(lock, user_fd)
    if status is None or not stat.S_ISREG(status.st_mode):
        return []
    with closing_fd(open_within(lock, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC, user_fd)) as fd:
        return links_in_lock(os.read(fd, LOCK_FILE_MAX_BYTES))


def free_name(name: bytes, directory_fd: int) -> bytes:
    """The name for a killed job's files in a directory, with a suffix if it is taken."""
    is_taken = os.access(name, os.F_OK, dir_fd=directory_fd, follow_symlinks=False)
    return name + b"-" + os.urandom(4).hex().encode() if is_taken else name


def was_told_before(until_s: float, name: bytes, directory_fd: int) -> bool:
    """Whether a killed job's directory was named to its user before a time. Raises OSError."""
    told = _status(name + b"/" + TOLD_MARK, directory_fd)
    return told is not None and told.st_mtime < until_s


def _status(name: bytes, directory_fd: int) -> os.stat_result | None:
    try:
        return status_within(name, directory_fd)
    except OSError as error:
        if error.errno not in UNREACHABLE:
            raise
        return None
