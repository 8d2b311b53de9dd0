"""Assembles packs from the copies, so that peers are served although no pack is on the disk.

A pack that arrived whole has its digest in the record. Any other gets it on its first assembly.

Invariant: an assembled pack is served only if it has that digest, or else each file has its own.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable
from itertools import accumulate

from blake3 import blake3
from msgspec import Struct, field

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, ChunkLayout, Manifest
from swarmcache.directories.logic.subpacks import donor_key, with_data
from swarmcache.engine.wire.snapshot import Segment, packed_among
from swarmcache.store.directories.file_digests import checksum_of, read_and_hash
from swarmcache.store.files.chunk_sources import ChunkSource, MemorySource
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import UNHASHED, CachedDirectory
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.store.replicas.spare_replicas import SpareReplicas
from swarmcache.system.clock import now_s
from swarmcache.system.service.buffers import own_buffer
from swarmcache.values.ids import Digest, VersionId

# A subpack serves the nodes that update at about the same time. Later ones ask for it again.
SUBPACK_KEPT_S = 6 * 3600.0
SUBPACKS_MAX_BYTES = 128 << 20  # enough for about three million files


class Pack(Struct, frozen=True):
    """The content of a pack, with its BLAKE3 digest."""

    data: memoryview
    digest: Digest

    @classmethod
    def of(cls, data: memoryview) -> Pack:
        return cls(data, Digest(blake3(data).digest()))

    @property
    def layout(self) -> ChunkLayout:
        return pack_layout(len(self.data))


class Subpack(Struct):
    """Files below ``root`` that are served as a pack while the copy ``cached`` exists.

    ``file_digests``: those of its files that are not empty, concatenated.
    """

    cached: CachedDirectory
    root: bytes
    files: Segment
    file_digests: bytes
    digest: Digest = UNHASHED
    added_s: float = field(default_factory=now_s)

    @property
    def memory_bytes(self) -> int:
        return len(self.files.data) + len(self.file_digests)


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
        self._subpacks: OrderedDict[VersionId, Subpack] = OrderedDict()  # oldest first
        self._subpacks_bytes = 0
        self._donor_keys: dict[CachedDirectory, VersionId] = {}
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

    def add_subpack(self, version_id: VersionId, subpack: Subpack) -> None:
        """Start serving a subpack, and withdraw those that are too old or too many."""
        with self._lock:
            self._withdraw_subpack(version_id)
            self._subpacks[version_id] = subpack
            self._subpacks_bytes += subpack.memory_bytes

            while len(self._subpacks) > 1:
                oldest_id, oldest = next(iter(self._subpacks.items()))
                is_recent = oldest.added_s > subpack.added_s - SUBPACK_KEPT_S
                if is_recent and self._subpacks_bytes <= SUBPACKS_MAX_BYTES:
                    break
                self._withdraw_subpack(oldest_id)

    def _withdraw_subpack(self, version_id: VersionId) -> None:
        subpack = self._subpacks.pop(version_id, None)
        if subpack is not None:
            self._subpacks_bytes -= subpack.memory_bytes
            self._withdrawn.add(version_id)

    def add_donor(self, cached: CachedDirectory) -> None:
        """Let other nodes find a copy that has been finished once."""
        record = cached.record
        key = donor_key(record.user.uid, record.home, record.root)
        with self._lock:
            self._donor_keys[cached] = key

    def forget(self, cached: CachedDirectory) -> None:
        """Withdraw the subpacks and the donor's key of a copy that is removed."""
        with self._lock:
            for version_id, subpack in list(self._subpacks.items()):
                if subpack.cached is cached:
                    self._withdraw_subpack(version_id)
            if cached in self._donor_keys:
                self._withdrawn.add(self._donor_keys.pop(cached))

    def ids(self) -> set[VersionId]:
        """All that the tracker must know of."""
        with self._lock:
            return {*self._served, *self._subpacks, *self._donor_keys.values()}

    def serves(self, version_id: VersionId) -> bool:
        return version_id in self._served or version_id in self._subpacks

    def find(self, version_id: VersionId) -> tuple[CachedDirectory, int] | None:
        """The copy and the segment from which a pack can be assembled."""
        return self._served.get(version_id)

    def take_withdrawn(self) -> list[VersionId]:
        """The packs that this disk has ceased to serve since the last call."""
        with self._lock:
            withdrawn, self._withdrawn = self._withdrawn, set()
            withdrawn = {pack for pack in withdrawn if not self.serves(pack)}
            withdrawn.difference_update(self._donor_keys.values() if withdrawn else ())
        return [pack for pack in withdrawn if self._replicas.objects.status(pack) is None]

    def manifest(self, version_id: VersionId) -> Manifest | None:
        """The manifest of a pack; None if it is not served. Its digest may be ``UNHASHED``."""
        cached, index = self._served.get(version_id) or (None, 0)
        if cached is not None:
            record = cached.record
            size_bytes, digest = record.pack_sizes.get(index), record.pack_digest(index)
            if size_bytes and digest and version_id in record.ids_of_pack(index):
                return Manifest(pack_layout(size_bytes), (digest,))

        subpack = self._subpacks.get(version_id)
        if subpack is None:
            return None
        return Manifest(pack_layout(subpack.files.pack_bytes), (subpack.digest,))

    def subpack(self, version_id: VersionId) -> Subpack | None:
        return self._subpacks.get(version_id)

    def open_subpack(self, version_id: VersionId, files: UserFiles) -> ChunkSource | None:
        """Assemble a subpack for serving, or withdraw it if a file has changed. Raises OSError."""
        subpack = self._subpacks.get(version_id)
        if subpack is None:
            return None

        read = read_and_hash(files, subpack.root, with_data(subpack.files))
        if read is None or read[1] != subpack.file_digests:
            with self._lock:
                self._withdraw_subpack(version_id)
            return None

        pack = Pack.of(read[0])
        subpack.digest = pack.digest
        return PackSource(pack)

    def open(self, version_id: VersionId, files: UserFiles) -> ChunkSource | None:
        """Assemble a pack for serving; None if its files have changed. Raises OSError.

        A writable or singly cached file may differ without harm to the copy. Such a pack is
        withdrawn here; for any other, the caller must have the segment rewritten.
        """
        found = self.find(version_id)
        if found is None:
            return None
        cached, index = found
        record, listing = cached.record, cached.listing
        if index not in record.pack_sizes or version_id not in record.ids_of_pack(index):
            return None

        entries = packed_among(listing.segment(index).values())
        if record.pack_digest(index) == UNHASHED:
            read = read_and_hash(files, record.root, entries)
            if read is not None and checksum_of(read[1]) == record.checksums.get(index):
                pack = Pack.of(read[0])
                record.pack_digests[index], cached.saved = pack.digest, False
                return PackSource(pack)
        else:
            data = read_from_copy(cached, index, slice(0, record.pack_sizes[index]), files)
            if data is not None and (pack := Pack.of(data)).digest == record.pack_digest(index):
                return PackSource(pack)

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
