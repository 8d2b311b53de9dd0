"""Assembles packs from the copies, so that peers are served although no pack is on the disk.

Invariant: an assembled pack is served only if it has the digest of the one that was unpacked.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate

from blake3 import blake3

from swarmcache.base.ids import Digest, VersionId
from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, ChunkLayout, FileVersion, Manifest
from swarmcache.core.directories.snapshot import SYNTHETIC_PREFIX, is_of_a_directory, packed_among
from swarmcache.records.record import CachedDirectory
from swarmcache.runtime.buffers import own_buffer
from swarmcache.storage.directories.spare_replicas import SpareReplicas
from swarmcache.storage.directories.user_files import UserFiles
from swarmcache.storage.layout.chunk_sources import ChunkSource, MemorySource
from swarmcache.storage.replicas.replica_store import ReplicaStore


@dataclass(frozen=True, slots=True)
class Pack:
    """The content of a pack, with its BLAKE3 digest."""

    data: memoryview
    digest: Digest

    @classmethod
    def of(cls, data: memoryview) -> Pack:
        return cls(data, Digest(blake3(data).digest()))

    @property
    def layout(self) -> ChunkLayout:
        return pack_layout(len(self.data))


class PackSource(MemorySource):
    """Serves an assembled pack from memory."""

    def __init__(self, pack: Pack) -> None:
        super().__init__(pack.data, pack.layout)
        self.pack = pack


class Packs:
    """The packs of the copies on one disk. Thread-safe."""

    def __init__(self, replicas: ReplicaStore) -> None:
        self.spare = SpareReplicas(replicas)
        self._replicas = replicas
        self._lock = threading.Lock()
        # By version id: the copy that has the pack's files, and the index of the segment.
        self._served: dict[VersionId, tuple[CachedDirectory, int]] = {}
        self._of_directory: dict[CachedDirectory, set[VersionId]] = {}
        self._withdrawn: set[VersionId] = set()

    def add(self, cached: CachedDirectory, indexes: Iterable[int]) -> None:
        """Start serving the packs of these segments, which the copy has written."""
        with self._lock:
            self._add(cached, indexes)

    def update(self, cached: CachedDirectory) -> None:
        """Serve the packs that a copy's changed record lists, and withdraw its other packs.

        A pack that stays is served throughout.
        """
        with self._lock:
            before = self._of_directory.pop(cached, set())
            self._add(cached, list(cached.record.checksums))
            self._withdraw(cached, before - self._of_directory.get(cached, set()))

    def _add(self, cached: CachedDirectory, indexes: Iterable[int]) -> None:
        record = cached.record
        for index in indexes:
            if index in record.pack_sizes and record.pack_digest(index):
                for version_id in record.ids_of_pack(index):
                    self._served[version_id] = (cached, index)
                    self._of_directory.setdefault(cached, set()).add(version_id)

    def _withdraw(self, cached: CachedDirectory, version_ids: Iterable[VersionId]) -> None:
        for version_id in version_ids:
            self._withdrawn.add(version_id)
            if self._served.get(version_id, (None,))[0] is cached:
                del self._served[version_id]

    def ids(self) -> list[VersionId]:
        return list(self._served)

    def find(self, version_id: VersionId) -> tuple[CachedDirectory, int] | None:
        """The copy and the segment from which a pack can be assembled."""
        return self._served.get(version_id)

    def take_withdrawn(self) -> list[VersionId]:
        """The packs that this disk has ceased to serve since the last call."""
        with self._lock:
            withdrawn, self._withdrawn = self._withdrawn - self._served.keys(), set()
        return [pack for pack in withdrawn if self._replicas.objects.status(pack) is None]

    def manifest(self, version_id: VersionId) -> Manifest | None:
        """The manifest of a pack, from its copy's record; None if the pack is not served."""
        cached, index = self._served.get(version_id) or (None, 0)
        if cached is None:
            return None
        record = cached.record
        size_bytes, digest = record.pack_sizes.get(index), record.pack_digest(index)
        if not (size_bytes and digest) or version_id not in record.ids_of_pack(index):
            return None
        return Manifest(pack_layout(size_bytes), (digest,))

    def open(self, version_id: VersionId, files: UserFiles) -> ChunkSource | None:
        """Assemble a pack for serving; None if its files have changed. Raises OSError.

        A writable or singly cached file may differ without harm to the copy. Such a pack is
        withdrawn here; for any other, the caller must have the segment rewritten.
        """
        found, manifest = self.find(version_id), self.manifest(version_id)
        if found is None or manifest is None:
            return None
        cached, index = found
        record = cached.record
        data = read_from_copy(cached, index, slice(0, manifest.layout.size_bytes), files)
        if data is not None and (pack := Pack.of(data)).digest == manifest.digests[0]:
            return PackSource(pack)

        entries = packed_among(cached.listing.segment(index).values())
        if not all(record.is_plain(entry) for entry in entries if entry.size_bytes):
            with self._lock:
                self._withdraw(cached, record.ids_of_pack(index))
        return None


def read_from_copy(
    cached: CachedDirectory, index: int, place: slice, files: UserFiles
) -> memoryview | None:
    """The files that make up this slice of a segment's pack, unverified. Raises OSError.

    None if one is missing or too short.
    """
    entries = packed_among(cached.listing.segment(index).values())
    offsets = accumulate([entry.size_bytes for entry in entries], initial=-place.start)
    size_bytes = place.stop - place.start
    wanted = [
        (offset, entry)
        for offset, entry in zip(offsets, entries, strict=False)
        if entry.size_bytes and 0 <= offset <= size_bytes - entry.size_bytes
    ]
    if sum([entry.size_bytes for _, entry in wanted]) < size_bytes:
        return None

    data = own_buffer(size_bytes)
    return data if files.read_into(cached.record.root, data, wanted) else None


def pack_layout(size_bytes: int) -> ChunkLayout:
    """A pack is a single chunk."""
    return ChunkLayout(size_bytes, max(size_bytes, CHUNK_SIZE_MIN_BYTES))


def is_pack(version: FileVersion) -> bool:
    name = version.path.rpartition(b"/")[2]
    return name.startswith(SYNTHETIC_PREFIX + b"pack-") and is_of_a_directory(version)
