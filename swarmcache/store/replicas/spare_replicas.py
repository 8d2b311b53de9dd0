"""Owns the replicas of directories that no copy and no request holds.

These are the snapshots that were superseded or never became a copy, and the packs that 0.3.0 kept
on the disk. They are evicted before anything else, and removed once they have been idle briefly.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmcache.engine.wire.snapshot import SYNTHETIC_PREFIX, is_of_a_directory
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.values.ids import VersionId

# Longer than other nodes take to fetch a snapshot that the tracker has just named.
SPARE_IDLE_S = 60.0


class SpareReplicas:
    """Tracks the stored snapshots and packs of one disk. Thread-safe."""

    def __init__(self, replicas: ReplicaStore) -> None:
        self._replicas = replicas
        self._ids: dict[VersionId, None] = {}  # of all snapshots and packs, held or not
        self._searched = False

    def note(self, version_id: VersionId) -> None:
        """Remember a snapshot that is being stored, which may become spare later."""
        self._ids[version_id] = None

    def sizes(self) -> Iterator[tuple[VersionId, int]]:
        """Yield the id and bytes of each spare replica. Slow the first time. Raises LocalError."""
        replicas = self._replicas
        if not self._searched:
            self._search()
        for version_id in list(self._ids):
            if replicas.uses.held(version_id) or replicas.partials.knows(version_id):
                continue
            if (replica := replicas.index.find(version_id)) is None:
                self._ids.pop(version_id, None)
            else:
                yield version_id, replica.stored_bytes

    def _search(self) -> None:
        """Find the snapshots and packs of earlier runs, by their synthetic paths.

        A source file can have such a path too, so the origin in the manifest decides.
        """
        complete = self._replicas.index.complete
        for version_id in self._replicas.index.with_in_path(b"/" + SYNTHETIC_PREFIX):
            stored = self._replicas.objects.manifest(version_id)
            if stored is not None and is_of_a_directory(stored[0]):
                self.note(version_id)
        self._searched = complete
