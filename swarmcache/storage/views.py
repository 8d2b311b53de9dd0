"""The daemon's part in the views of jobs (``base/views.py``): their hard links, and their removal.

A *view* is one job's private directory in the user's cache.

A job cannot make or remove those links itself. The files may be root's, and a change of links
changes a replica's ctime, by which the daemon recognises a modified one.
"""

from __future__ import annotations

import fcntl
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from swarmcache.base.views import HANDOVER_S, LOCK_SUFFIX, behind_view, view_of
from swarmcache.errors import CacheDirUnusable
from swarmcache.fs.process_scan import scan_processes
from swarmcache.fs.user_tree import User
from swarmcache.storage.directories.lifetime.open_paths import paths_in_use
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles

_LOCK_FILE_MAX_BYTES = 4096


class Views:
    """The views on one disk. Paths are relative to the user's directory, as for ``UserFiles``.

    Thread-safe. Methods raise LocalError.
    """

    def __init__(self, disk: Registry) -> None:
        self._disk = disk
        self._users: set[User] = set()  # who may have views
        self._knows_earlier_users = False

    def reset(self, user: User, view: bytes) -> None:
        """Make a view an empty directory. The caller's client holds its lock."""
        self._users.add(user)
        with self._disk.visiting(user, "prepare the view of a job") as files:
            self._empty(files, view)
            files.directory(view, make=True)

    def link(self, user: User, path: bytes) -> None:
        """Make a path in a view a hard link to the user's copy that it stands for."""
        copy = behind_view(path)
        with (
            self._disk.visiting(user, f"link the copy of {os.fsdecode(copy)!r}") as files,
            self._changing_links(files, copy),
            self._changing_links(files, path),  # it may be an older version
        ):
            status = files.status(copy)
            if status is None or not stat.S_ISREG(status.st_mode):
                raise CacheDirUnusable(f"{os.fsdecode(copy)!r} is not cached")
            with files.new_hard_link(copy) as scratch:
                files.rename(scratch, path)

    def remove_unused(self, newest_s: float) -> None:
        """Remove the views of ended jobs, and of killed jobs that began before ``newest_s``."""
        if not self._knows_earlier_users:
            self._users.update(filter(self._views_of, self._disk.replicas.tree.users()))
            self._knows_earlier_users = True

        for user in list(self._users):
            for view in self._views_of(user):
                self._remove_if_unused(user, view, min(newest_s, time.time() - HANDOVER_S))

    def _views_of(self, user: User) -> list[bytes]:
        with self._disk.visiting(user, "list the views of jobs") as files:
            paths = [b"/" + name for name in files.names(b"")]
        return [path for path in paths if view_of(path) == path]

    def _remove_if_unused(self, user: User, view: bytes, newest_s: float) -> None:
        with (
            self._disk.visiting(user, "remove the view of a job") as files,
            suppress(OSError),  # it is locked, or its user has replaced the lock file
            files.opened(view + LOCK_SUFFIX) as lock_fd,
        ):
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            link_directories = os.read(lock_fd, _LOCK_FILE_MAX_BYTES).splitlines()
            if link_directories:  # the agent was killed, but the command may still run
                is_young = os.fstat(lock_fd).st_mtime > newest_s
                if is_young or self._is_in_use(user, view, link_directories):
                    return

            self._empty(files, view)
            files.rmdir(view)

    def _is_in_use(self, user: User, view: bytes, link_directories: list[bytes]) -> bool:
        """Whether a process uses the view, or names one of the links that lead into it."""
        replicas = self._disk.replicas
        used = paths_in_use(replicas.root.path, replicas.use_check.file_system, named=True)
        if replicas.tree.path(user, view) in used:
            return True

        words = b"\0".join(scan_processes(set(), naming=b"/swarmcache-").words)
        return any(directory in words for directory in link_directories)

    def _empty(self, files: UserFiles, view: bytes) -> None:
        """Remove everything in a view, but not the view itself."""
        directories = []
        for path, is_directory in files.walk(view, lambda _: True):
            if is_directory:
                directories.append(path)
            else:
                with self._changing_links(files, path):
                    files.unlink(path)

        for directory in reversed(directories):
            files.rmdir(directory)

    @contextmanager
    def _changing_links(self, files: UserFiles, path: bytes) -> Iterator[None]:
        """Let the block add or remove a link to the file at a path, which may be a replica."""
        with self._disk.replicas.lock:
            version_id = self._disk.editor.replica_at(behind_view(path), files.status(path))
            if version_id is None:
                yield
            else:
                with self._disk.editor.links.restamping(version_id):
                    yield
