"""Removes the links that have outlived their copies, and the directories that this leaves empty.

Clients create aliases (``client/files/link_names.py``), so the index does not know them. An alias
is a symbolic link with swarmcache's mark, whose text is a path in the same user's directory. It
goes once it dangles. Links without the mark, and what belongs to the copy of a directory or to a
job's view all stay.

Up to 0.15.0, a marked link to its own original took the place of an evicted or outdated copy. Such
an *old link* goes once no job has a claim on it.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, suppress

from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import DiskFailed
from swarmcache.store.directories.registry import Registry
from swarmcache.system.confined import UNREACHABLE, open_within, status_within
from swarmcache.system.files.descriptors import Ignoring, closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, disk_errors
from swarmcache.values.locations import (
    ALIASES_DIRECTORY,
    KILLED_PREFIX,
    LINK_MTIME_NS,
    LINK_PREFIX,
    OWN_DIRECTORY,
    VIEW_PREFIX,
)
from swarmcache.values.paths import with_ancestors

# What the user can cause by changing an entry during the sweep.
_CHANGED_BY_USER = (*UNREACHABLE, errno.EBUSY, errno.EEXIST, errno.EINVAL, errno.ENOTEMPTY)


def remove_dangling_aliases(disks: Sequence[Registry]) -> Iterator[None]:
    """Sweep the disks that work. Each ``next`` handles one directory or link. Raises LocalError."""
    for disk in disks:
        steps = _steps_on(disk)
        with suppress(DiskFailed, StopIteration):
            while True:
                with disk.gate.visit():
                    next(steps)
                yield


def _steps_on(disk: Registry) -> Iterator[None]:
    disk.has_old_links = False
    with disk_errors("remove dangling aliases"):
        for user in disk.replicas.tree.users():
            yield from _Sweep(disk, user).steps()


class _Sweep:
    """One pass over a user's directory. Its paths are relative to that, and begin with a slash."""

    def __init__(self, disk: Registry, user: User) -> None:
        self._disk = disk
        self._user = user
        self._tree = disk.replicas.tree
        self._root_fd = disk.replicas.root.fd
        self._name = os.fsencode(user.name)

    def steps(self) -> Iterator[None]:
        """Do the work, without a descriptor or lock held between two steps. Raises OSError."""
        directories = [b""]
        while directories:
            links: list[bytes] = []
            with Ignoring(*_CHANGED_BY_USER):
                below, links = self._list(directories.pop())
                directories += filter(self._may_have_aliases, below)
            yield

            for link in links:
                # The lock keeps a new copy, or its directory, from appearing meanwhile.
                with Ignoring(*_CHANGED_BY_USER), self._tree.lock:
                    if self._remove_if_needless(link):
                        self._remove_empty_parents(link)
                yield

    def _list(self, directory: bytes) -> tuple[list[bytes], list[bytes]]:
        """The paths of the directories, and of the symbolic links, in a directory."""
        directories, links = [], []
        with self._opened(directory) as fd, os.scandir(fd) as entries:
            for entry in entries:
                if entry.is_symlink():
                    links.append(directory + b"/" + os.fsencode(entry.name))
                elif entry.is_dir(follow_symlinks=False):
                    directories.append(directory + b"/" + os.fsencode(entry.name))
        return directories, links

    def _may_have_aliases(self, directory: bytes) -> bool:
        name = os.fsdecode(os.path.basename(directory))
        if name.startswith((OWN_DIRECTORY, VIEW_PREFIX.decode(), KILLED_PREFIX.decode())):
            return name == ALIASES_DIRECTORY
        return not self._disk.directories_around(self._user, directory)

    def _remove_if_needless(self, path: bytes) -> bool:
        """Remove a dangling alias or an old link. Returns whether the link was one."""
        directory, _, name = path.rpartition(b"/")
        with self._opened(directory) as fd:
            if self._is_listed(path) or not self._is_needless(path, name, fd):
                return False

            # The user may have just replaced it. What has been moved aside can no longer change.
            aside = os.fsencode(LINK_PREFIX + os.urandom(8).hex())
            os.rename(name, aside, src_dir_fd=fd, dst_dir_fd=fd)
            is_needless = False
            try:
                is_needless = self._is_needless(path, aside, fd)
            finally:
                if not is_needless:
                    os.rename(aside, name, src_dir_fd=fd, dst_dir_fd=fd)

            if is_needless:
                os.unlink(aside, dir_fd=fd)
            return is_needless

    def _is_needless(self, path: bytes, name: bytes, dir_fd: int) -> bool:
        """Whether the link of a path, which now has this name, is a dangling alias or old."""
        status = status_within(name, dir_fd)
        if not stat.S_ISLNK(status.st_mode) or status.st_mtime_ns != LINK_MTIME_NS:
            return False

        target = os.readlink(name, dir_fd=dir_fd)
        if target == path:
            claims, uids = self._disk.claims, [self._user.uid]
            is_claimed = any(claims.jobs_on(uids, key) for key in (*with_ancestors(path), b""))
            self._disk.has_old_links |= is_claimed
            return not is_claimed

        top = self._tree.directory(self._user)
        if not target.startswith(top + b"/"):
            return False

        try:
            status_within(self._name + target.removeprefix(top), self._root_fd)
        except FileNotFoundError:
            return True
        return False

    def _remove_empty_parents(self, path: bytes) -> None:
        """Raises OSError at the first that is not empty. The user's top directory stays."""
        directory, _, _ = path.rpartition(b"/")
        while directory and not self._is_listed(directory):
            directory, _, name = directory.rpartition(b"/")
            with self._opened(directory) as fd:
                os.rmdir(name, dir_fd=fd)

    def _is_listed(self, path: bytes) -> bool:
        return any(cached.owns(path) for cached in self._disk.covering(self._user, path))

    def _opened(self, directory: bytes) -> AbstractContextManager[int]:
        return closing_fd(open_within(self._name + directory, OPEN_DIRECTORY, self._root_fd))
