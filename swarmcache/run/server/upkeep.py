"""Frees what a job's daemon no longer needs: the copies of ended jobs, and memory."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from swarmcache.disk import Cache
from swarmcache.errors import LocalError
from swarmcache.peer import Daemon
from swarmcache.run.workspace.directories import Directories, open_notices

_POLL_S = 0.5
_FILES_AT_ONCE = 256
_IDLE_S = 2.0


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


async def free_memory_when_due(daemon: Daemon, own_directory: Path) -> None:
    """Free the memory of transfers, which counts against the job.

    That is due when the command is about to start, and when later transfers have ended.
    """
    command_is_due = asyncio.Event()

    def on_notice() -> None:
        os.read(notices, 1)
        command_is_due.set()

    with suppress(OSError):  # the pause after the transfers frees it too
        notices = open_notices(own_directory)
        asyncio.get_running_loop().add_reader(notices, on_notice)

    freed_at_bytes = 0
    while True:
        former_bytes = daemon.transferred_bytes
        with suppress(TimeoutError):
            await asyncio.wait_for(command_is_due.wait(), _IDLE_S)

        # Nothing was transferred during the wait, but something since memory was last freed.
        has_become_idle = daemon.transferred_bytes == former_bytes != freed_at_bytes
        if command_is_due.is_set() or has_become_idle:
            command_is_due.clear()
            freed_at_bytes = daemon.transferred_bytes
            daemon.free_memory()
