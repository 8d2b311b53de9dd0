"""Keeps the requested name when the source is a symbolic link to a file.

Programs take meaning from a path (suffix, shard number, class directory), but a copy is stored
under its real path. So the client creates an *alias* with the caller's rights: a symbolic link to
the copy, at the link's own path below the user's cache directory.

A link on another mount than its target may be private to one job (a container's bind mount, a
per-job ``/tmp``): job A's ``/tmp/in.bam`` leads to ``/nfs/a.bam``, and job B's to ``/nfs/b.bam``.
B's request must not redirect A's alias. So such aliases go below
``ALIASES_DIRECTORY/<device>-<inode>/``, numbered after the link's directory. So do aliases whose
usual path is taken.

Imported on every cache hit for a link: see ``local_socket.py``.
"""

from __future__ import annotations

import errno
import os
import stat

from swarmcache.system.linux import O_PATH, PATH_MAX
from swarmcache.values.locations import (
    ALIASES_DIRECTORY,
    INDEX_SUFFIXES,
    LINK_MTIME_NS,
    LINK_PREFIX,
)


def alias_paths(asked: bytes, link: bytes, source_fd: int) -> list[bytes]:
    """The paths below the user's directory that an alias may get, in the order to try them.

    ``link`` is the ``requested_path`` of ``asked``, and ``source_fd`` its target. Raises OSError.
    """
    directory_fd = os.open(os.path.dirname(asked) or b".", O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        directory = os.fstat(directory_fd)
        same_mount = _on_same_mount(directory_fd, source_fd)
    finally:
        os.close(directory_fd)

    numbered = b"/%s/%d-%d/" % (ALIASES_DIRECTORY.encode(), directory.st_dev, directory.st_ino)
    numbered += b"/".join(filter(None, link.split(b"/")[-2:]))
    return [link, numbered] if same_mount and len(link) < PATH_MAX else [numbered]


def make_alias(paths: list[bytes], copy: bytes, user_dir: bytes) -> tuple[bytes, bool]:
    """Lead the first usable one of the ``alias_paths`` to ``copy``. Raises OSError.

    Returns that alias, and whether it led elsewhere before.
    """
    *preferred, last = paths
    for below in preferred:
        try:
            return user_dir + below, _put_alias(user_dir, below, copy)
        except OSError:  # for example, the copy of the link's directory has a file there
            pass
    return user_dir + last, _put_alias(user_dir, last, copy)


def is_due_beside_index(paths: list[bytes], copy: bytes, user_dir: bytes) -> bool:
    """Whether ``make_alias`` may make a new link beside a file that is named like its index."""
    for alias in (user_dir + below for below in paths):
        if _leads_to(alias, copy):
            return False
        indexes = (alias + suffix for suffix in INDEX_SUFFIXES)
        if any(os.access(path, os.F_OK) and not os.path.islink(path) for path in indexes):
            return True
    return False


def _leads_to(alias: bytes, copy: bytes) -> bool:
    try:
        return os.path.normpath(os.path.join(os.path.dirname(alias), os.readlink(alias))) == copy
    except OSError:
        return False


def replace_link(path: bytes, target: bytes) -> None:
    """Create or replace a symbolic link atomically. Raises OSError."""
    temporary = os.path.join(os.path.dirname(path), (LINK_PREFIX + os.urandom(8).hex()).encode())
    os.symlink(target, temporary)
    try:
        os.utime(temporary, ns=(LINK_MTIME_NS, LINK_MTIME_NS), follow_symlinks=False)
        os.replace(temporary, path)
    except OSError:
        os.unlink(temporary)
        raise


def _put_alias(user_dir: bytes, below: bytes, copy: bytes) -> bool:
    """Link ``user_dir + below`` to ``copy``; return whether that replaced a link to another
    file."""
    try:
        return _put_alias_once(user_dir, below, copy)
    except FileNotFoundError:  # the daemon has just removed an empty directory on the way
        return _put_alias_once(user_dir, below, copy)


def _put_alias_once(user_dir: bytes, below: bytes, copy: bytes) -> bool:
    directory = user_dir
    for name in below.split(b"/")[1:-1]:
        directory += b"/" + name
        _make_directory(directory)
    alias = user_dir + below
    try:
        former = os.readlink(alias)  # fails for a copy or a file of the job, which must stay
    except FileNotFoundError:
        former = None
    if former is not None and os.path.normpath(os.path.join(directory, former)) == copy:
        return False
    replace_link(alias, copy)
    return former is not None


def _make_directory(path: bytes) -> None:
    """Create a directory if it is missing. A link is refused: it leads into another copy."""
    try:
        os.mkdir(path, 0o700)
    except OSError as error:
        if not os.path.lexists(path):
            raise
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR)) from error


def _on_same_mount(*fds: int) -> bool:
    mounts = set()
    for fd in fds:
        try:
            with open(b"/proc/self/fdinfo/%d" % fd, "rb", buffering=0) as info:
                mounts.add(info.read(4096).split(b"mnt_id:")[1].split()[0])
        except (FileNotFoundError, PermissionError, IndexError):  # no usable /proc
            return False
    return len(mounts) == 1
