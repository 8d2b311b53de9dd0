"""Gives back the buffers, heap and open files that a daemon keeps to speed up further transfers.

Each of them has a limit, but would creep towards it for hours and then stay there.
"""

from __future__ import annotations

import asyncio
import gc
import logging

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.sources.piece_buffers import drop_idle_buffers
from swarmcache.engine.net.buffer_pool import unmap_free_buffers
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.system.service.heap import trim_heap

log = logging.getLogger(__name__)

# Mapping all buffers again takes some tens of milliseconds, about 1 % of such a pause.
IDLE_S = 2.0
# For a daemon whose transfers never pause, and for work that transfers nothing.
INTERVAL_MAX_S = 60.0


async def release_when_due(context: Context) -> None:
    """Release the spare resources when transfers pause, and once in every ``INTERVAL_MAX_S``."""
    traffic = context.traffic
    released_at_bytes, collected_s = 0, now_s()
    while True:
        former_bytes = traffic.total_bytes
        await asyncio.sleep(IDLE_S)

        # Nothing was transferred during the sleep, but something was since the last release.
        has_become_idle = traffic.total_bytes == former_bytes != released_at_bytes
        interval_has_passed = now_s() - collected_s >= INTERVAL_MAX_S
        if interval_has_passed:
            gc.collect()  # by itself it may not run for hours, after ``collect_garbage_rarely``
            collected_s = now_s()
        if has_become_idle or interval_has_passed:
            released_at_bytes = traffic.total_bytes
            await _release(context)


async def _release(context: Context) -> None:
    unmap_free_buffers()
    drop_idle_buffers()
    try:
        await context.on_all_disks(trim_heap)  # in a thread: it walks all free blocks
        await context.on_all_disks(context.cache.close_unused_files)
    except LocalError as error:
        log.info("cannot release unused memory and files: %s", error)
