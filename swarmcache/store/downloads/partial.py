"""A download in progress: its data file and its chunk journal.

The journal lists each written chunk with its digest, so that a daemon can resume after a crash. Its
records are only hints: each chunk is hashed again before it counts.

A journal begins with the same header as a manifest (``manifest_files``), followed by 36-byte
records (chunk number, digest) in order of arrival.

Invariant: a chunk is present only if all its bytes are written and its digest is in the journal. A
present chunk is never written again.
"""

from __future__ import annotations

import errno
import os
import struct
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from blake3 import blake3

from swarmcache.chunks import DIGEST_BYTES, ChunkLayout, FileVersion, Manifest, split_digests
from swarmcache.engine.layout.manifest_files import decode_header, encode_header
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.system.files.descriptors import Ignoring
from swarmcache.system.files.disk_calls import SharedFile, clone, disk_errors, is_full, write_all
from swarmcache.system.files.disk_gate import DiskGate
from swarmcache.system.files.sparse import SparseWriter
from swarmcache.values.ids import Digest

_RECORD = struct.Struct(f"<I{DIGEST_BYTES}s")
JOURNAL_MAGIC = b"swcJrnl1"
READ_SIZE_BYTES = 1 << 20  # BLAKE3 is at full speed from 128 KiB on; this stays in the L2 cache
# How long eviction waits for a partial file's lock. Its holder may be waiting for that eviction.
BUSY_MAX_S = 1.0
HOLE_MIN_BYTES = 4096


def decode_journal(
    data: bytes, version: FileVersion, layout: ChunkLayout
) -> tuple[dict[int, set[Digest]], int] | None:
    """The digests that a journal lists, and its byte length up to the last whole record.

    None if it belongs to another file version or chunk size. A chunk can have several listed
    digests, because a power cut can leave junk between good records.
    """
    decoded = decode_header(JOURNAL_MAGIC, data)
    if decoded is None or decoded[:2] != (version, layout):
        return None
    start = decoded[2]
    end = start + (len(data) - start) // _RECORD.size * _RECORD.size
    listed: dict[int, set[Digest]] = {}
    for chunk, digest in _RECORD.iter_unpack(data[start:end]):
        if chunk < layout.chunk_count:
            listed.setdefault(chunk, set()).add(digest)
    return listed, end


def journal_size_bytes(version: FileVersion, layout: ChunkLayout) -> int:
    """Length of a journal in which every chunk has one record."""
    header = encode_header(JOURNAL_MAGIC, version, layout)
    return len(header) + layout.chunk_count * _RECORD.size


def digest_range(fd: int, offset_bytes: int, length_bytes: int) -> Digest:
    """BLAKE3 of a range of a file, stopping at end of file. Raises OSError."""
    hasher = blake3()
    buffer = memoryview(bytearray(min(READ_SIZE_BYTES, max(length_bytes, 1))))
    end = offset_bytes + length_bytes
    while offset_bytes < end:
        wanted = buffer[: min(len(buffer), end - offset_bytes)]
        count = os.preadv(fd, [wanted], offset_bytes)
        if count == 0:
            break
        hasher.update(wanted[:count])
        offset_bytes += count
    return Digest(hasher.digest())


class PartialOwner(Protocol):
    """What a partial file calls of ``PartialStore`` or ``Repairs``."""

    @property
    def gate(self) -> DiskGate: ...

    def install(self, partial: Partial, users: Sequence[User]) -> dict[int, str]: ...

    def relieve(self, partial: Partial) -> bool: ...

    def discard(self, partial: Partial) -> None: ...

    def leave(self, partial: Partial) -> None: ...


class Partial:
    """One file being fetched; its space is reserved. Made by ``Cache.begin``. Thread-safe.

    ``publish``, ``discard`` or ``close`` ends it; afterwards every write raises LocalError.
    """

    def __init__(
        self,
        owner: PartialOwner,
        version: FileVersion,
        layout: ChunkLayout,
        file: SharedFile,
        journal_fd: int | None,
        journal_end: int,
        listed: dict[int, set[Digest]],
        sparse: SparseWriter | None = None,
    ) -> None:
        """Takes over ``file`` and any ``journal_fd``. ``sparse``: None without holes."""
        self._sparse = sparse
        self.version = version
        # When a request saw the source as this version; None for what ``cp`` has just written.
        self.seen_s: float | None = time.monotonic()
        self.layout = layout
        self.file = file
        # Users who get a link on ``publish``, if ``UserLinks.fillable`` allows that.
        self.users: list[User] = []
        self.checked_bytes = 0  # what ``recover`` has read, intact or not
        self._owner = owner
        self._visit = owner.gate.visit  # entered before the lock, which a hung writer may keep
        self._journal_fd = journal_fd
        self._journal_end = journal_end
        self._listed = listed
        self._may_be_intact = len(listed) == layout.chunk_count
        self._digests: dict[int, Digest] = {}
        # Two threads take this lock for every piece, so it must stay cheap.
        self._lock = threading.RLock()
        self._writers = 0
        self._written = threading.Condition(self._lock)  # notified when the last writer ends
        self._open = True

    @property
    def resumable(self) -> bool:
        """Whether an earlier run of the daemon left chunks for ``recover`` to check."""
        return bool(self._listed)

    @property
    def complete(self) -> bool:
        return len(self._digests) == self.layout.chunk_count

    @property
    def is_whole(self) -> bool:
        """Whether it is complete, or is a copy whose check has found no corrupt chunk so far."""
        return self._may_be_intact or self.complete

    @property
    def data_bytes(self) -> int | None:
        """An upper bound of the data written to a sparse file; None for any other file."""
        return None if self._sparse is None else self._sparse.charged_bytes

    def has(self, chunk: int) -> bool:
        """Whether the chunk can be served."""
        return chunk in self._digests

    def recover(self) -> Iterator[tuple[int, Digest]]:
        """Yield (chunk, digest) for each chunk of an earlier run that still matches its digest.

        Reads the chunks, so call it in a worker thread. Raises LocalError.
        """
        listed, self._listed = self._listed, {}
        has_failed = False
        for chunk, digests in sorted(listed.items()):
            with self._visit():
                if not self._begin_use(chunk):
                    continue  # fetched again meanwhile
                try:
                    digest = self._digest(chunk)
                finally:
                    self._end_use()
                self.checked_bytes += self.layout.length_bytes(chunk)
                if digest is None or digest not in digests:
                    if not has_failed:
                        self._on_corrupt_chunk(is_readable=digest is not None)
                    self._may_be_intact, has_failed = False, True
                    continue
                with self._lock:
                    self._digests.setdefault(chunk, digest)
            yield chunk, digest

    def write_chunk(self, chunk: int, data: bytes | memoryview, digest: Digest) -> None:
        """Write a chunk that was verified against ``digest``, unless it is already present.

        Raises NoSpace, LocalError.
        """
        self.write_span(chunk, data, digest)

    def write_span(self, first: int, data: bytes | memoryview, digests: bytes) -> None:
        """``write_chunk`` for consecutive chunks, whose ``digests`` are concatenated."""
        span = dict(enumerate(split_digests(digests), first))
        assert len(data) == self.layout.span_bytes(first, len(span)), "the span has another length"
        if self._write(self.layout.offset_bytes(first), memoryview(data)):
            self.commit_chunks(span)

    def write_piece(self, offset_bytes: int, data: bytes | memoryview) -> None:
        """Write any part of the file, except to present chunks. It counts only after
        ``commit_chunk``. Raises NoSpace, LocalError."""
        assert offset_bytes + len(data) <= self.layout.size_bytes, "a piece beyond the end"
        self._write(offset_bytes, memoryview(data))

    def clone(self, fd: int) -> bool:
        """Reflink the whole content of another file. Raises NoSpace, LocalError.

        Each chunk counts only after ``commit_chunk``. False if the file system cannot reflink, the
        sizes differ, or this file is sparse.
        """
        assert not self._digests, "present chunks would be overwritten"
        with self._visit():
            if self._sparse is not None or not self._begin_use(0):
                return False
            try:
                with self._lock:
                    self._prepare_to_write()
                with disk_errors("share blocks with another file"):
                    cloned = clone(self.file.fd, fd)
                    if cloned and os.fstat(self.file.fd).st_size != self.layout.size_bytes:
                        os.ftruncate(self.file.fd, self.layout.size_bytes)  # the source has grown
                        return False
                    return cloned
            finally:
                self._end_use()

    def commit_chunk(self, chunk: int, digest: Digest) -> None:
        """Journal a fully written chunk with its digest, and start serving it.

        Raises NoSpace, LocalError; the chunk is then not present.
        """
        self.commit_chunks({chunk: digest})

    def commit_chunks(self, digests: Mapping[int, Digest]) -> None:
        """``commit_chunk`` for several chunks: all or none."""
        assert all(0 <= chunk < self.layout.chunk_count for chunk in digests)
        assert all(len(digest) == DIGEST_BYTES for digest in digests.values())
        with self._visit(), self._lock:
            self._require_open()
            new = {chunk: digests[chunk] for chunk in digests if chunk not in self._digests}
            if self._journal_fd is not None:
                records = b"".join(map(_RECORD.pack, new, new.values()))
                # An explicit offset, so that a record truncated by a full disk is overwritten.
                with disk_errors("write the journal of a partial file"):
                    self._put(self._journal_fd, records, self._journal_end)
                self._journal_end += len(records)
            self._digests |= new

    def manifest(self) -> Manifest:
        assert self.complete, "the manifest of an incomplete file"
        chunks = range(self.layout.chunk_count)
        return Manifest(self.layout, tuple(self._digests[chunk] for chunk in chunks))

    def publish(self, users: Sequence[User]) -> dict[int, str]:
        """Make the complete file a replica, linked for ``users`` and ``self.users``.

        ``users`` have just seen the source, so their links replace any other version.

        Returns the paths by uid. A user whose link failed is omitted; ``Cache.lookup`` for that
        user raises the reason. After NoSpace or LocalError there is no replica, and the caller must
        ``discard``. Waits for writers, so call it in a worker thread.
        """
        assert self.complete, "published before all chunks were there"
        with self._visit(), self._lock:
            self._require_open()
            # A duplicate chunk may still be being written. Its bytes are the same, but it must not
            # change the file's times after they are recorded.
            self._written.wait_for(lambda: self._writers == 0)
            self._require_open()
            paths = self._owner.install(self, users)
            self._end()
        return paths

    def discard(self) -> None:
        """Delete the file and release its space. It is closed even if this raises LocalError."""
        with self._visit(), self._lock:
            if self._open:
                try:
                    self._owner.discard(self)
                finally:
                    self._digests.clear()
                    self._end()

    def discard_unless_busy(self) -> bool:
        """``discard`` for eviction. False if the file has ended, or another thread keeps it."""
        if not self._lock.acquire(timeout=BUSY_MAX_S):
            return False
        try:
            was_open = self._open
            self.discard()
            return was_open
        finally:
            self._lock.release()

    def close(self) -> None:
        """Close the file, keeping it and its space for ``Cache.begin``. Raises DiskHangs."""
        with self._visit(), self._lock:
            if self._open:
                self._owner.leave(self)
                self._end()

    def _on_corrupt_chunk(self, *, is_readable: bool) -> None:
        """A hook for the first chunk that ``recover`` rejects."""

    def _prepare_to_write(self) -> None:
        """A hook before each write, under the lock."""

    def _digest(self, chunk: int) -> Digest | None:
        """BLAKE3 of a chunk as it is on the disk; None on EIO, such as a bad sector."""
        begin, length = self.layout.offset_bytes(chunk), self.layout.length_bytes(chunk)
        with disk_errors("read a partial file"), Ignoring(errno.EIO):
            return digest_range(self.file.fd, begin, length)
        return None

    def _write(self, offset_bytes: int, data: memoryview) -> bool:
        """Write the bytes that belong to absent chunks; False if there are none."""
        with self._visit():
            with self._lock:
                self._require_open()
                parts = self._absent_parts(offset_bytes, data)
                if parts:
                    self._prepare_to_write()
                self._writers += 1
            try:
                with disk_errors("write a chunk"):
                    fd, sparse = self.file.fd, self._sparse
                    for absent in parts:
                        for part in [absent] if sparse is None else sparse.prepare(fd, *absent):
                            self._put(fd, *part)
            finally:
                self._end_use()
        return bool(parts)

    def _absent_parts(self, offset_bytes: int, data: memoryview) -> list[tuple[memoryview, int]]:
        """The parts of ``data`` outside the present chunks, with their offsets in the file."""
        size_bytes, end = self.layout.chunk_size_bytes, offset_bytes + len(data)
        chunks = range(offset_bytes // size_bytes, -(-end // size_bytes))
        if self._digests.keys().isdisjoint(chunks):
            return [(data, offset_bytes)]
        parts = []
        for chunk in chunks:
            if chunk not in self._digests:
                start = max(chunk * size_bytes, offset_bytes)
                stop = (chunk + 1) * size_bytes
                parts.append((data[start - offset_bytes : stop - offset_bytes], start))
        return parts

    def _put(self, fd: int, data: bytes | memoryview, offset_bytes: int) -> None:
        """Write; on ENOSPC, which can happen without preallocation, evict and retry once."""
        try:
            write_all(fd, data, offset_bytes)
        except OSError as error:
            if not (is_full(error) and self._owner.relieve(self)):
                raise
            write_all(fd, data, offset_bytes)

    def _begin_use(self, chunk: int) -> bool:
        """Keep the file open for I/O on a chunk; False if the chunk is already present."""
        with self._lock:
            self._require_open()
            if chunk in self._digests:
                return False
            self._writers += 1
            return True

    def _end_use(self) -> None:
        """End one thread's I/O. The last thread releases the file if the download has ended."""
        with self._lock:
            self._writers -= 1
            if self._writers == 0:
                self._written.notify_all()
                if not self._open:
                    self.file.release()

    def _require_open(self) -> None:
        if not self._open:
            raise LocalError("the partial file is no longer open")

    def _end(self) -> None:
        """Close the journal. The data file is released here, or by the last writer."""
        self._open = False
        if self._journal_fd is not None:
            os.close(self._journal_fd)
        if self._writers == 0:
            self.file.release()
