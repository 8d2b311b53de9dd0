"""The views on one disk, from their creation to their removal."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from swarmcache.directories.records.record import copies_for
from swarmcache.directories.store.disk import Disk
from swarmcache.directories.store.open_paths import paths_in_use
from swarmcache.directories.views.filling import Filler, Findings, Order
from swarmcache.directories.views.view import View, tops_of_views
from swarmcache.engine.layout.user_tree import User
from swarmcache.system.files.process_scan import scan_processes
from swarmcache.values.views import HANDOVER_S, LOCK_SUFFIX

_LOCK_FILE_MAX_BYTES = 4096
# No event tells of a job's writes. So each view is measured again, in up to 3 % of the time.
_MEASURE_PAUSE_MIN_S = 5.0
_MEASURE_PAUSE_FACTOR = 30


class Views:
    """The views on one disk. Paths are relative to the user's directory, as for ``UserFiles``.

    Thread-safe. Methods raise LocalError.
    """

    def __init__(self, directory: Disk) -> None:
        self._directory = directory
        self._disk = directory.registry
        self._views: dict[tuple[User, bytes], View] = {}
        self._knows_earlier_views = False

    def _view(self, user: User, top: bytes) -> View:
        return self._views.setdefault((user, top), View(self._disk, user, top))

    def reset(self, user: User, top: bytes, on_progress: Callable[[], None]) -> None:
        """Make a view an empty directory. The caller's client holds its lock."""
        view = self._view(user, top)
        with view.lock, self._disk.visiting(user, "empty the view of a job") as files:
            view.empty(files, on_progress)
            files.directory(top, make=True)

    def fill(self, user: User, top: bytes, paths: Sequence[bytes], order: Order) -> Findings:
        """Put the user's copies of these sources into a view, or bring them up to date there.

        Raises NoSpace, and CopyChanged if the caller must request them again.
        """
        view = self._view(user, top)
        with (
            view.lock,
            self._disk.visiting(user, "fill the view of a job") as files,
            self._disk.files(user) as shared,
        ):
            return Filler(self._directory, view, files, shared, order).fill(paths)

    def usage(self) -> list[tuple[str, int, int]]:
        """For the space account: each view's user, its inodes as copies, and its bytes."""
        charges = [(view.user, view.charge) for view in list(self._views.values())]
        return [(user.name, copies_for(size.inodes), size.size_bytes) for user, size in charges]

    def remove_unused(self, newest_s: float) -> None:
        """Remove the views of ended jobs, and of killed jobs that began before ``newest_s``.

        The others are measured, if that is due.
        """
        if not self._knows_earlier_views:
            for user in self._disk.replicas.tree.users():
                for top in self._tops_of(user):
                    self._view(user, top)
            self._knows_earlier_views = True

        for view in list(self._views.values()):
            if view.lock.acquire(blocking=False):
                try:
                    self._remove_if_unused(view, min(newest_s, time.time() - HANDOVER_S))
                    self._measure_if_due(view)
                finally:
                    view.lock.release()

    def _tops_of(self, user: User) -> list[bytes]:
        with self._disk.visiting(user, "list the views of jobs") as files:
            return tops_of_views(files)

    def _remove_if_unused(self, view: View, newest_s: float) -> None:
        with (
            self._disk.visiting(view.user, "remove the view of a job") as files,
            suppress(OSError),  # it is locked, or its user has replaced the lock file
            files.opened(view.top + LOCK_SUFFIX) as lock_fd,
        ):
            if files.status(view.top) is None:
                return
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            link_directories = os.read(lock_fd, _LOCK_FILE_MAX_BYTES).splitlines()
            if link_directories:  # the agent was killed, but the command may still run
                is_young = os.fstat(lock_fd).st_mtime > newest_s
                if is_young or self._is_in_use(view, link_directories):
                    return

            view.empty(files, lambda: None)
            files.rmdir(view.top)

    def _is_in_use(self, view: View, link_directories: list[bytes]) -> bool:
        """Whether a process uses the view, or names one of the links that lead into it."""
        replicas = self._disk.replicas
        used = paths_in_use(replicas.root.path, replicas.use_check.file_system, named=True)
        if replicas.tree.path(view.user, view.top) in used:
            return True

        words = b"\0".join(scan_processes(set(), naming=b"/swarmcache-").words)
        return any(directory in words for directory in link_directories)

    def _measure_if_due(self, view: View) -> None:
        began_s = time.monotonic()
        if began_s < view.measure_at_s:
            return

        with self._disk.visiting(view.user, "measure the view of a job") as files:
            view.measure(files)
        pause_s = _MEASURE_PAUSE_FACTOR * (time.monotonic() - began_s)
        view.measure_at_s = began_s + max(_MEASURE_PAUSE_MIN_S, pause_s)
