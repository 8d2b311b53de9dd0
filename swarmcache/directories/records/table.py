"""The cached directories of one disk, by id and by path, and what they have recorded of a path."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from swarmcache.directories.logic.provenance import Provenance, State, provenance_of
from swarmcache.directories.records.record import CachedDirectory, Listing, Record
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Kind
from swarmcache.system import clock
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.paths import parent_of, with_ancestors


class CopyTable:
    """Finds copies. Any thread may read it; the caller serialises ``add`` and ``remove``.

    Paths are those of the sources.
    """

    def __init__(self, hidden_uid: int | None = None) -> None:
        """``hidden_uid``: that of a daemon whose records cannot be read. Its entries are known by
        their owner instead, although a job may have renamed one."""
        self._hidden_uid = hidden_uid
        self.by_id: dict[DirectoryId, CachedDirectory] = {}
        self._by_root: dict[tuple[User, bytes], list[CachedDirectory]] = {}

    def add(self, cached: CachedDirectory) -> None:
        record = cached.record
        self.by_id[record.directory_id] = cached
        place = (record.user, record.root)
        self._by_root[place] = [*self._by_root.get(place, ()), cached]

    def remove(self, cached: CachedDirectory) -> None:
        record = cached.record
        del self.by_id[record.directory_id]
        place = (record.user, record.root)
        self._by_root[place] = [other for other in self._by_root[place] if other is not cached]
        if not self._by_root[place]:
            del self._by_root[place]

    def covering(self, user: User, path: bytes) -> list[CachedDirectory]:
        """The user's copies whose root is the path or lies above it, innermost first."""
        if not self._by_root:
            return []
        return [
            cached
            for root in with_ancestors(path)
            for cached in self._by_root.get((user, root), ())
        ]

    def __contains__(self, place: Any) -> bool:
        """For a pair of user and path: whether a copy has, or is about to get, an entry there."""
        user, path = place
        return any(cached.owns(path) for cached in self.covering(user, path))

    def declaring_writable(self, user: User, path: bytes) -> Record | None:
        """The record of a copy that lists a path as a lock file or a match of ``--writable``."""
        for cached in self.covering(user, path):
            record = cached.record
            if cached.owns(path) and record.is_writable(record.name_of(path) or b""):
                return record
        return None

    def twin_ids(self, user: User, path: bytes) -> Iterator[VersionId]:
        """Yield the replicas of other paths that the user's copies have hard-linked at a path."""
        for cached in self.covering(user, path):
            record = cached.record
            if version_id := record.twins.get(record.name_of(path) or b""):
                yield version_id

    def twins_of(self, version_id: VersionId) -> Iterator[tuple[User, bytes]]:
        """Yield the user and path of each further hard link that a copy has made to a replica."""
        for cached in list(self.by_id.values()):
            record = cached.record
            for name, linked_id in list(record.twins.items()):
                if linked_id == version_id:
                    yield record.user, record.path_of(name)

    def provenance(
        self,
        user: User,
        path: bytes,
        status: os.stat_result,
        link_text: bytes,
        replicas: Iterable[Stamp],
    ) -> Provenance:
        """Who has made the file or link at a path. ``replicas``: the index rows of that path."""
        is_protected = status.st_uid == self._hidden_uid != user.uid

        marks = (status.st_size, status.st_mtime_ns, Stamp.of(status).inode)
        found = State(*marks, link_text, predates_boot=status.st_ctime_ns < clock.booted_ns())
        rows = (State(row.size_bytes, row.mtime_ns, row.inode) for row in replicas)
        to_original = State(link_text=path)
        recorded = chain([to_original], self._listed_states(user, path), rows)
        return provenance_of(found, recorded, is_protected=is_protected)

    def _listed_states(self, user: User, path: bytes) -> Iterator[State]:
        """Yield all that the user's copies may have put at a path."""
        for cached in self.covering(user, path):
            for record, listing in [(cached.record, cached.listing), *cached.superseded]:
                yield from _states_in(record, listing, path)


def _states_in(record: Record, listing: Listing, path: bytes) -> Iterator[State]:
    """Yield the forms that a snapshot's entry can have in the copy."""
    entry = listing.get(record.name_of(path) or b"")
    if entry is None:
        return

    file = listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
    if file is not None and file.kind is Kind.FILE:
        # Only its index row can vouch for a replica, but a link may stand for one.
        is_replica = file is entry and file.large and not record.is_writable(file.name)
        yield State(None if is_replica else file.size_bytes, file.mtime_ns)

    if entry.kind is Kind.SYMLINK:
        yield State(link_text=entry.target)
    elif entry.kind is Kind.HARD_LINK:  # as the further name of a replica on another disk
        yield State(link_text=os.path.relpath(record.path_of(entry.target), parent_of(path)))

    yield State(link_text=entry.real_path(record.root))  # it stands in during an update
