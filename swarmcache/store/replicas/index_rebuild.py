"""Reconciles the index with the disk, in the background after every start.

After a crash of the daemon there is nothing to do. After a power cut the last rows may be missing,
and a lost index is rebuilt entirely. Only names, times and manifest headers are read, so the new
rows are DOUBTFUL until they are hashed (by ``ReplicaChecks.recover_undurable``, or a ``get`` of
that file).

The work is done in slices, and the lock is held only to update rows, so the daemon keeps serving.

Invariant: only what could never be served is removed: an object without a manifest, a manifest
without an object, a mismatched pair, or a row without both. Users' links to it are removed too,
since they would block the next copy.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from swarmcache.chunks import sparse_data_bytes
from swarmcache.engine.layout.manifest_files import (
    MANIFEST_MAGIC,
    SUFFIX,
    decode_header,
    is_pack,
    manifest_in,
)
from swarmcache.engine.layout.object_files import VERSION_ID_NAME, object_name, read_if_sound
from swarmcache.engine.layout.user_tree import User
from swarmcache.store.index.rows import Replica, Trust
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, OPEN_READ, Stamp, disk_errors
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

# Measured with 10,000 files: inserting 100 rows takes 1.5 ms, reading 100 headers 4 ms.
SLICE_FILES = 100
# A header has 68 bytes plus the real path and the origin.
HEAD_BYTES = 8192


class Inspected(NamedTuple):
    """An object with a matching manifest, and the users who have links to it."""

    replica: Replica
    users: Sequence[User]


class IndexRebuild:
    """One comparison of the index with the disk."""

    def __init__(self, store: ReplicaStore) -> None:
        self._store = store
        self._objects = store.objects
        self._index = store.index
        self._tree = store.tree
        self._users: Collection[User] = ()
        self._orphans: dict[VersionId, int] = {}  # inodes of objects with links of unknown users
        self.found_count = 0
        self.removed_count = 0

    def slices(self) -> Iterator[None]:
        """Do the work, one slice per ``next``. Raises LocalError."""
        with disk_errors("compare the cache index with the disk"):
            self._users = self._tree.users()
            for first_byte in range(256):
                yield from self._compare(first_byte)
            if self._orphans:
                yield from self._tree.unlink_everywhere(set(self._orphans.values()))
                self._remove_orphans()
        self._index.mark_complete()
        if self.removed_count:
            log.warning("removed %d incomplete cache entries", self.removed_count)
        if self.found_count:
            log.info("found %d copies that the cache index did not list", self.found_count)

    def _compare(self, first_byte: int) -> Iterator[None]:
        """Reconcile one directory of objects: the version ids that begin with this byte."""
        names = self._names(f"{first_byte:02x}")
        listed = self._index.listed(first_byte)
        objects = _version_ids(names)
        beside = (name.removesuffix(SUFFIX) for name in names if name.endswith(SUFFIX))
        manifests = _version_ids(beside)
        if names or listed:
            yield
        halves = (objects ^ manifests) | (listed - objects - manifests)
        for batch in batches(sorted(halves), SLICE_FILES):
            self._remove_halves(batch)
            yield
        for batch in batches(sorted((objects & manifests) - listed), SLICE_FILES):
            self._enter(batch)
            yield

    def _names(self, directory: str) -> set[str]:
        try:
            fd = os.open(directory, OPEN_DIRECTORY, dir_fd=self._objects.fd)
        except FileNotFoundError:  # it is created with its first object
            return set()
        with closing_fd(fd):
            return set(os.listdir(fd))

    # --- pairs without a row ------------------------------------------------------------------

    def enter(self, version_id: VersionId) -> None:
        """Give one object its row ahead of its turn, if it has a manifest. Raises OSError."""
        self._users = self._tree.users()
        if (found := self._inspect(version_id)) is not None:
            self._index.insert_found([found])

    def _enter(self, version_ids: Sequence[VersionId]) -> None:
        """Add rows for objects that the index lacks, and remove those with a bad manifest."""
        found = {version_id: self._inspect(version_id) for version_id in version_ids}
        with self._store.lock:
            same = []
            for version_id, pair in found.items():
                if pair is None:
                    self._remove_pair(version_id)
                elif self._objects.inode(version_id) == pair.replica.stamp.inode:
                    same.append(pair)
            self._index.insert_found(same)
        self.found_count += len(same)

    def _inspect(self, version_id: VersionId) -> Inspected | None:
        """Make the row for an object from its status and the header of its manifest.

        None if object and manifest do not match, or one of them has gone meanwhile.
        """
        status = self._objects.status(version_id)
        if status is None:
            return None
        try:
            manifest_fd = os.open(
                object_name(version_id) + SUFFIX, OPEN_READ, dir_fd=self._objects.fd
            )
        except FileNotFoundError:
            return None
        with closing_fd(manifest_fd):
            data = read_if_sound(manifest_fd, HEAD_BYTES)
            manifest_status = os.fstat(manifest_fd)
            if packed := is_pack(data):
                data = read_if_sound(manifest_fd, manifest_status.st_size)

        decoded = decode_header(MANIFEST_MAGIC, manifest_in(data, version_id))
        if decoded is None:
            return None
        version, layout, _ = decoded
        stamp = Stamp.of(status)
        if version.version_id != version_id or version.size_bytes != stamp.size_bytes:
            return None

        users: Sequence[User] = ()
        if status.st_nlink > 1:
            users = self._tree.linked_users(self._users, version.path, stamp.inode)
        replica = Replica(
            version.version_id,
            version.path,
            layout.chunk_size_bytes,
            self._store.partials.stored_bytes(
                replace(version, data_bytes=sparse_data_bytes(status)), layout, packed=packed
            ),
            Trust.DOUBTFUL,
            # The expected mtime; recovery restores it if it differs.
            Stamp(stamp.size_bytes, version.mtime_ns, stamp.ctime_ns, stamp.inode),
            created_s=manifest_status.st_mtime,
            last_used_s=status.st_atime,
            verified_s=0.0,
        )
        return Inspected(replica, users)

    # --- what can never be served -------------------------------------------------------------

    def _remove_halves(self, version_ids: Sequence[VersionId]) -> None:
        """Remove what is left of replicas that lack their object, their manifest or both."""
        with self._store.lock:
            for version_id in version_ids:
                object_there = self._objects.status(version_id) is not None
                manifest_there = self._objects.has_manifest(version_id)
                if object_there and manifest_there:
                    continue  # committed meanwhile
                replica = self._index.find(version_id)
                if replica is not None:
                    self._store.drop(replica)
                self.removed_count += replica is not None or object_there or manifest_there
                self._remove(version_id)

    def _remove_pair(self, version_id: VersionId) -> None:
        """Remove a mismatched pair, unless it got a row meanwhile. Needs the lock."""
        if self._index.find(version_id) is None and self._objects.status(version_id) is not None:
            self._remove(version_id)
            self.removed_count += 1

    def _remove(self, version_id: VersionId) -> None:
        """Remove an object, or note it as an *orphan* if users' links to it must go first."""
        status = self._objects.status(version_id)
        if status is not None and status.st_nlink > 1:
            # Without a manifest the links' path is unknown, so all trees must be searched.
            self._orphans[version_id] = Stamp.of(status).inode
        else:
            self._objects.remove(version_id)

    def _remove_orphans(self) -> None:
        """Remove the orphans whose links are gone, unless they were replaced or listed
        meanwhile."""
        for version_id, inode in self._orphans.items():
            with self._store.lock:
                unlisted = self._index.find(version_id) is None
                if unlisted and self._objects.inode(version_id) == inode:
                    self._objects.remove(version_id)


def _version_ids(names: Iterable[str]) -> set[VersionId]:
    return {VersionId(bytes.fromhex(name)) for name in names if VERSION_ID_NAME.fullmatch(name)}
