"""The checks and renames that ``swarmcache://`` makes on the file server around a write.

Any of them may hang, so each must run in a thread that its caller can abandon (``call``).
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from contextlib import suppress

from swarmcache.system.lazy_imports import IMPORTING


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def check_name(path: str, exclusive: bool) -> None:
    """Raise OSError if the path is a directory or, with ``exclusive``, exists at all."""
    if exclusive and os.path.lexists(path):
        raise _error(errno.EEXIST, path)
    with suppress(FileNotFoundError):
        if stat.S_ISDIR(os.stat(path).st_mode):  # ``cp`` would copy into it
            raise _error(errno.EISDIR, path)


def check(path: str, mode: str) -> bool:
    """Raise now what ``open`` would raise, rather than when the file is closed.

    Return whether ``path`` can be replaced, which a device or a FIFO cannot.
    """
    check_name(path, "x" in mode)
    directory = os.path.dirname(os.path.realpath(path) if os.path.islink(path) else path)
    try:
        kind = os.stat(path).st_mode
    except FileNotFoundError:
        if "r" in mode or not os.path.isdir(directory):
            raise
    else:
        if not stat.S_ISREG(kind):
            return False
        _check_rights(path, os.W_OK)
        if "a" in mode:
            return True
    _check_rights(directory, os.W_OK | os.X_OK)
    return True


def _check_rights(path: str, rights: int) -> None:
    if not os.access(path, rights, effective_ids=True):
        read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        raise _error(errno.EROFS if read_only else errno.EACCES, path)


def check_distinct(source: str, destination: str) -> None:
    with suppress(FileNotFoundError, NotADirectoryError):
        if os.path.samefile(source, destination):
            raise shutil.SameFileError(f"{source!r} and {destination!r} are the same file")


def rename_to_new(temporary: str, path: str) -> None:
    """Rename a file to a path that must not exist yet.

    Raises FileExistsError. ``temporary`` is gone afterwards in any case.
    """
    try:
        # Unlike ``link``, this is exclusive on every file system.
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        os.rename(temporary, path)
    except OSError:
        os.remove(temporary)
        raise


def move(source: str, destination: str) -> None:
    """Move one entry of a tree. A directory is only created; its entries follow."""
    if os.path.isdir(source) and not os.path.islink(source):
        os.makedirs(destination, exist_ok=True)
        return
    # This raises for a missing source, before any directory is created.
    os.lstat(source)
    if os.path.isdir(destination):
        raise _error(errno.EISDIR, destination)
    os.makedirs(os.path.dirname(destination), exist_ok=True)
    rename(source, destination)


def rename(source: str, destination: str) -> None:
    """``shutil.move``, except that a link never replaces the file that it leads to."""
    if not os.path.isdir(destination) and _is_link_to(source, destination):
        os.remove(source)
    else:
        shutil.move(source, destination)


def _is_link_to(source: str, destination: str) -> bool:
    """Whether ``source`` is a symbolic link that leads to the entry ``destination``."""
    with IMPORTING:  # a program that only reads does without ``cp``
        from swarmcache.writeback.link_targets import is_other_link, leads_to
        from swarmcache.writeback.modes import Modes
        from swarmcache.writeback.target import real_place

    link, target = os.fsencode(source), os.fsencode(destination)
    if not (is_other_link(link, target) and os.path.lexists(target)):
        return False

    real_link, real_target = real_place(link, follow=False), real_place(target, follow=False)
    return leads_to(os.readlink(link), real_link, real_target, os.lstat(target), Modes())


def remove_if_empty(path: str) -> None:
    if os.path.isdir(path) and not os.listdir(path):
        os.rmdir(path)
