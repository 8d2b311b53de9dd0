"""Keeps the usage of the node's cache current, for ``status``, ``doctor`` and the tracker."""

from __future__ import annotations

import asyncio
import logging
import math
import time

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.store.loose_files import count_loose_files
from swarmcache.engine.store.usage import measure_usage
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.values.usage import UsageByUser

log = logging.getLogger(__name__)

# Between two measurements lie at least this time, and this multiple of the last one's CPU time.
PAUSE_MIN_S = 5.0
PAUSE_FACTOR = 100
# A request begins a measurement sooner, and waits this long for it.
REQUEST_WAIT_MAX_S = 2.0
REQUEST_PAUSE_FACTOR = 4
# With its pauses, the walk takes a few percent of a core while it lasts.
STEP_PAUSE_S = 0.05
WALK_PAUSE_FACTOR = 10


class UsageMeter:
    """Measures the cache in the background and on request. Use it in the event loop."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.latest = UsageByUser()
        self._measuring: asyncio.Task[None] | None = None
        self._began_s = self._measured_s = -math.inf
        self._cpu_s = 0.0

    async def current(self) -> UsageByUser:
        """The usage, measured now if that is quick, and otherwise as last measured.

        Millions of files take long. So can /proc, if a process has mapped a file of a hung server.
        """
        self._measure_after(REQUEST_PAUSE_FACTOR)
        left_s = self._began_s + REQUEST_WAIT_MAX_S - now_s()
        if self._measuring is not None and left_s > 0:
            await asyncio.wait([self._measuring], timeout=left_s)
        return self.latest

    def invalidate(self) -> None:
        """Make a measurement due, after a command has removed many copies."""
        self._measured_s = -math.inf

    async def watch_records(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_MIN_S)
            self._measure_after(PAUSE_FACTOR)

    def _measure_after(self, pause_factor: float) -> None:
        """Begin a measurement, unless one runs or has ended too recently."""
        is_due = now_s() >= self._measured_s + pause_factor * self._cpu_s
        if is_due and self._measuring is None:
            self._began_s = now_s()
            self._measuring = self._context.spawn(self._measure())

    async def _measure(self) -> None:
        context = self._context
        try:
            self.latest = await context.on_all_disks(self._measure_now, pool=context.threads.query)
        except LocalError as error:
            log.error("cannot measure the cache: %s", error)
        finally:
            self._measuring, self._measured_s = None, now_s()

    def _measure_now(self) -> UsageByUser:
        """Runs in a thread. Raises LocalError."""
        began_s = time.thread_time()
        usage = measure_usage(self._context.cache.disks)
        self._cpu_s = time.thread_time() - began_s
        return usage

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
