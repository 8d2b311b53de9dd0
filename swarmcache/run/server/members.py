"""Frees the copies of ended jobs in a cache that jobs share."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from swarmcache.disk import Cache
from swarmcache.errors import LocalError
from swarmcache.run.workspace.directories import Directories

_POLL_S = 0.5
_FILES_AT_ONCE = 256


async def follow_members(cache: Cache, directories: Directories) -> None:
    """Keep the evictors informed of when the oldest job that uses this cache began.

    A copy that was last used before then may be evicted. Unless the cache is kept, such a copy is
    removed at once: a long array must not fill the disk with the inputs of its past tasks. The
    removal waits until some job is *settled*: it has its inputs, and so holds the common ones.
    """
    cleared_s = 0.0  # the start for which all older copies have been removed
    while (shared := directories.shared) is not None:
        await asyncio.sleep(_POLL_S)
        start_s = min(await asyncio.to_thread(shared.starts_s), default=0.0)
        for disk in cache.disks.all if cache.hooks.job_start_s is not None else ():
            cache.hooks.job_start_s = start_s
            if (
                directories.kept
                or start_s == cleared_s
                or not await asyncio.to_thread(shared.has_settled_member)
            ):
                continue
            with suppress(LocalError):
                limits = (start_s, time.time(), _FILES_AT_ONCE)
                _, examined = await asyncio.to_thread(disk.retention.drop_older, *limits)
                cleared_s = start_s if examined < _FILES_AT_ONCE else cleared_s
