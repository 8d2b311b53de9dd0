"""A cache with room for a few files of one size, for the tests of eviction."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from swarmcache.chunks import FileVersion
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.room.space import OVERHEAD_BYTES, UNCOUNTED_MAX_BYTES
from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, open_cache

SIZE_BYTES = 4 * CHUNK_BYTES
FILE_BYTES = SIZE_BYTES + 4096 + OVERHEAD_BYTES  # with its manifest
HOUR_S = 3600.0


def small_cache(root: Path, files: int, min_age_s: float = HOUR_S) -> CacheDir:
    """A cache with space for ``files`` files of ``SIZE_BYTES``."""
    limit_bytes = files * FILE_BYTES + UNCOUNTED_MAX_BYTES
    return open_cache(root, max_usage=lambda _: limit_bytes, min_age_s=min_age_s)


def numbered(number: int, size_bytes: int = SIZE_BYTES) -> tuple[FileVersion, bytes]:
    return a_file(size_bytes, b"/nfs/%d" % number, number)


def here(cache: CacheDir, versions: Sequence[FileVersion]) -> list[bool]:
    replicas = set(cache.serving.replicas())
    return [version.version_id in replicas for version in versions]


def begin(cache: CacheDir, files: int = 1) -> None:
    """Reserve and release the space of ``files`` files."""
    size_bytes = SIZE_BYTES + (files - 1) * FILE_BYTES
    cache.downloads.begin(a_file(size_bytes, b"/nfs/new")[0], 1 << 20).discard()


def age(disk, version_id, used_s):
    disk.store.objects.set_read(version_id, used_s)
    disk.store.uses.forget(version_id)
    disk.index.limit_uses(used_s)


def unlink_outdated(cache, version):
    """Remove the user's link to a replica, as when its source is found changed."""
    with cache.store.lock:
        cache.editor.unlink(cache.index.find(version.version_id), ME, outdated=True)
