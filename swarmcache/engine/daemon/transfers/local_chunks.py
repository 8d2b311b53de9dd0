"""Takes the chunks of a download from this node's own replicas instead of from a peer."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

from blake3 import blake3

from swarmcache.chunks import DIGEST_BYTES, FileVersion, Manifest
from swarmcache.disk import Cache
from swarmcache.engine.daemon.transfers.chunk_io import FileSection, SpanWriter
from swarmcache.engine.logic.node.events import FetchChunk
from swarmcache.errors import LocalError
from swarmcache.store.downloads.partial import Partial
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.ids import Digest, VersionId

# A file that changes often has many outdated copies. The newest are the most likely to match.
PREDECESSORS_MAX = 2


class Predecessors:
    """The newest stored copies with the path and size of a file version.

    A chmod or a new hard link changes the ctime and thus makes a new file version. The cluster
    reads it once, under leases, and the readers announce its checksums. A node whose older copy has
    a chunk with the announced checksum copies that chunk on its own disk.
    """

    def __init__(self, cache: Cache, version: FileVersion) -> None:
        """Find the copies and read their manifests. Raises LocalError."""
        self._cache = cache
        replicas = [
            entry.replica
            for page in cache.entries(version.path)
            for entry in page
            if entry.replica.path == version.path
            and entry.replica.stamp.size_bytes == version.size_bytes
        ]
        replicas.sort(key=lambda replica: replica.created_s, reverse=True)
        self.manifests: dict[VersionId, Manifest] = {
            replica.version_id: manifest
            for replica in replicas[:PREDECESSORS_MAX]
            if (manifest := cache.manifest(replica.version_id)) is not None
        }

    def holder(self, first: int, digests: bytes) -> VersionId | None:
        """The version id of a copy whose chunks from ``first`` on have these digests, if any."""
        end = first + len(digests) // DIGEST_BYTES
        for version_id, manifest in self.manifests.items():
            if b"".join(manifest.digests[first:end]) == digests:
                return version_id
        return None

    def copy_span(
        self,
        holder: VersionId,
        request: FetchChunk,
        partial: Partial,
        on_progress: Callable[[], None] | None = None,
    ) -> bool:
        """Copy a span into ``partial``; False if the copy is gone or corrupt.

        ``on_progress`` follows each section of a long span. The copy is open only during the call,
        so it can still be evicted. Raises LocalError.
        """
        source = self._cache.open_source(holder)
        if source is None:
            return False

        writer = SpanWriter(partial, request)
        with closing(source):
            for section in writer.sections:
                if not _copy_section(source.fd, section, writer):
                    return False
                if on_progress is not None and request.is_long:
                    on_progress()
        return True


def _copy_section(fd: int, section: FileSection, writer: SpanWriter) -> bool:
    """Read, verify and write one section of a span; False if it is corrupt."""
    with disk_errors("read an older copy"):
        data = memoryview(os.pread(fd, section.length_bytes, section.offset_bytes))
    if writer.digests_of(data) != section.digests:
        return False
    writer.write(section, data)
    return True


def copy_chunks(
    cache: Cache, other_id: VersionId, partial: Partial
) -> Iterator[tuple[int, Digest]]:
    """Copy the chunks that a partial file lacks, and yield each with its digest.

    They come from a replica of the same file under another name, as after a rename.
    ``directories/logic/plan.py`` says when two names are one file. The requester has opened the
    source under the new name, and so may read the bytes. They are copied, so each name has its own
    replica.

    Ends early if the other replica is gone or corrupt. Raises LocalError if a write fails.
    """
    layout = partial.layout
    manifest = None
    with suppress(LocalError):
        manifest = cache.manifest(other_id)
    if manifest is None or manifest.layout != layout:
        return

    for chunk, digest in enumerate(manifest.digests):
        if partial.has(chunk):
            continue
        data = _read_chunk(cache, other_id, layout.offset_bytes(chunk), layout.length_bytes(chunk))
        if data is None or blake3(data).digest() != digest:
            return
        partial.write_chunk(chunk, data, digest)
        partial.checked_bytes += len(data)
        yield chunk, digest


def _read_chunk(cache: Cache, version_id: VersionId, offset: int, size_bytes: int) -> bytes | None:
    """Read a range of a replica, which is open only meanwhile; None if that fails."""
    with suppress(LocalError, OSError):
        source = cache.open_source(version_id)
        if source is not None:
            with closing(source):
                return os.pread(source.fd, size_bytes, offset)
    return None
