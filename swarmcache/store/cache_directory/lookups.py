"""Finds the replicas of one cache directory for users, and gives them their links.

Invariant: a path that ``lookup`` or ``Partial.publish`` returns is a link to a file whose every
chunk was verified and which has not been modified since. This holds through any crash.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.control import ReplicaPlace
from swarmcache.errors import DiskFailed, LocalError
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import link_replica
from swarmcache.store.replicas.uses import PathUses
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)


class Lookups:
    """Answers the requests of users for single files. Thread-safe."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._store = store = registry.replicas
        self._root, self._index, self._tree = store.root, store.index, store.tree
        self._objects, self._uses = store.objects, store.uses
        self._path_uses = PathUses()

    def lookup(self, version: FileVersion, user: User, seen_s: float | None = None) -> str | None:
        """The path of the user's link to a verified replica; None if there is no such replica.

        Creates a missing link, and quarantines a replica that was modified. ``seen_s``: when the
        source was seen to be this version (``time.monotonic``); by default now.

        Raises SourceChanged if the user was given a version that was seen later, CacheDirUnusable
        if the link cannot be created, LocalError if the disk fails.
        """
        seen_s = time.monotonic() if seen_s is None else seen_s
        version_id = version.version_id
        found = self._index.find_for(version_id, user)
        if found is None:
            return None
        if not self._uses.note_used(version_id, time.time()):
            return None  # it is being evicted

        replica, linked = found
        path = self._tree.path(user, version.path)
        # A plain hit needs no lock: the replica is verified, and the user's link is in place.
        ready = linked and replica.trusted and self._path_uses.note(path, version_id, seen_s)
        if not (ready and self._is_in_place(path, replica.stamp, version)):
            # Otherwise an unmounted disk would look as if its files had been deleted.
            self._root.check_mounted()
            with self._store.lock:
                checked = self._store.checked(version_id)
                if checked is None:
                    return None
                with self._path_uses.changing(path, version_id, seen_s):
                    _, failed = link_replica(self._registry, checked, [user], (version, seen_s))
            if failed:
                raise failed[user.uid]
        return os.fsdecode(path)

    def _is_in_place(self, path: bytes, stamp: Stamp, version: FileVersion) -> bool:
        """Whether the user's link leads to the unmodified replica, which has the right mode."""
        status = self._root.status_with(path, stamp)
        return status is not None and self._objects.has_attributes(status, version)

    def lookup_many(
        self, versions: Sequence[FileVersion], user: User, seen_s: float | None = None
    ) -> list[str | None]:
        """Batched ``lookup``; a file whose lookup fails gives None. Raises DiskFailed."""
        seen_s = time.monotonic() if seen_s is None else seen_s
        version_ids = [version.version_id for version in versions]
        ready = self._index.find_ready(version_ids, user)
        # Often most files are absent; avoid a query for each of them.
        listed = self._index.listed_among([key for key in version_ids if key not in ready])
        return [
            self._ready_path(version, user, ready, seen_s)
            if version.version_id in ready or version.version_id in listed
            else None
            for version in versions
        ]

    def _ready_path(
        self, version: FileVersion, user: User, ready: dict[VersionId, Stamp], seen_s: float
    ) -> str | None:
        """Look up one file of ``lookup_many``, with a full ``lookup`` only if that is needed.

        ``ready``: the stamps of the verified replicas that the user has links to, by version id.
        """
        version_id = version.version_id
        stamp = ready.get(version_id)
        try:
            if stamp is None:
                return self.lookup(version, user, seen_s)
            if not self._uses.note_used(version_id, time.time()):
                return None  # it is being evicted
            path = self._tree.path(user, version.path)
            noted = self._path_uses.note(path, version_id, seen_s)
            if noted and self._is_in_place(path, stamp, version):
                return os.fsdecode(path)
            return self.lookup(version, user, seen_s)
        except DiskFailed:
            raise
        except LocalError as error:
            log.info("cannot look up a copy: %s", error)
            return None

    def source_of(self, copy: FileVersion) -> FileVersion | None:
        """The source version of a user's link to a replica; None for any other file."""
        if not copy.path.startswith(self._root.path + b"/"):
            return None
        path = b"/" + copy.path[len(self._root.path) + 1 :].partition(b"/")[2]
        for version_id in self._index.versions_of(path):
            replica = self._index.find(version_id)
            if replica is not None and self._root.leads_to(copy.path, replica.stamp):
                found = self._objects.manifest(version_id)
                return None if found is None else found[0]
        return None

    def user_path(self, version: FileVersion, user: User) -> str:
        """Where the user's copy is or would be. Raises CacheDirUnusable."""
        return os.fsdecode(self._tree.path(user, version.path))

    def place(self, version_id: VersionId, user: str) -> ReplicaPlace | None:
        """Where the replica is for the named user; None if there is no valid one.

        Creates no link and does not count as use. Quarantines a modified replica. Raises
        CacheDirUnusable for a name that cannot be a directory name.
        """
        directory = self._tree.directory(User(-1, user))
        self._root.check_mounted()
        if (found := self._registry.packs.find(version_id)) is not None:
            return ReplicaPlace(directory, found[0].ready and found[0].record.user.name == user)
        with self._store.lock:
            if self._uses.leaving(version_id) or self._store.checked(version_id) is None:
                return None
            linked = any(user == owner.name for owner in self._index.links(version_id))
        return ReplicaPlace(directory, linked)

    def renew(self, version_id: VersionId) -> bool:
        """Mark a replica as used now; False if there is no valid one. Raises LocalError."""
        self._root.check_mounted()
        with self._store.lock:
            if self._store.checked(version_id) is None:
                return self._registry.packs.find(version_id) is not None
            self._index.outdated.clear(version_id)
            return self._uses.note_used(version_id, time.time())
