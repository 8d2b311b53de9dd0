"""Keeps the index in step while users' hard links to replicas are made and removed.

Changing a link changes the file's ctime, which the index uses to detect modification. So the row is
DOUBTFUL from before the first change until after the last, when it gets the new stamp. A crash in
between costs only a re-hash.

Invariant: a user's link leads to a version of the source whose path it mirrors.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.index.rows import Replica, Trust
from swarmcache.engine.store.replicas.replica_store import ReplicaStore
from swarmcache.engine.wire.snapshot import is_of_a_directory
from swarmcache.values.ids import VersionId

Seen = tuple[FileVersion, float]  # when a source was that version, by ``time.monotonic``


class UserLinks:
    """The links of one cache directory. Its contexts need the store's lock."""

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._index = store.index
        self._tree = store.tree
        self._objects = store.objects

    @contextmanager
    def linking(self, replica: Replica, users: Sequence[User]) -> Iterator[list[User]]:
        """Let the block link a replica for these users. It adds each success to the yielded list.

        Afterwards the index has the new ctime and a DOUBTFUL replica is WRITTEN. If the index fails
        midway, the replica stays DOUBTFUL and the LocalError is raised.
        """
        displaced = self._doubt_displaced(replica, users)
        former_users = [self._index.links(other.version_id) for other in displaced]
        self._index.doubt(replica.version_id, users)

        linked: list[User] = []
        yield linked

        self._settle(replica, linked)
        for other, former in zip(displaced, former_users, strict=True):
            if former and not self._index.links(other.version_id):
                self._outdated(other, former[0])
            self._settle(other)
        self._supersede_earlier(replica)

    @contextmanager
    def unlinking(
        self, replicas: Sequence[Replica], user: User, *, outdated: bool
    ) -> Iterator[None]:
        """Let the block remove or replace a user's links to these replicas.

        ``outdated``: make a replica evictable if that was its last link.
        """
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
    def restamping(self, version_id: VersionId) -> Iterator[None]:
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

    def _supersede_earlier(self, replica: Replica) -> None:
        """Mark the earlier versions of a replica's source, also those that users still have."""
        others = self._index.versions_of(replica.path).keys() - {replica.version_id}
        if others:
            others -= self._index.outdated.superseded_at(replica.path)
        stored = self._objects.manifest(replica.version_id) if others else None
        if stored is None or is_of_a_directory(successor := stored[0]):
            return

        manifests = filter(None, map(self._objects.manifest, others))
        earlier = [other.version_id for other, _ in manifests if successor.succeeds(other)]
        self._index.outdated.mark(earlier, superseded=True)

    def _settle(self, replica: Replica, linked: Sequence[User] = ()) -> None:
        """Record the ctime after a change of links. Raises LocalError if more than that changed."""
        stamp = self._objects.restamp(replica.version_id, replica.stamp, replica.path)
        trust = max(replica.trust, Trust.WRITTEN)
        self._index.settle(replica.version_id, stamp, trust, linked)

    def _outdated(self, replica: Replica, last_user: User) -> None:
        """Mark a replica as outdated, and make it evictable as soon as no process has it open.

        All its users now have another version, so no job is about to open it. Until then it
        belongs to its last user.
        """
        old_s = self._store.newest_evictable_s() - 1  # a disk may round times up
        self._objects.set_read(replica.version_id, old_s)
        self._store.uses.forget(replica.version_id)
        self._index.retire(replica.version_id, last_user, old_s)
        self._index.outdated.mark([replica.version_id], superseded=False)
        self._store.hooks.evictions.outdated(replica.version_id)
