"""Keeps account of the small files that a build has written, and enters them into the record.

Invariant: a segment gets its checksum only when each of its files is kept or written.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from itertools import compress
from typing import NamedTuple

from msgspec import Struct, field

from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.wire.snapshot import (
    DirectorySource,
    Entry,
    PackedFile,
    Segment,
    Snapshot,
    decode_segment,
    packed_among,
)
from swarmcache.store.building.copy_states import Unfinished
from swarmcache.store.building.planning import Plan
from swarmcache.store.directories.file_digests import checksum_of
from swarmcache.store.directories.packs import Subpack
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import UNHASHED, CachedDirectory, Record
from swarmcache.values.ids import Digest, VersionId


class PackAt(NamedTuple):
    """A pack in a buffer. ``files``: those of the segment with this index, or some of them."""

    segment: int
    files: Segment
    offset: int
    digest: Digest


class WrittenFiles(Struct):
    """The small files of one build. Thread-safe. Methods raise OSError and LocalError.

    ``_spend`` is told of the bytes and inodes that each finished segment takes.
    """

    _disk: Registry
    _cached: CachedDirectory
    _record: Record
    _source: DirectorySource
    _snapshot: Snapshot
    _plan: Plan
    _spend: Callable[[int, int], None]
    _finished: set[int] = field(default_factory=set)  # by subpacks, of which more may follow
    # By segment with kept files: the names of the others, and when the last was written.
    _unconfirmed: dict[int, tuple[set[bytes], int]] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def lacking(self, index: int, *, or_from_parts: bool = False) -> list[Entry]:
        """The small files of a segment that have to be unpacked.

        ``or_from_parts``: also those that only a list or a subdirectory has supplied.
        """
        unfinished = self._plan.unfinished.get(index)
        if unfinished is None:
            return packed_among(self._snapshot.segments[index].entries())
        files = decode_segment(unfinished.changed)
        return [file for file in files if or_from_parts or file.name in unfinished.lacking]

    def to_write(self, pack: PackAt, files: list[PackedFile]) -> list[PackedFile]:
        """Those files of a pack that are neither kept nor replicas."""
        if pack.segment in self._record.checksums:  # this subpack has only kept files
            return []
        unfinished = self._plan.unfinished.get(pack.segment)
        if unfinished is not None:
            files = [file for file in files if file[1].name in unfinished.lacking]
        if self._record.large_files or self._plan.fetched:
            return [file for file in files if not self._plan.is_replica(file[1])]
        return files

    def note(self, pack: PackAt, files: list[PackedFile], digests: list[bytes]) -> list[VersionId]:
        """Note the digests of a pack's files. Returns the ids of the packs that are now served."""
        index = pack.segment
        whole = self._snapshot.segments[index]
        if pack.files.pack_digest == whole.pack_digest:
            return self._finish_segment(index, b"".join(digests), pack.digest)

        with self._lock:
            if index not in self._plan.unfinished:
                self._plan.unfinished[index] = Unfinished.of(packed_among(whole.entries()), {})
            unfinished = self._plan.unfinished[index]
            for (_, entry), digest in zip(files, digests, strict=True):
                unfinished.add(entry.name, digest)
            is_last = not unfinished.lacking and index not in self._finished
            if is_last:
                self._finished.add(index)
            # The build may be aborted before the segment is finished.
            block_bytes = self._disk.charges.block_bytes
            blocks = sum([-(-entry.size_bytes // block_bytes) for _, entry in files])
            self._charge(index, Size(blocks * block_bytes, len(files)))

        served = [self._serve_subpack(pack, files, digests)] if pack.files.pack_bytes else []
        if is_last:
            served += self._finish_segment(index, bytes(unfinished.digests), UNHASHED)
        return served

    def _serve_subpack(
        self, pack: PackAt, files: list[PackedFile], digests: list[bytes]
    ) -> VersionId:
        """Serve a subpack to the other nodes that lack the same files, and return its id."""
        with_data = b"".join(compress(digests, [entry.size_bytes for _, entry in files]))
        subpack = Subpack(self._cached, self._record.root, pack.files, with_data, pack.digest)
        version_id = self._source.pack_version(pack.files).version_id
        self._disk.packs.add_subpack(version_id, subpack)
        return version_id

    def _finish_segment(self, index: int, digests: bytes, pack_digest: Digest) -> list[VersionId]:
        """Enter a written segment into the record, and return the ids of its pack."""
        record, plan = self._record, self._plan
        self._disk.records.save_digests(record, index, digests)
        written_ns = time.time_ns()
        unfinished = plan.unfinished.pop(index, None)
        if unfinished is not None and unfinished.examined_ns:
            self._unconfirmed[index] = (unfinished.unpacked, written_ns)
            written_ns = unfinished.examined_ns  # until ``confirm_kept``

        with self._lock, self._disk.lock:
            record.checksums[index], record.written_ns[index] = checksum_of(digests), written_ns
            record.pack_digests[index] = pack_digest
            self._disk.packs.add(self._cached, [index])
            self._charge(index, Size(plan.missing_bytes[index], plan.missing_inodes[index]))
        return record.ids_of_pack(index) if index in record.pack_sizes else []

    def _charge(self, index: int, written: Size) -> None:
        """Charge the copy for written files, up to what their segment lacked. Needs the lock."""
        record, plan = self._record, self._plan
        used = written.at_most(Size(plan.missing_bytes[index], plan.missing_inodes[index]))
        plan.missing_bytes[index] -= used.size_bytes
        plan.missing_inodes[index] -= used.inodes
        with self._disk.lock:
            record.stored_bytes += used.size_bytes
            record.inodes += used.inodes
            self._spend(used.size_bytes, used.inodes)

    def confirm_kept(self, files: UserFiles) -> None:
        """Spare the next check the hashing of the segments whose kept files are still untouched.

        The plan may be long ago. One thread does this for all, since several would contend for the
        GIL at each file. A segment whose file was found corrupt meanwhile is invalidated.
        """
        record = self._record
        self._invalidate_damaged()
        for index, (unpacked, unpacked_ns) in sorted(self._unconfirmed.items()):
            entries = self._snapshot.segments[index].entries()
            kept = [entry for entry in record.plain_among(entries) if entry.name not in unpacked]
            examined_ns = record.written_ns[index]
            statuses = files.statuses(record.root, kept)
            if all(each and each.st_ctime_ns <= examined_ns for each in statuses):
                record.written_ns[index] = unpacked_ns

    def _invalidate_damaged(self) -> None:
        cached = self._cached
        with self._disk.lock:
            paths, cached.damaged = cached.damaged, set()
        names = [self._record.name_of(path) or b"" for path in paths if cached.entry_at(path)]
        if names:
            self._disk.invalidate(cached, set(map(cached.listing.index_of, names)))
