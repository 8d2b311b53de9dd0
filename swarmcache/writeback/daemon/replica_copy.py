"""Creates a replica from a local copy of a file that a client has just written.

The copy is reflinked where the file system supports that (Btrfs, XFS), and copied otherwise. Either
way every chunk is hashed, and the whole must match the checksum that the client states.

The client is trusted because it has the file open for writing: it could put any bytes there, so
lying about them gains nothing.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources.relayed import source_for
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError, SourceChanged, SourceFailed
from swarmcache.store.downloads.partial import READ_SIZE_BYTES, Partial, digest_range
from swarmcache.system.clock import now_s
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import Digest, VersionId


class Waits:
    """Times the blocking calls on one user's files of one size class. One runs at a time.

    ``done_bytes``: the work on all of those replicas, which queue for one thread.
    """

    def __init__(self) -> None:
        self.done_bytes = 0
        self._since_s: float | None = None

    def waited_s(self) -> float:
        """How long the current call has taken; 0 if there is none."""
        since_s = self._since_s
        return 0.0 if since_s is None else now_s() - since_s

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Wrap a call that may hang on the user's file system."""
        self._since_s = now_s()
        try:
            yield
        finally:
            self._since_s = None


class ReplicaCopy:
    """The creation of one replica."""

    def __init__(
        self,
        cache: Cache,
        version: FileVersion,
        chunk_size_bytes: int,
        digest: Digest,
        users: Sequence[User],
        waits: Waits,
    ) -> None:
        """``digest``: the BLAKE3 of the whole file. ``waits`` times the calls that may hang."""
        self._cache = cache
        self._version = version
        self._chunk_size_bytes = chunk_size_bytes
        self._digest = digest
        self._users = users
        self._waits = waits
        # Held while the partial file is created or published, which blocks only on the cache's
        # disk.
        self._lock = threading.Lock()
        self._partial: Partial | None = None
        self._abandoned = False
        self._published = False

    def make(self, file_fd: int, copy_fd: int, client: Credentials | None = None) -> None:
        """Fill and publish the replica. Slow, so call it in a thread.

        ``file_fd``: the written file on the file server. ``copy_fd``: the local copy to read.

        Raises NoSpace or LocalError; there is no replica then.
        """
        with self._lock:
            self._require_wanted()
            for directory in self._cache.disks.all:
                directory.evictor.admit_unrequested(self._version)
            user = self._users[0].name if self._users else ""
            partial = self._partial = self._cache.begin(self._version, self._chunk_size_bytes, user)
            partial.file.retain()  # ``abandon`` may close it while it is read
        try:
            self._fill(partial, copy_fd)
            with self._waits.waiting():
                same = source_for(file_fd, self._version, client).is_same()
            if not same:
                raise SourceChanged("the file was changed meanwhile")
            with self._lock:
                self._require_wanted()
                partial.seen_s = None
                partial.publish(self._users)
                self._published = True
        except BaseException:
            partial.discard()
            raise
        finally:
            partial.file.release()

    def abandon(self) -> bool:
        """Discard the partial file, although ``make`` may still hang in a call.

        False if the replica is already published. Blocks on the disk. Raises LocalError.
        """
        with self._lock:
            self._abandoned = not self._published
            if self._abandoned and self._partial is not None:
                self._partial.discard()
            return self._abandoned

    def _require_wanted(self) -> None:
        if self._abandoned:
            raise LocalError("the copy could not be read in time")

    def _fill(self, partial: Partial, copy_fd: int) -> None:
        """Store all chunks. Raises LocalError, or SourceChanged if the copy has other bytes."""
        recovered: dict[int, Digest] = {}
        for chunk, digest in partial.recover():
            recovered[chunk] = digest
            self._waits.done_bytes += partial.layout.length_bytes(chunk)

        cloned = not recovered and partial.clone(copy_fd)
        whole = blake3()
        buffer = memoryview(bytearray(min(READ_SIZE_BYTES, self._version.size_bytes)))
        for chunk in range(partial.layout.chunk_count):
            hasher = blake3()
            offset = partial.layout.offset_bytes(chunk)
            end = offset + partial.layout.length_bytes(chunk)
            while offset < end:
                # Hash what the replica holds, even if the copy is being modified.
                fd = partial.file.fd if cloned else copy_fd
                with self._waits.waiting():
                    piece = buffer[: _read(fd, buffer[: end - offset], offset)]
                hasher.update(piece)
                whole.update(piece)
                if not cloned:
                    partial.write_piece(offset, piece)
                offset += len(piece)
                self._waits.done_bytes += len(piece)
            if recovered.get(chunk, hasher.digest()) != hasher.digest():
                raise LocalError("the cache holds different content for this file version")
            partial.commit_chunk(chunk, Digest(hasher.digest()))
        if whole.digest() != self._digest:
            raise SourceChanged("the copy no longer has the bytes that were written")


def is_replica(cache: Cache, version_id: VersionId, digest: Digest) -> bool:
    """Whether the replica of this file version has this checksum. Slow. Raises LocalError."""
    source = cache.open_source(version_id)
    if source is None:
        return False
    try:
        with disk_errors("read a replica"):
            return digest_range(source.fd, 0, os.fstat(source.fd).st_size) == digest
    finally:
        source.close()


def _read(fd: int, buffer: memoryview, offset: int) -> int:
    try:
        size_bytes = os.preadv(fd, [buffer], offset)
    except OSError as error:
        raise SourceFailed(f"cannot read the copy: {error.strerror}") from error
    if size_bytes == 0:
        raise SourceChanged("the copy is shorter than the file")
    return size_bytes
