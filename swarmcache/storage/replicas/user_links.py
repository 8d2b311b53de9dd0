"""Creates and removes users' hard links to replicas, keeping the index in step.

Changing a link changes the file's ctime, which the index uses to detect modification. So the row is
DOUBTFUL from before the first change until after the last, when it gets the new stamp. A crash in
between costs only a re-hash.

Invariant: a user's link leads to a version of the source whose path it mirrors.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain

from swarmcache.chunks import FileVersion
from swarmcache.errors import CacheDirUnusable, LocalError
from swarmcache.storage.fs.disk_calls import disk_errors, unlink_if_there
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.index.rows import Replica, Trust
from swarmcache.storage.layout.object_files import object_name
from swarmcache.storage.replicas.replica_store import ReplicaStore

Seen = tuple[FileVersion, float]  # when a source was that version, by ``time.monotonic``


class UserLinks:
    """The links of one cache directory. ``link`` and ``unlink`` need the store's lock."""

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._index = store.index
        self._tree = store.tree
        self._objects = store.objects
        self._scratch_fd = store.partials.fd  # on the same file system, and private to the daemon
        self.newest_evictable_s: Callable[[], float] = time.time  # ``Evictor`` sets it
        self.on_outdated: Callable[[bytes], None] = lambda version_id: None
        self._half_linked: set[str] = set()  # scratch links that a disk failure may have left
        # Prepares cached directories for a link, and returns the inodes that the link may replace.
        # See ``single_files.make_way``.
        self.displace: Callable[[User, Replica, Seen | None], list[int]] = lambda *_: []

    def make_directories(self, path: bytes, user: User) -> None:
        """Create the parent directories of a user's path, unlinking obsolete copies in the way."""
        self._put(path, user, lambda: self._tree.make_directories(user, path))

    def link(
        self,
        replica: Replica,
        users: Sequence[User],
        seen: Seen | None = None,
    ) -> tuple[dict[int, str], dict[int, LocalError]]:
        """Link an object for these users; returns the paths and the errors, each by uid.

        With ``seen``, it also corrects the object's mode. Afterwards the index has the new
        ctime and a DOUBTFUL replica is WRITTEN. If the index fails midway, the replica stays
        DOUBTFUL and the LocalError is raised. With ``seen``, a user whose copy of a directory has
        a later state of the path gets SourceChanged.
        """
        version_id = replica.version_id
        paths: dict[int, str] = {}
        failed: dict[int, LocalError] = {}
        displaced = self._doubt_displaced(replica, users)
        former_users = [self._index.links(other.version_id) for other in displaced]
        self._index.doubt(version_id, users)

        if seen is not None:
            self._objects.correct_mode(seen[0])
        for user in users:
            try:
                paths[user.uid] = self._link_one(replica, user, seen)
            except LocalError as error:
                failed[user.uid] = error

        self._settle(replica, [user for user in users if user.uid in paths])
        for other, former in zip(displaced, former_users, strict=True):
            if former and not self._index.links(other.version_id):
                self._outdated(other, former[0])
            self._settle(other)
        return paths, failed

    def unlink(self, replica: Replica, user: User, *, outdated: bool = False) -> None:
        """Remove one user's link. ``outdated``: if it was the last, make the replica evictable."""
        with self.replacing([replica], user, outdated=outdated):
            self._tree.unlink(user, replica.path, replica.stamp.inode)

    @contextmanager
    def replacing(
        self, replicas: Sequence[Replica], user: User, *, outdated: bool
    ) -> Iterator[None]:
        """``unlink`` for links that the block itself removes or replaces."""
        settled = [self._store.checked(replica.version_id) for replica in replicas]
        for replica in replicas:
            self._index.doubt(replica.version_id)
        yield
        for replica, checked in zip(replicas, settled, strict=True):
            self._index.unlink(replica.version_id, user)
            if checked is not None:
                if outdated and not self._index.links(replica.version_id):
                    self._outdated(checked, user)
                self._settle(checked)

    @contextmanager
    def restamping(self, version_id: bytes) -> Iterator[None]:
        """Let the block add or remove a link that the index does not list."""
        replica = self._store.checked(version_id)
        if replica is None:
            yield
            return

        self._index.doubt(version_id)
        try:
            yield
        finally:
            self._settle(replica)

    def clear_scratch(self) -> None:
        """Remove the scratch links that a disk error in ``link`` left. Raises LocalError."""
        with self._store.lock, disk_errors("remove a scratch link"):
            for name in list(self._half_linked):
                unlink_if_there(name, self._scratch_fd)
                self._half_linked.discard(name)

    def _doubt_displaced(self, replica: Replica, users: Sequence[User]) -> list[Replica]:
        """Mark DOUBTFUL, and return, the other versions whose links these users' new links replace.

        Only those, because a source that changes often has many versions.
        """
        linked = {self._tree.linked_inode(user, replica.path) for user in users}
        versions = self._index.versions_of(replica.path).items()
        ids = {version_id for version_id, inode in versions if inode in linked}
        checked = [
            self._store.checked(version_id) for version_id in sorted(ids - {replica.version_id})
        ]
        others = [other for other in checked if other is not None]
        for other in others:
            self._index.doubt(other.version_id)
        return others

    def _settle(self, replica: Replica, linked: Sequence[User] = ()) -> None:
        """Record the ctime after a change of links. Raises LocalError if more than that changed."""
        stamp = self._objects.restamp(replica)
        trust = max(replica.trust, Trust.WRITTEN)
        self._index.settle(replica.version_id, stamp, trust, linked)

    def _outdated(self, replica: Replica, last_user: User) -> None:
        """Make a superseded replica evictable as soon as no process has it open.

        All its users now have another version, so no job is about to open it. Until then it
        belongs to its last user.
        """
        old_s = self.newest_evictable_s() - 1  # a disk may round times up
        self._objects.set_read(replica.version_id, old_s)
        self._store.uses.forget(replica.version_id)
        self._index.retire(replica.version_id, last_user, old_s)
        self.on_outdated(replica.version_id)

    def _link_one(self, replica: Replica, user: User, seen: Seen | None) -> str:
        """Create one user's link, in place of any other version, and return its path."""
        path = self._tree.path(user, replica.path)
        scratch = replica.version_id.hex() + ".link"
        self.clear_scratch()
        displaced = self.displace(user, replica, seen)
        self._half_linked.add(scratch)
        self._put(
            replica.path,
            user,
            lambda: self._tree.link(
                user,
                replica.path,
                (object_name(replica.version_id), self._objects.fd),
                (scratch, self._scratch_fd),
                [*self._index.versions_of(replica.path).values(), *displaced],
            ),
        )
        self._half_linked.discard(scratch)
        return os.fsdecode(path)

    def _put(self, path: bytes, user: User, put: Callable[[], None]) -> None:
        """Run ``put``, which creates the user's entry for ``path``. If a file at the source has
        become a directory or the reverse, the obsolete copies are unlinked and ``put`` is retried.
        """
        try:
            put()
        except CacheDirUnusable:
            if not self._make_way(path, user):
                raise
            put()

    def _make_way(self, path: bytes, user: User) -> bool:
        """Unlink the user's copies of files above or below ``path``, which can no longer exist at
        the source. Returns whether there were any."""
        names = path.split(b"/")
        above = [b"/".join(names[:depth]) for depth in range(2, len(names))]
        made = False
        with self._store.lock:
            replicas = map(self._index.find, chain(*map(self._index.versions_of, above)))
            below = self._index.entries(path + b"/", name=user.name, uid=user.uid)
            linked = (entry.replica for page in below for entry in page if entry.links)
            for replica in chain(replicas, linked):
                if replica is not None and not self._store.uses.held(replica.version_id):
                    self.unlink(replica, user)
                    made = True
        return made
