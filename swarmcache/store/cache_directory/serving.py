"""What one cache directory offers to peers: its replicas, packs and partial files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import chain

from swarmcache.chunks import ChunkLayout, Manifest
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.chunk_sources import ChunkSource
from swarmcache.store.index.rows import Replica
from swarmcache.store.replicas.replica_store import Damaged
from swarmcache.system.files.disk_calls import SharedFile, Stamp, disk_errors
from swarmcache.values.ids import VersionId


class Serving:
    """Lists and opens what peers may fetch. Thread-safe."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._store = store = registry.replicas
        self._index, self._objects = store.index, store.objects

    def replicas(self) -> Iterator[VersionId]:
        """Version ids of all verified replicas, and of the packs that copies can supply."""
        assembled = (pack for pack in self._registry.packs.ids() if not self._is_trusted(pack))
        return chain(self._index.trusted_ids(), assembled)

    def _is_trusted(self, version_id: VersionId) -> bool:
        replica = self._index.find(version_id)
        return replica is not None and replica.trusted

    def manifest(self, version_id: VersionId) -> Manifest | None:
        """The chunk digests of a replica; None if it is absent or its manifest is corrupt."""
        decoded = self._objects.manifest(version_id)
        return decoded[1] if decoded else self._registry.packs.manifest(version_id)

    def take_damaged(self) -> dict[VersionId, Damaged | None]:
        """``ReplicaStore.take_damaged``, plus None for each pack that is no longer served."""
        return dict.fromkeys(self._registry.packs.take_withdrawn()) | self._store.take_damaged()

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        """Open a replica or partial file to serve its chunks; the caller closes it.

        None if there is neither. Raises LocalError if the disk fails.
        """
        partial = self._store.partials.open.get(version_id)
        if partial is not None and partial.file.retain():
            file = _read_only(partial.file) if partial.version.executable else partial.file
            return ChunkSource(file, partial.layout, partial.has)
        if pack := self._registry.open_pack(version_id):  # which saves a query for each
            return pack
        replica = self._index.find(version_id)
        if replica is None:
            return None
        if replica.trusted and (source := self._open_unchanged(replica)):
            return source
        # The file differs from its row: it was modified, or another thread is linking it.
        with self._store.lock:
            checked = self._store.checked(version_id)
            source = self._open_replica(checked) if checked else None
        return source

    def _open_unchanged(self, replica: Replica) -> ChunkSource | None:
        """Open a replica if its file still has the stamp of its row."""
        source = self._open_replica(replica)
        if source is None:
            return None
        with ExitStack() as unless_returned, disk_errors("stat a replica"):
            unless_returned.callback(source.close)
            if Stamp.of(os.fstat(source.fd)) != replica.stamp:
                return None
            unless_returned.pop_all()
        return source

    def _open_replica(self, replica: Replica) -> ChunkSource | None:
        layout = ChunkLayout(replica.stamp.size_bytes, replica.chunk_size_bytes)
        with disk_errors("open a replica"), suppress(FileNotFoundError):
            return self._store.sources.open(replica.version_id, layout)
        return None


def _read_only(file: SharedFile) -> SharedFile:
    """Exchange one use of a writable file for a read-only descriptor. Raises LocalError.

    An upload may outlast the download, and Linux does not execute a file that is open for writing.
    """
    try:
        with disk_errors("open a partial file"):
            return SharedFile(os.open(f"/proc/self/fd/{file.fd}", os.O_RDONLY | os.O_CLOEXEC))
    finally:
        file.release()
