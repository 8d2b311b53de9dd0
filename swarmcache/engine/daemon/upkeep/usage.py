"""Keeps the usage of the node's cache current, for ``status``, ``doctor`` and the tracker.

It takes two measurements: a walk that counts the loose files, and the sum of the records, which
includes the walk's last result. ``logic/pacing.py`` says when each is repeated.

The sum needs a look into /proc, which takes seconds among thousands of processes. Sums share that
look for a time in proportion to its cost, so that a pin shows promptly on a busy node too.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.logic.pacing import QUIET_PAUSE_S, REQUEST_PAUSE_FACTOR, Pacing
from swarmcache.errors import LocalError
from swarmcache.store.node.disk_set import DiskSet
from swarmcache.store.node.loose_files import count_loose_files, loose_state_of
from swarmcache.store.node.usage import Sightings, measure_usage, state_of
from swarmcache.system import procfs
from swarmcache.system.clock import now_s
from swarmcache.values.usage import UsageByUser

log = logging.getLogger(__name__)

POLL_S = 2.0  # between two looks for a change
# While the cache keeps changing, the sum takes 1 % of a core.
PAUSE_FACTOR = 100
# The walk's cost includes the pauses between its steps, so it takes about as much.
STEP_PAUSE_S = 0.05
WALK_PAUSE_FACTOR = 10
# A look into /proc is shared for this multiple of its CPU time, up to ``QUIET_PAUSE_S``.
SIGHTINGS_FACTOR = 300
# A request waits this long for both measurements, and half as long for the walk.
REQUEST_WAIT_MAX_S = 2.0


class UsageMeter:
    """Measures the cache in the background and on request. Use it in the event loop.

    ``on_measured`` is called when ``latest`` has been renewed.
    """

    def __init__(self, context: Context, on_measured: Callable[[], object]) -> None:
        self._context = context
        self._on_measured = on_measured
        self.latest = UsageByUser()
        self._sightings: Sightings | None = None
        self._sighted_s = 0.0
        self._walk = _Repeated(context, loose_state_of, self._count_loose, WALK_PAUSE_FACTOR)
        self._sum = _Repeated(context, state_of, self._add_up, PAUSE_FACTOR)

    @property
    def outdated_since_s(self) -> float | None:
        """When all of ``latest`` was last known to be right. None if no change is known since."""
        times_s = (each.pacing.outdated_since_s for each in (self._walk, self._sum))
        return min((time_s for time_s in times_s if time_s is not None), default=None)

    async def current(self) -> UsageByUser:
        """The usage, measured now if that is quick, and otherwise as last measured."""
        began_s = now_s()
        await self._walk.request(REQUEST_WAIT_MAX_S / 2)
        self._drop_sightings_after(REQUEST_PAUSE_FACTOR)
        await self._sum.request(REQUEST_WAIT_MAX_S - (now_s() - began_s))
        return self.latest

    def invalidate(self) -> None:
        """Make a measurement due, after a command has removed many copies."""
        self._sum.invalidate()

    async def watch(self) -> None:
        """Measure after each change, and now and then without one."""
        while True:
            await asyncio.sleep(POLL_S)
            await self._walk.begin_if_due()
            self._drop_sightings_after(SIGHTINGS_FACTOR)
            await self._sum.begin_if_due()

    def _drop_sightings_after(self, factor: float) -> None:
        """Have the next sum look into /proc again, once this multiple of that cost has passed."""
        shared_s = min(factor * self._sightings.cpu_s, QUIET_PAUSE_S) if self._sightings else 0.0
        if now_s() >= self._sighted_s + shared_s:
            self._sightings = None

    async def _add_up(self) -> float:
        """Renew ``latest``. Returns the CPU time, without that of the look into /proc."""
        context, disks = self._context, self._context.cache.disks
        sightings = self._sightings or Sightings(disks)
        is_shared = sightings is self._sightings

        def measure() -> tuple[UsageByUser, float]:
            began_s = procfs.thread_cpu_s() - sightings.cpu_s
            usage = measure_usage(disks, sightings)
            return usage, procfs.thread_cpu_s() - sightings.cpu_s - began_s

        self.latest, cpu_s = await context.on_all_disks(measure, pool=context.threads.query)
        if not is_shared:
            self._sightings, self._sighted_s = sightings, now_s()
        self._on_measured()
        return cpu_s

    async def _count_loose(self) -> float:
        began_s = now_s()
        steps = count_loose_files(self._context.cache.trees.disks())
        while True:
            if await self._context.on_all_disks(next, steps, "done"):
                return now_s() - began_s
            await asyncio.sleep(STEP_PAUSE_S)


class _Repeated:
    """One of the measurements, of which only one runs at a time.

    ``state_of``: see ``Pacing``. ``measure`` returns its cost in seconds. Both raise LocalError.
    """

    def __init__(
        self,
        context: Context,
        state_of: Callable[[DiskSet], Hashable],
        measure: Callable[[], Awaitable[float]],
        pause_factor: float,
    ) -> None:
        self.pacing = Pacing(pause_factor)
        self._context = context
        self._state_of = state_of
        self._measure = measure
        self._running: asyncio.Task[None] | None = None
        self._began_s = 0.0
        self._is_wanted = False

    def invalidate(self) -> None:
        """Make a measurement due. One that is running may have missed the change, so it repeats."""
        self.pacing.invalidate()
        if self._running is not None:
            self._began_s, self._is_wanted = now_s(), True

    async def request(self, duration_max_s: float) -> None:
        """Measure if the pacing allows it. Wait until the measurement has taken this long."""
        if self.pacing.allows_request(now_s()):
            self._begin()
        left_s = self._began_s + duration_max_s - now_s()
        if self._running is not None and left_s > 0:
            await asyncio.wait([self._running], timeout=left_s)

    async def begin_if_due(self) -> None:
        try:
            state = await self._state()
        except LocalError as error:
            log.error("cannot look for changes in the cache: %s", error)
            return
        self.pacing.looked(state, now_s())
        if self.pacing.is_due(state, now_s()):
            self._begin()

    def _begin(self) -> None:
        if self._running is None:
            self._began_s, self._is_wanted = now_s(), True
            self._running = self._context.spawn(self._run())

    async def _run(self) -> None:
        try:
            while self._is_wanted:
                self._is_wanted = False
                await self._run_once()
        finally:
            self._running = None

    async def _run_once(self) -> None:
        began_s = now_s()
        try:
            state = await self._state()
            cost_s = await self._measure()
            self.pacing.measured(state, cost_s, now_s())
            self.pacing.renewed(began_s)
        except LocalError as error:
            log.error("cannot measure the cache: %s", error)
            self.pacing.measured(None, now_s() - began_s, now_s())

    async def _state(self) -> Hashable:
        context = self._context
        disks, pool = context.cache.disks, context.threads.query
        return await context.on_all_disks(self._state_of, disks, pool=pool)
