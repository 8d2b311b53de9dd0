"""The users' hard links to replicas: who may make one, and how the index is kept in step.

Only a request that has just seen the source may replace a name. Anything else, such as the end of a
download or of a repair, links only what ``fillable`` allows. So it never undoes a later request or
``rm``. A request that waits for such a download checks the source again, and makes its own link.

Changing a link changes the file's ctime, which the index uses to detect modification. So the row is
DOUBTFUL from before the first change until after the last, when it gets the new stamp. A crash in
between costs only a re-hash.

Invariants:

- A user's link leads to a version of the source whose path it mirrors.
- A link that is made or removed here never makes a replica suspect.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import groupby

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.plan import is_version
from swarmcache.engine.layout.object_files import object_name
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import is_of_a_directory
from swarmcache.errors import LocalError
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.confined import status_within
from swarmcache.values.ids import VersionId
from swarmcache.values.paths import parent_of

Seen = tuple[FileVersion, float]  # when a source was that version, by ``time.monotonic``


class UserLinks:
    """The links of one cache directory. Its methods need the store's lock."""

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._index = store.index
        self._tree = store.tree
        self._objects = store.objects
        self.before_new_links: Callable[[User, Sequence[FileVersion]], None] = lambda *_: None

    def fillable(self, user: User, versions: Iterable[FileVersion]) -> list[FileVersion]:
        """Those versions that may be linked for a user although no request has just seen them.

        The name must be free, with nothing but directories above it. Each cached directory that
        shows the name must have this version there, since a later scan may have found it deleted.
        """
        allowed: list[FileVersion] = []
        for directory, alike in groupby(versions, lambda version: parent_of(version.path)):
            copies = self._store.copies.covering(user, directory)
            is_new = self._is_free(user, directory)
            for version in alike:
                path = version.path
                is_listed = all(self._has(each, version) for each in copies if each.shows(path))
                if is_listed and (is_new or self._is_free(user, path)):
                    allowed.append(version)
        return allowed

    def _has(self, cached: CachedDirectory, version: FileVersion) -> bool:
        """Whether a copy lists a version, or has got it as a single file since its last scan."""
        if not (cached.ready and version.version_id in cached.record.extra_replicas):
            return is_version(cached.entry_at(version.path), version)
        replica = self._index.find(version.version_id)
        is_later = replica is not None and replica.created_s > cached.record.scanned_s
        return is_later or is_version(cached.entry_at(version.path), version)

    def _is_free(self, user: User, path: bytes) -> bool:
        try:
            status_within(os.fsencode(user.name) + path, self._store.root.fd)
        except (OSError, ValueError) as error:  # a link or a file on the way has another code
            return isinstance(error, FileNotFoundError)
        return False

    def link_new(self, user: User, versions: Sequence[FileVersion]) -> dict[bytes, LocalError]:
        """Link new replicas, whose rows the caller settles, at free names. Returns the errors."""
        allowed = self.fillable(user, versions)
        objects = {version.path: object_name(version.version_id) for version in allowed}
        self._give_up_hidden(user, objects)
        self.before_new_links(user, allowed)
        return self._tree.link_all(user, objects, self._objects.fd)

    def _give_up_hidden(self, user: User, paths: Iterable[bytes]) -> None:
        """Let no repair restore a link beside these new ones.

        A request compares the files beside a new link with their sources, and misses a hidden one.
        Its client requests that instead; see ``single_files.take_given_up``.
        """
        directories = set(map(parent_of, paths)) if self._store.hidden else ()
        for hidden in self._store.hidden.values():
            if hidden.directory in directories and user in hidden.users:
                hidden.given_up.add(user)
                hidden.users.remove(user)

    @contextmanager
    def linking(self, replica: Replica, users: Sequence[User]) -> Iterator[list[User]]:
        """Let the block link a replica for these users. It adds each success to the yielded list.

        Afterwards the index has the new ctime and a DOUBTFUL replica is WRITTEN. If the index fails
        midway, the replica stays DOUBTFUL and the LocalError is raised.
        """
        if replica.version_id not in self._store.hidden:
            for user in users:
                self._give_up_hidden(user, [replica.path])

        displaced = self._displaced(replica, users)
        with self.restamping_all(displaced):
            former_users = [self._index.links(version_id) for version_id in displaced]
            self._index.doubt(replica.version_id, users)

            linked: list[User] = []
            yield linked

            self._settle(replica, linked)
            for version_id, former in zip(displaced, former_users, strict=True):
                if former:
                    self._outdate_if_unlinked(version_id, former[0])
        self._supersede_earlier(replica)

    @contextmanager
    def unlinking(
        self, replicas: Sequence[Replica], user: User, *, outdated: bool
    ) -> Iterator[None]:
        """Let the block remove or replace a user's links to these replicas.

        ``outdated``: make a replica evictable if that was its last link.
        """
        version_ids = [replica.version_id for replica in replicas]
        with self.restamping_all(version_ids):
            yield
            for version_id in version_ids:
                self._index.unlink(version_id, user)
                if outdated:
                    self._outdate_if_unlinked(version_id, user)

    @contextmanager
    def restamping(self, version_id: VersionId) -> Iterator[bool]:
        """Let the block add or remove names of a replica. Yields whether that is trusted."""
        replica = self._store.checked(version_id, even_leaving=True)
        if replica is None:
            with self._keeping_check(version_id):
                yield False
            return

        self._index.doubt(version_id)
        try:
            yield True
        finally:
            self._settle(replica)

    @contextmanager
    def _keeping_check(self, version_id: VersionId) -> Iterator[None]:
        """Let the block change the ctime of a replica without spoiling a check that is running."""
        checking = self._store.checking
        before = checking.get(version_id)
        if before is None or before != self._objects.stamp(version_id):
            yield
            return

        yield
        after = self._objects.stamp(version_id)
        if after is not None and after.same_but_for_ctime(before):
            checking[version_id] = after

    @contextmanager
    def restamping_all(self, version_ids: Iterable[VersionId]) -> Iterator[None]:
        with ExitStack() as stack:
            for version_id in version_ids:
                stack.enter_context(self.restamping(version_id))
            yield

    def _displaced(self, replica: Replica, users: Sequence[User]) -> list[VersionId]:
        """The other versions whose links these users' new links replace.

        Only those are changed, because a source that changes often has many versions.
        """
        linked = {self._tree.linked_inode(user, replica.path) for user in users}
        versions = self._index.versions_of(replica.path).items()
        ids = {version_id for version_id, inode in versions if inode in linked}
        return sorted(ids - {replica.version_id})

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

    def _outdate_if_unlinked(self, version_id: VersionId, last_user: User) -> None:
        """Mark a replica without links as outdated, and make it evictable once it is not open.

        All its users now have another version, so no job is about to open it. Until then it
        belongs to its last user.
        """
        if self._index.links(version_id) or self._index.find(version_id) is None:
            return

        old_s = self._store.newest_evictable_s() - 1  # a disk may round times up
        self._objects.set_read(version_id, old_s)
        self._store.uses.forget(version_id)
        self._index.retire(version_id, last_user, old_s)
        self._index.outdated.mark([version_id], superseded=False)
        self._store.hooks.evictions.outdated(version_id)
