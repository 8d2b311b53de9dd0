"""Removes and replaces files in a user's directory, keeping the index in step.

A directory is replaced by an atomic exchange. Its replacement is prepared *aside*, below a hidden
path of the copy's user. The old directory ends up there, and is removed a little later.
"""

from __future__ import annotations

import os
import secrets
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from swarmcache.base.copies import REPLACED_DIRECTORY, was_written
from swarmcache.base.locations import ASIDE_PREFIX
from swarmcache.base.paths import is_within, with_ancestors
from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.user_files import UserFiles, is_directory
from swarmcache.storage.fs.disk_calls import Stamp
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.records.record import CachedDirectory, Listing, Record, Scope
from swarmcache.storage.replicas.replica_store import ReplicaStore
from swarmcache.storage.replicas.user_links import UserLinks

# A path lookup that was within a directory when that was replaced goes on in the old one, so the
# old one stays this long. It takes microseconds, unless its process is waiting for a CPU.
REPLACED_KEPT_S = 3.0


class Remover:
    """Removes and replaces paths that may be links to replicas, on one disk.

    Thread-safe. Methods raise OSError and LocalError.
    """

    def __init__(self, replicas: ReplicaStore, links: UserLinks) -> None:
        self.replicas = replicas
        self._links = links
        # Below each ``aside_path`` that may exist: the paths that a job may still be looking at,
        # with the monotonic time since which they are out of its way; None until they are.
        self._aside_s: dict[tuple[User, bytes], dict[bytes, float | None]] = {}
        self._aside_lock = threading.Lock()

    def replica_at(self, path: bytes, status: os.stat_result | None) -> bytes | None:
        """The version id of the replica, if the file at a path is a link to one."""
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_nlink < 2:
            return None
        inode = Stamp.of(status).inode
        versions = self.replicas.index.versions_of(path).items()
        return next(
            (version_id for version_id, replica_inode in versions if replica_inode == inode), None
        )

    def is_link(self, files: UserFiles, path: bytes) -> bool:
        """Whether the user's file at a path is a link to a replica."""
        return self.replica_at(path, files.status(path)) is not None

    def remove_copy(
        self,
        files: UserFiles,
        cached: CachedDirectory,
        others: Sequence[CachedDirectory],
        discard: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Remove a copy with what jobs added, except for replicas and what ``others`` own.

        What jobs added within another directory's copy stays with that one. ``discard``: see
        ``erase``.
        """
        record = cached.record
        roots = [other.record.root for other in others if other.record.scope is Scope.DIRECTORY]

        def stays(path: bytes) -> bool:
            status = files.status(path)
            if status is None or self.replica_at(path, status) or any(o.owns(path) for o in others):
                return True
            if any(is_within(path, root) for root in roots):
                return not cached.owns(path)
            added = status.st_ctime >= record.created_s - 1  # file times lag behind the clock
            return not (added or is_directory(status) or cached.owns(path))

        self.erase(files, record.user, aside_path(record))
        if record.scope is Scope.SELECTION:
            for path in map(record.path_of, reversed(record.leftovers)):
                if not stays(path) and not files.rmdir(path):
                    files.unlink(path)
            self._remove_entries(files, record, cached.listing, stays)
        else:
            self.erase(files, record.user, record.root, stays, discard)

        # Remove the parents that have become empty.
        for path in with_ancestors(record.root):
            if any(other.owns(path) for other in others):
                break
            files.rmdir(path)

    def remove_plain_files(self, files: UserFiles, record: Record) -> None:
        """Remove what the daemon has written for a copy whose snapshot is lost."""

        def stays(path: bytes) -> bool:
            status = files.status(path)
            foreign = status is None or status.st_uid != os.geteuid() or files.is_of_job(status)
            return foreign or bool(self.replica_at(path, status))

        self.erase(files, record.user, record.root, stays)

    def _remove_entries(
        self, files: UserFiles, record: Record, listing: Listing, stays: Callable[[bytes], bool]
    ) -> None:
        """Remove the listed files of a selection, and the directories that become empty."""
        for index in reversed(range(len(listing.firsts))):
            for entry in reversed(listing.segment(index).values()):
                if not stays(path := record.path_of(entry.name)):
                    (files.rmdir if entry.kind is Kind.DIRECTORY else files.unlink)(path)

    def erase(
        self,
        files: UserFiles,
        user: User,
        top: bytes,
        stays: Callable[[bytes], bool] | None = None,
        discard: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Remove a file or a directory with its content, except what ``stays``. Raises OSError.

        ``discard`` is offered each directory first, and returns whether it has taken it whole.
        """
        directories: list[bytes] = []

        def remove(path: bytes, directory: bool) -> None:
            if stays is not None and stays(path):
                return
            if directory:
                directories.append(path)
            elif stays is None and (version_id := self.replica_at(path, files.status(path))):
                self._unlink_replica(version_id, user)
            else:
                files.unlink(path)

        def descend(path: bytes) -> bool:
            return discard is None or not discard(path)

        top_is_directory = is_directory(files.status(top))
        if top_is_directory and not descend(top):
            return
        remove(top, top_is_directory)
        for found in files.walk(top, descend):
            remove(*found)
        for path in reversed(directories):
            files.rmdir(path)

    def _unlink_replica(self, version_id: bytes, user: User) -> None:
        """Remove a user's link to a replica, and their pin.

        The replica stays for other users and nodes, first in line for eviction.
        """
        with self.replicas.lock:
            if replica := self.replicas.index.find(version_id):
                self.replicas.index.unpin(version_id, user.uid)
                self._links.unlink(replica, user, outdated=True)

    def remove_one(self, files: UserFiles, user: User, path: bytes) -> None:
        """Remove a file, a link or an empty directory."""
        status = files.status(path)
        if is_directory(status):
            files.rmdir(path)
        elif version_id := self.replica_at(path, status):
            self._unlink_replica(version_id, user)
        else:
            files.unlink(path)

    def replace(self, files: UserFiles, user: User, path: bytes, scratch: str) -> None:
        """Rename a scratch file to a path, even over a link to a replica.

        With ``keeps_replaced``, a file that a job has written is kept in ``REPLACED_DIRECTORY``.
        """
        with self.replicas.lock, self._replacing(files, user, [path]):
            status = files.status(path) if self.replicas.objects.keeps_replaced else None
            if status is not None and files.is_of_job(status) and was_written(status):
                with files.new_hard_link(path) as changed:
                    files.rename(changed, b"/" + REPLACED_DIRECTORY + path)
            files.rename(scratch, path)

    def _swap_in(self, files: UserFiles, user: User, path: bytes, aside: bytes) -> None:
        """Exchange ``aside`` and ``path``.

        In the tree that is swapped out, links to replicas become symbolic links to their sources.
        """
        found = [path, *(below for below, _ in files.walk(path, lambda _: True))]
        linked = [name for name in found if self.is_link(files, name)]
        with self.replicas.lock, self._replacing(files, user, linked):
            files.exchange(aside, path)
            for link in linked:
                with files.new_symlink(link) as scratch:
                    files.rename(scratch, aside + link[len(path) :])

    def link_to_original(
        self, files: UserFiles, record: Record, path: bytes, source: bytes
    ) -> None:
        """Replace anything in a copy by a link to its source, which is always whole and current."""
        with files.new_symlink(source) as scratch:
            if not is_directory(files.status(path)):
                self.replace(files, record.user, path, scratch)
                return
            with self._aside(files, record) as aside:
                files.rename(scratch, aside)
                self._swap_in(files, record.user, path, aside)

    def make_skeleton(
        self, files: UserFiles, record: Record, path: bytes, entries: Iterable[Entry]
    ) -> None:
        """Replace a file or link by a directory in which these entries link to their sources.

        A link to a directory that becomes a directory thus keeps the names below it throughout.
        """
        with self._aside(files, record) as aside:
            files.directory(aside, make=True)
            for entry in entries:
                place = aside + record.path_of(entry.name)[len(path) :]
                if entry.kind is Kind.DIRECTORY:
                    files.directory(place, make=True)
                else:
                    with files.new_symlink(entry.real_path(record.root)) as scratch:
                        files.rename(scratch, place)
            self._swap_in(files, record.user, path, aside)

    @contextmanager
    def _aside(self, files: UserFiles, record: Record) -> Iterator[bytes]:
        """Yield an unused path aside. A later ``clear_aside`` removes what is left there."""
        top = aside_path(record)
        aside = top + b"/" + secrets.token_hex(8).encode()
        with self._aside_lock:
            paths = self._aside_s.setdefault((record.user, top), {})
            paths[aside] = None
        try:
            yield aside
        finally:
            with self._aside_lock:
                paths[aside] = time.monotonic()

    def expect_aside(self, record: Record) -> None:
        """Have ``clear_aside`` look for what an earlier daemon may have left aside for a copy."""
        with self._aside_lock:
            self._aside_s.setdefault((record.user, aside_path(record)), {})

    def asides(self) -> list[tuple[User, bytes]]:
        """Where ``clear_aside`` may have work to do. Does not block."""
        return list(self._aside_s)

    def clear_aside(self, files: UserFiles, user: User, top: bytes) -> None:
        """Remove what was replaced in a copy, except within ``REPLACED_KEPT_S``."""
        found = [path for path, _ in files.walk(top, lambda _: False)]
        with self._aside_lock:
            paths = self._aside_s.get((user, top), {})
            for path, since_s in list(paths.items()):
                if since_s is not None and time.monotonic() >= since_s + REPLACED_KEPT_S:
                    del paths[path]
            going = [path for path in found if path not in paths]
        for path in going:
            self.erase(files, user, path)
        with self._aside_lock:  # so that no new path is being made in it
            if not self._aside_s.get((user, top)):
                files.rmdir(top)
                self._aside_s.pop((user, top), None)

    def _replacing(
        self, files: UserFiles, user: User, paths: Iterable[bytes]
    ) -> AbstractContextManager[None]:
        """A context in which to replace paths, so that the index forgets their replica links.

        The user's pins on those replicas are removed at once.
        """
        ids = filter(None, (self.replica_at(path, files.status(path)) for path in paths))
        replicas = list(filter(None, map(self.replicas.index.find, ids)))
        for replica in replicas:
            self.replicas.index.unpin(replica.version_id, user.uid)
        return self._links.replacing(replicas, user, outdated=True)


def aside_path(record: Record) -> bytes:
    """The hidden directory, within the user's, for what is swapped into or out of a copy."""
    return f"/{ASIDE_PREFIX}{record.directory_id.hex()[:32]}".encode()
