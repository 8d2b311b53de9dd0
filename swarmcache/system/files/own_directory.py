"""Checks that only a directory's owner and root can have created it or can change it.

``/var/tmp`` and scratch disks are world-writable: another user may have created the directory
first, or may be able to replace it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from swarmcache.errors import DirectoryUnusable
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY


class UnmappedOwner(DirectoryUnusable):
    """A directory's owner has no uid in this user namespace, and so may be root or anyone else."""


def open_own_directory(directory: Path, setting: str) -> int:
    """Open the directory that ``setting`` names, creating it if needed; returns its descriptor.

    Only this user or root can have written its content. Raises DirectoryUnusable.
    """
    absolute = os.path.abspath(directory)
    try:
        path = checked_path(absolute, setting, os.geteuid(), make=True)
        with suppress(FileExistsError):  # from an earlier start, or else rejected below
            os.mkdir(path, 0o700)
        fd = os.open(path, OPEN_DIRECTORY)
    except OSError as error:
        raise DirectoryUnusable(
            f"cannot use {absolute} as a directory: {error.strerror or error}",
            remedy=f"fix that, or name another directory in {setting}",
        ) from error
    try:
        check_ours(fd, path, setting, forbidden=0o022)
    except DirectoryUnusable:
        os.close(fd)
        raise
    return fd


def checked_path(absolute: str, setting: str, uid: int, *, make: bool = False) -> str:
    """Resolve the symbolic links above the last component. ``make``: create missing parents.

    Raises DirectoryUnusable if users other than ``uid`` and root could redirect the path; OSError.
    """
    if make:
        # Another user's symbolic link in a place like /tmp, which the kernel does not follow, also
        # gives EEXIST. It is rejected below.
        with suppress(FileExistsError):
            os.makedirs(os.path.dirname(absolute), exist_ok=True)
    # The owner of / is trusted; in a user namespace that may be an unmapped uid.
    trusted = {0, uid, os.stat("/").st_uid}
    _check_ancestors(absolute, setting, trusted)
    above, name = os.path.split(absolute)
    path = os.path.join(os.path.realpath(above), name)
    _check_ancestors(path, setting, trusted)
    return path


def check_ours(fd: int, path: str, setting: str, *, forbidden: int, uid: int | None = None) -> None:
    """Raise DirectoryUnusable unless ``uid`` owns the directory and no ``forbidden`` bit is set.

    ``uid`` defaults to this process's user. Raises OSError if the disk fails.
    """
    status = os.fstat(fd)
    uid = os.geteuid() if uid is None else uid
    if status.st_uid != uid:
        raise DirectoryUnusable(
            f"{path} belongs to uid {status.st_uid}, but swarmcache runs as uid {uid}",
            remedy=f"remove it, or name another directory in {setting}",
        )
    if status.st_mode & forbidden:
        raise DirectoryUnusable(
            f"{path} has mode {stat.S_IMODE(status.st_mode):04o}, so others could have put"
            " something into it",
            remedy="check its contents, then run chmod"
            f" {stat.S_IMODE(status.st_mode) & ~forbidden:04o} on it",
        )


def _check_ancestors(path: str, setting: str, trusted: Collection[int]) -> None:
    """Reject a path that an untrusted user could redirect."""
    ancestor = path
    while ancestor.strip("/"):  # "//" is its own parent too
        ancestor = os.path.dirname(ancestor)
        status = os.lstat(ancestor)
        if status.st_uid not in trusted and _is_unmapped(status.st_uid):
            raise UnmappedOwner(
                f"this container hides who owns {ancestor}",
                remedy="start swarmcache outside the container, or use directories that you own,"
                " such as the /tmp and /var/tmp of 'apptainer exec --contain --workdir DIR'",
            )
        if status.st_uid not in trusted:
            raise DirectoryUnusable(
                f"{ancestor} belongs to uid {status.st_uid}, who could replace {path}",
                remedy=f"name another directory in {setting}",
            )
        if stat.S_ISLNK(status.st_mode):
            continue  # its own mode means nothing, and what it points to is checked as well
        if status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX:
            raise DirectoryUnusable(
                f"{ancestor} is world-writable, so any user could replace {path}",
                remedy=f"run chmod o-w on it, or name another directory in {setting}",
            )


def _is_unmapped(uid: int) -> bool:
    """Whether a uid only stands for the users that this process's user namespace does not know."""
    with suppress(OSError), open("/proc/self/uid_map") as lines:
        ranges = [map(int, line.split()) for line in lines]
        return not any(first <= uid < first + count for first, _, count in ranges)
    return False
