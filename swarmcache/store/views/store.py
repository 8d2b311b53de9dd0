"""The views on one disk, from their creation to their removal.

The files that a killed job has written stay in a view of another name, and are charged like one.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.layout.user_tree import User
from swarmcache.store.building.disk import Disk
from swarmcache.store.files.open_paths import paths_in_use
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.charges import Totals, Usage
from swarmcache.store.records.killed import set_aside, was_told_before
from swarmcache.store.records.written import Role
from swarmcache.store.views.filling import FillResult, ViewFiller
from swarmcache.store.views.merging import FillOptions
from swarmcache.store.views.view import View, tops_of_killed, tops_of_views
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.process_scan import scan_processes
from swarmcache.values.ids import DirectoryId
from swarmcache.values.locations import KILLED_PREFIX
from swarmcache.values.views import (
    HANDOVER_S,
    LOCK_FILE_MAX_BYTES,
    LOCK_SUFFIX,
    links_in_lock,
)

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
        self._totals = Totals()
        self._knows_earlier_views = False
        self._disk.replicas.views = self

    def _view(self, user: User, top: bytes) -> View:
        return self._views.setdefault((user, top), View(self._disk, user, top, self._totals))

    def reset(self, user: User, top: bytes, on_progress: Callable[[], None]) -> None:
        """Make a view an empty directory. The caller's client holds its lock."""
        view = self._view(user, top)
        with view.lock, self._disk.visiting(user, "empty the view of a job") as files:
            self._empty(view, files, on_progress)
            files.directory(top, make=True)

    def _empty(self, view: View, files: UserFiles, on_progress: Callable[[], None]) -> None:
        """Empty a view. The files that it has shared with other views are theirs from now on."""
        trees = view.trees
        if not self._keep_written(view, files, on_progress):
            view.empty(files, on_progress)
        payers = [other for other in list(self._views.values()) if other.trees & trees]
        with _transferring(payers, view.charge.linked):
            view.charge.clear()

    def _keep_written(self, view: View, files: UserFiles, on_progress: Callable[[], None]) -> bool:
        """Reduce a killed job's view to what that has written, and rename it if anything is left.

        Returns whether it is renamed.
        """

        def remove_unwritten(roles: dict[bytes, Role]) -> None:
            kept = (path for path, role in roles.items() if role in (Role.WRITTEN, Role.RECORD))
            view.empty(files, on_progress, {view.top + b"/" + path for path in kept})

        if files.status(view.top) is None:
            return False
        with closing_fd(os.dup(files.directory(b""))) as user_fd:
            name = set_aside(view.top[1:], user_fd, view.user.uid, remove_unwritten, on_progress)
        if name:
            self._view(view.user, b"/" + name).measure(files)
        return bool(name)

    def tops(self, user: User) -> list[bytes]:
        """The user's views, and the directories of that user's killed jobs."""
        with self._disk.visiting(user, "list the views of jobs") as files:
            return [*tops_of_views(files), *tops_of_killed(files)]

    def killed(self, only: User | None) -> list[View]:
        """The directories of one user's killed jobs, or of all users'."""
        users = [only] if only else self._disk.replicas.tree.users()
        views = (self._view(user, top) for user in users for top in self.tops(user))
        return list(filter(_is_killed, views))

    def size_bytes(self, view: View) -> int:
        """What one of ``killed`` takes of the disk."""
        with view.lock:
            self._measure_if_due(view)
        return view.charge.total.size_bytes

    def remove_killed(self, view: View) -> bool:
        """Remove one of ``killed``, and return whether it is gone."""
        with view.lock, self._disk.visiting(view.user, "remove a killed job's files") as files:
            view.empty(files, lambda: None)
            view.measure(files)
            return files.rmdir(view.top)

    def remove_told(self, until_s: float) -> None:
        """Remove the files of killed jobs of which their users were told before this time."""
        for view in self.killed(None):
            with self._disk.visiting(view.user, "examine a killed job's files") as files:
                has_expired = was_told_before(until_s, view.top[1:], files.directory(b""))
            if has_expired:
                self.remove_killed(view)

    def fill(
        self, user: User, top: bytes, paths: Sequence[bytes], options: FillOptions
    ) -> FillResult:
        """Put the user's copies of these sources into a view, or bring them up to date there.

        Raises NoSpace, and CopyChanged if the caller must request them again.
        """
        view = self._view(user, top)
        with (
            view.lock,
            self._disk.visiting(user, "fill the view of a job") as files,
            self._disk.files(user) as shared,
        ):
            return ViewFiller(self._directory, view, files, shared, options).fill(paths)

    def usage(self) -> list[Usage]:
        """For the space account: what each user's views are charged."""
        return self._totals.usage()

    def check(self) -> None:
        """Compare the running totals with a recount, while no other thread changes a view."""
        self._totals.check((view.user.name, view.charge.total) for view in self._views.values())

    def have_directory(self, user: User, root: bytes) -> bool:
        return bool(self._with_directory(user, root))

    def transferring(self, user: User, root: bytes, size: Size) -> AbstractContextManager[None]:
        """Charge the views that have a directory for the files that the block takes from it."""
        return _transferring(self._with_directory(user, root), size)

    def _with_directory(self, user: User, root: bytes) -> list[View]:
        with self._disk.visiting(user, "examine the views of jobs") as files:
            tops = [top for top in tops_of_views(files) if files.status(top + root)]
        return [self._view(user, top) for top in tops]

    def have(self, replica: Replica) -> bool:
        """Whether a view was given a replica."""
        return bool(self._with_replica(replica))

    def charge_for(self, replica: Replica) -> None:
        """Charge the views that were given a replica for its file, which has lost its row."""
        with _transferring(self._with_replica(replica), Size(replica.stored_bytes, 1)):
            pass

    def charge_for_copy(self, directory_id: DirectoryId, size: Size) -> None:
        """Charge the views that have links into a copy for its files, since that is gone."""
        payers = [view for view in list(self._views.values()) if directory_id in view.trees]
        with _transferring(payers, size):
            pass

    def _with_replica(self, replica: Replica) -> list[View]:
        inode, version_id = replica.stamp.inode, replica.version_id
        return [
            view for view in list(self._views.values()) if view.replicas.get(inode) == version_id
        ]

    def remove_unused(self, newest_s: float) -> None:
        """Remove the views of ended jobs, and of killed jobs that began before ``newest_s``.

        The others are measured, if that is due.
        """
        if not self._knows_earlier_views:
            for user in self._disk.replicas.tree.users():
                for top in self.tops(user):
                    self._view(user, top)
            self._knows_earlier_views = True

        for view in list(self._views.values()):
            if view.lock.acquire(blocking=False):
                try:
                    if _is_killed(view):
                        self._forget_if_gone(view)
                    else:
                        self._remove_if_unused(view, min(newest_s, time.time() - HANDOVER_S))
                    self._measure_if_due(view)
                finally:
                    view.lock.release()

    def _forget_if_gone(self, view: View) -> None:
        with self._disk.visiting(view.user, "examine a killed job's files") as files:
            if files.status(view.top) is None:
                self._views.pop((view.user, view.top), None)
                view.charge.clear()

    def _remove_if_unused(self, view: View, newest_s: float) -> None:
        with (
            self._disk.visiting(view.user, "remove the view of a job") as files,
            suppress(OSError),  # it is locked, or its user has replaced the lock file
            files.opened(view.top + LOCK_SUFFIX) as lock_fd,
        ):
            if files.status(view.top) is None:
                return
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            link_directories = links_in_lock(os.read(lock_fd, LOCK_FILE_MAX_BYTES))
            if link_directories:  # the agent was killed, but the command may still run
                is_young = os.fstat(lock_fd).st_mtime > newest_s
                if is_young or self._is_in_use(view, link_directories):
                    return

            self._empty(view, files, lambda: None)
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
        if began_s < view.measure_at_s and not view.charge.is_estimate:
            return

        with self._disk.visiting(view.user, "measure the view of a job") as files:
            view.measure(files)
        pause_s = _MEASURE_PAUSE_FACTOR * (time.monotonic() - began_s)
        view.measure_at_s = began_s + max(_MEASURE_PAUSE_MIN_S, pause_s)


def _is_killed(view: View) -> bool:
    return view.top.startswith(b"/" + KILLED_PREFIX)


@contextmanager
def _transferring(payers: Sequence[View], size: Size) -> Iterator[None]:
    """Divide a charge among views, until a measurement after the block shows who has what."""
    with ExitStack() as stack:
        for view in payers if size != NOTHING else ():
            share = Size(-(-size.size_bytes // len(payers)), -(-size.inodes // len(payers)))
            stack.enter_context(view.charge.transferring(share))
        yield
