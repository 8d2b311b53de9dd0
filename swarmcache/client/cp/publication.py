"""Renames the staged entries of ``cp -r`` into place, in an order that is safe to interrupt."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from swarmcache.client.cp.target import Predecessors
from swarmcache.client.cp.temp_files import sync_directory
from swarmcache.client.names import Names


def publication_key(status: os.stat_result, newest_ns: int = 0) -> tuple[int, int, int]:
    """Sorts entries so that a marker follows the data that it points to.

    Directories come first and links last. Files go oldest first, which is the order in which their
    writer finished them. Of two with the same mtime, the smaller is more likely the marker.
    ``newest_ns``: the latest mtime below a directory.
    """
    rank = {stat.S_IFDIR: 0, stat.S_IFLNK: 2}.get(stat.S_IFMT(status.st_mode), 1)
    return rank, max(status.st_mtime_ns, newest_ns), -status.st_size


def publish(
    staged: bytes, target: bytes, on_new_mtime: Callable[[bytes, os.stat_result], None]
) -> None:
    """Rename a staged file, link or directory to ``target``, durably. Raises OSError.

    ``on_new_mtime`` gets the staged path and the status of a file that needed a later mtime,
    because another process has put one of the same size and mtime there.
    """
    ours = os.lstat(staged)
    if stat.S_ISDIR(ours.st_mode):
        _publish_directory(staged, target, ours, on_new_mtime)
    else:
        if stat.S_ISREG(ours.st_mode) and _avoid_clash(staged, target, ours):
            on_new_mtime(staged, os.lstat(staged))
        os.rename(staged, target)
    sync(os.path.dirname(target) or b".")


def _publish_directory(
    staged: bytes,
    target: bytes,
    ours: os.stat_result,
    on_new_mtime: Callable[[bytes, os.stat_result], None],
) -> None:
    """If another process has created the directory since, as each rank of a job may, merge it."""
    Names().enter(os.path.dirname(target))
    if not os.path.lexists(target):  # a rename would replace an empty one that may be in use
        with suppress(OSError):  # it is there now, or the file system renames no directories
            os.rename(staged, target)
            return
    try:
        os.mkdir(target, stat.S_IMODE(ours.st_mode))
    except OSError:
        if not is_real_directory(target):
            raise
    Names().enter(target)
    with os.scandir(staged) as entries:
        keys = {each.name: publication_key(each.stat(follow_symlinks=False)) for each in entries}
    for name in sorted(keys, key=keys.__getitem__):
        publish(os.path.join(staged, name), os.path.join(target, name), on_new_mtime)


def is_real_directory(path: bytes) -> bool:
    """Whether the file server has a directory there now, and not a link to one."""
    try:
        return stat.S_ISDIR(Names().lstat(path).st_mode)
    except OSError:
        return False


def _avoid_clash(staged: bytes, target: bytes, ours: os.stat_result) -> bool:
    predecessors = Predecessors()
    with suppress(FileNotFoundError):
        if stat.S_ISREG((there := os.lstat(target)).st_mode):
            predecessors.add(there, ours)
    if not predecessors.may_share(ours.st_mtime_ns):
        return False
    try:
        os.utime(staged, ns=(ours.st_atime_ns, predecessors.later_than_all(ours.st_mtime_ns)))
    except OSError:  # the file system does not let us set times
        return False
    return True


def sync(directory: bytes) -> None:
    """Make the names in a directory durable, if it is listable. Raises OSError."""
    with suppress(PermissionError):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_directory(fd)
        finally:
            os.close(fd)
