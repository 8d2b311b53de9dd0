"""Tells what a killed job has written in its view (``values/views.py``) from what it was given.

It needs only the view itself, follows no symbolic link and enters no mount. So root's daemon can
use it, and so can a process of the user after the daemon has died. In doubt an entry is the job's.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto

from swarmcache.directories.logic.layout import LMDB_LOCK, is_library_lock
from swarmcache.store.records.given import GIVEN_PREFIX, read_given
from swarmcache.system.confined import UNREACHABLE, open_within, status_within
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.system.linux import O_PATH
from swarmcache.values.locations import EXTRACTIONS_ROOT, LINK_MTIME_NS, VIEW_PREFIX

# See https://bford.info/cachedir/. pytest, ruff, uv and others put it into their caches.
CACHE_TAG = b"CACHEDIR.TAG"
_OWN_PREFIXES = (b".swarmcache-", VIEW_PREFIX)
_ARCHIVES = EXTRACTIONS_ROOT.removeprefix(b"/")


class Role(Enum):
    """What an entry of a view is."""

    WRITTEN = auto()  # the job's, or a directory that cannot be examined
    RECORD = auto()  # a file of the ledger; it goes last, so that an interrupted removal can resume
    DIRECTORY = auto()
    DISPOSABLE = auto()


def is_disposable(name: bytes) -> bool:
    """Whether a name is never worth saving: bytecode, LMDB's lock, or swarmcache's own.

    The searches after a job's end and after its kill both go by this rule. The directory of the
    unpacked archives has a reserved name too, but a job can write there.
    """
    if name.startswith(_OWN_PREFIXES):
        return name != _ARCHIVES
    return name in (b"__pycache__", LMDB_LOCK)


def roles_in(view_fd: int, uid: int) -> Iterator[tuple[bytes, Role]]:
    """Yield each entry of a user's view with its relative path, parents first. Raises OSError."""
    ledger = read_given(view_fd, with_pending=True)
    # Without their directories, which the job may have renamed.
    given = {(os.path.basename(at), *it.in_view) for at, it in ledger.items() if it}

    def role_of(path: bytes, status: os.stat_result, *, is_cache: bool) -> Role:
        name = os.path.basename(path)
        if stat.S_ISDIR(status.st_mode):
            return Role.DIRECTORY
        if path == name and name.startswith(GIVEN_PREFIX):
            return Role.RECORD
        is_given = (name, status.st_ino, status.st_size, status.st_mtime_ns) in given
        is_daemons = status.st_uid == os.geteuid() != uid
        is_result = not (is_cache or is_given or is_daemons) and _may_be_result(name, status)
        return Role.WRITTEN if is_result else Role.DISPOSABLE

    pending = [(b"", False)]
    while pending:
        prefix, in_cache = pending.pop()
        try:
            statuses = _statuses_in(prefix.removesuffix(b"/") or b".", view_fd)
        except OSError as error:
            if not prefix or error.errno not in UNREACHABLE:
                raise
            yield prefix.removesuffix(b"/"), Role.WRITTEN
            continue

        in_cache |= CACHE_TAG in statuses and not stat.S_ISLNK(statuses[CACHE_TAG].st_mode)
        for name, status in statuses.items():
            is_cache = in_cache or is_disposable(name)
            yield prefix + name, role_of(prefix + name, status, is_cache=is_cache)
            if stat.S_ISDIR(status.st_mode):
                pending.append((prefix + name + b"/", is_cache))


def _may_be_result(name: bytes, status: os.stat_result) -> bool:
    if stat.S_ISLNK(status.st_mode):
        return status.st_mtime_ns != LINK_MTIME_NS
    return stat.S_ISREG(status.st_mode) and not is_library_lock(name, is_empty=not status.st_size)


def _statuses_in(directory: bytes, view_fd: int) -> dict[bytes, os.stat_result]:
    with opened_directory(directory, view_fd) as fd:
        return {name: status_within(name, fd) for name in map(os.fsencode, os.listdir(fd))}


@contextmanager
def opened_directory(directory: bytes, top_fd: int) -> Iterator[int]:
    """A directory below another, which is opened to its owner if the job has closed it."""
    flags = O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
    with closing_fd(open_within(directory, flags, top_fd)) as path_fd:
        status = os.fstat(path_fd)
        if status.st_uid == os.geteuid() != 0 and ~status.st_mode & stat.S_IRWXU:
            os.chmod(f"/proc/self/fd/{path_fd}", status.st_mode | stat.S_IRWXU)

        with closing_fd(open_within(b".", OPEN_DIRECTORY, path_fd)) as fd:
            yield fd
