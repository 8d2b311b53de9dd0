"""Fills a download from a replica of the same file under another name, as after a rename.

``directories/logic/reuse.py`` says when two names are one file. The requester has opened the source
under the new name, and so may read the bytes. They are copied, so each name has its own replica.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, suppress

from blake3 import blake3

from swarmcache.disk import Cache
from swarmcache.engine.store.downloads.partial import Partial
from swarmcache.errors import LocalError
from swarmcache.values.ids import Digest, VersionId


def copy_chunks(
    cache: Cache, other_id: VersionId, partial: Partial
) -> Iterator[tuple[int, Digest]]:
    """Copy the chunks that a partial file lacks, and yield each with its digest.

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
