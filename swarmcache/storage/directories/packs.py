"""Serves packs to peers from the copies, so that small files need not be on the disk twice.

An unpacked pack stays a replica while there is free room, and is the first to be evicted. The
tracker is not told of that: the pack is then assembled from its files on demand.

Invariant: an assembled pack is served only if it has the checksum of the one that was unpacked.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator

from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, ChunkLayout, Manifest
from swarmcache.storage.chunk_sources import ChunkSource
from swarmcache.storage.directories.record import CachedDirectory
from swarmcache.storage.directories.user_files import UserFiles
from swarmcache.storage.disk_calls import SharedFile, write_all
from swarmcache.storage.replica_store import ReplicaStore

ASSEMBLED_MAX = 8  # kept in memory, at most 8 MiB each


class Packs:
    """The packs of the copies on one disk. Thread-safe."""

    def __init__(self, replicas: ReplicaStore) -> None:
        self._replicas = replicas
        self._lock = threading.Lock()
        self._served: dict[bytes, tuple[CachedDirectory, int]] = {}  # with the index of the segment
        self._of_directory: dict[CachedDirectory, set[bytes]] = {}
        self._unpacked: dict[bytes, None] = {}  # oldest first
        self._withdrawn: set[bytes] = set()
        self._assembled: OrderedDict[bytes, SharedFile] = OrderedDict()

    def add(self, cached: CachedDirectory, indexes: Iterable[int]) -> None:
        """These segments of a copy are written."""
        record = cached.record
        with self._lock:
            for index in indexes:
                for version_id in record.ids_of_pack(index):
                    self._unpacked[version_id] = None
                    if index in record.pack_sizes:
                        self._served[version_id] = (cached, index)
                        self._of_directory.setdefault(cached, set()).add(version_id)

    def update(self, cached: CachedDirectory) -> None:
        """The record of a copy has changed."""
        with self._lock:
            for version_id in self._of_directory.pop(cached, ()):
                self._withdrawn.add(version_id)
                if self._served.get(version_id, (None,))[0] is cached:
                    del self._served[version_id]
        self.add(cached, list(cached.record.checksums))

    def ids(self) -> list[bytes]:
        return list(self._served)

    def find(self, version_id: bytes) -> tuple[CachedDirectory, int] | None:
        """The copy and the segment from which a pack can be assembled."""
        return self._served.get(version_id)

    def take_withdrawn(self) -> list[bytes]:
        """The packs that this disk has ceased to serve since the last call."""
        with self._lock:
            withdrawn, self._withdrawn = self._withdrawn - self._served.keys(), set()
        return [each for each in withdrawn if self._replicas.objects.status(each) is None]

    def evictable(self) -> Iterator[tuple[bytes, int]]:
        """The replicas of unpacked packs, oldest first, with their sizes."""
        for version_id in list(self._unpacked):
            replica = self._replicas.index.find(version_id)
            if replica is None:
                self._unpacked.pop(version_id, None)
            elif not self._replicas.uses.held(version_id):
                yield version_id, replica.stored_bytes

    def manifest(self, version_id: bytes) -> Manifest | None:
        cached, index = self._served.get(version_id) or (None, 0)
        if cached is None:
            return None
        record = cached.record
        size_bytes, checksum = record.pack_sizes.get(index), record.checksums.get(index)
        if not (size_bytes and checksum) or version_id not in record.ids_of_pack(index):
            return None
        return Manifest(pack_layout(size_bytes), (checksum,))

    def open(self, version_id: bytes, files: UserFiles) -> ChunkSource | None:
        """None if the files of the pack are not what was unpacked. Raises OSError."""
        found, manifest = self.find(version_id), self.manifest(version_id)
        if found is None or manifest is None:
            return None
        with self._lock:
            file = self._assembled.get(version_id)
            if file is not None and file.retain():
                return ChunkSource(file, manifest.layout, lambda chunk: chunk == 0)
        cached, index = found
        data = b"".join(
            files.read(cached.record.path_of(entry.name), entry.size_bytes) or b""
            for entry in cached.listing.segment(index).values()
            if entry.packed
        )
        if blake3(data).digest() != manifest.digests[0]:
            return None
        file = SharedFile(_in_memory(data))
        with self._lock:
            if version_id not in self._assembled and file.retain():
                self._assembled[version_id] = file
            if len(self._assembled) > ASSEMBLED_MAX:
                self._assembled.popitem(last=False)[1].release()
        return ChunkSource(file, manifest.layout, lambda chunk: chunk == 0)

    def free_memory(self) -> None:
        with self._lock:
            while self._assembled:
                self._assembled.popitem()[1].release()


def _in_memory(data: bytes) -> int:
    """The descriptor of a nameless file. Conda's Python has no ``memfd_create``. Raises OSError."""

    def create(directory: str | None) -> int:
        with tempfile.TemporaryFile(dir=directory) as file:
            write_all(file.fileno(), data, 0)
            return os.dup(file.fileno())

    try:
        return create("/dev/shm")  # noqa: S108 (the file has no name)
    except OSError:  # missing or full, as in some containers
        return create(None)


def pack_layout(size_bytes: int) -> ChunkLayout:
    """A pack is a single chunk."""
    return ChunkLayout(size_bytes, max(size_bytes, CHUNK_SIZE_MIN_BYTES))
