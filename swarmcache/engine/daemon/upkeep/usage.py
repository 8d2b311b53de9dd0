"""Keeps the usage of the node's cache current, for ``status``, ``doctor`` and the tracker."""

from __future__ import annotations

import asyncio
import logging
import math

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.store.loose_files import count_loose_files
from swarmcache.engine.store.usage import measure_usage
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.values.usage import UsageByUser

log = logging.getLogger(__name__)

# Between two measurements lie at least this time, and this multiple of the last one's duration.
PAUSE_MIN_S = 5.0
PAUSE_FACTOR = 100
# A request waits for a new measurement if that is quick. Requests too take only a part of the time.
QUICK_MAX_S = 2.0
REQUEST_PAUSE_FACTOR = 4
# With its pauses, the walk takes a few percent of a core while it lasts.
STEP_PAUSE_S = 0.05
WALK_PAUSE_FACTOR = 10


class UsageMeter:
    """Measures the cache in the background and on request. Use it in the event loop."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._lock = asyncio.Lock()
        self.latest = UsageByUser()
        self._measured_s = -math.inf
        self._duration_s = 0.0

    async def current(self) -> UsageByUser:
        """The usage, measured now unless the cache has millions of files. Raises LocalError."""
        if self._duration_s <= QUICK_MAX_S:
            await self._measure_after(REQUEST_PAUSE_FACTOR)
        return self.latest

    def invalidate(self) -> None:
        """Make a measurement due, after a command has removed many copies."""
        self._measured_s = -math.inf

    async def watch_records(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_MIN_S)
            try:
                await self._measure_after(PAUSE_FACTOR)
            except LocalError as error:
                log.error("cannot measure the cache: %s", error)

    async def _measure_after(self, pause_factor: float) -> None:
        context = self._context
        async with self._lock:
            began_s = now_s()
            if began_s >= self._measured_s + pause_factor * self._duration_s:
                disks, pool = context.cache.disks, context.threads.query
                self.latest = await context.on_all_disks(measure_usage, disks, pool=pool)
                self._measured_s = now_s()
                self._duration_s = self._measured_s - began_s

    async def watch_loose_files(self) -> None:
        pause_s = PAUSE_MIN_S
        while True:
            await asyncio.sleep(pause_s)
            began_s = now_s()
            try:
                await self._walk()
            except LocalError as error:
                log.error("cannot measure the users' directories: %s", error)
            pause_s = max(PAUSE_MIN_S, WALK_PAUSE_FACTOR * (now_s() - began_s))

    async def _walk(self) -> None:
        steps = count_loose_files(self._context.cache.trees.disks())
        while True:
            if await self._context.on_all_disks(next, steps, "done"):
                return
            await asyncio.sleep(STEP_PAUSE_S)
