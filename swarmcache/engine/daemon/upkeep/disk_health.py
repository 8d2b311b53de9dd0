"""Health checks: probes each cache disk once a second to detect hangs.

A hung disk is taken out of use (``DiskSet.shut_out``), and restored once it responds and all calls
on it have returned. Each disk is probed by its own thread, which may hang. A directory that a
cleaner has emptied is reopened here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TypeVar

from swarmcache.disk import Cache
from swarmcache.engine.store.cache_dir import CacheDir
from swarmcache.system.service.executor import BulkheadPool

log = logging.getLogger(__name__)

Result = TypeVar("Result")

ROUND_S = 1.0
# Rounds in which the disk completes no request of any process. Counting rounds instead of seconds
# makes a pause of this process (SIGSTOP, suspend) count as one.
SILENT_ROUNDS_MAX = 10
# A busy disk still completes other requests: with two writers saturating a 4 MB/s disk, a probe
# took up to 25 s, but some request completed every 0.4 s. Cached pages remain usable meanwhile. The
# limit equals the time that a download may wait for the disk.
BUSY_ROUNDS_MAX = 60


class DiskWatch:
    """Probes the disks of one cache. ``on_restored`` is called when a disk is in use again."""

    def __init__(self, cache: Cache, on_restored: Callable[[], None]) -> None:
        self._cache = cache
        self._on_restored = on_restored
        self._threads = BulkheadPool("watch", 1, 1)

    def close(self) -> None:
        """End the probe threads. Does not wait for running probes."""
        self._threads.close(0.0)

    async def watch_opening(self, path: str) -> None:
        """Watch a directory that could not be opened at start-up because its disk hung."""
        opening = asyncio.wrap_future(self._cache.disks.opening[path])
        await asyncio.gather(opening, return_exceptions=True)
        directory = self._cache.disks.add(path)
        if directory is not None:
            self._on_restored()
            await self.watch(directory)

    async def watch(self, directory: CacheDir) -> None:
        """Watch a directory of the cache, and those that replace it, until it is lost."""
        current: CacheDir | None = directory
        while current is not None:
            await self._watch_until_lost(current)
            current = await self._reopen(current)

    async def _reopen(self, old: CacheDir) -> CacheDir | None:
        """Create an emptied directory again; None if it is lost for good."""
        while old in self._cache.disks.emptied:
            await asyncio.sleep(ROUND_S)  # lets the cleaner finish
            if directory := await self._call(old, self._cache.disks.reopen, old):
                self._on_restored()
                return directory
        return None

    async def _watch_until_lost(self, directory: CacheDir) -> None:
        """Probe a disk in rounds: shut it out when it hangs, and take it back when it recovers."""
        while not self._cache.disks.lost(directory):
            probe = self._call(directory, directory.root.ask_device)
            rounds = await _rounds_hung(probe, directory.root.requests_done)
            if rounds:
                silent_s = rounds * ROUND_S
                self._cache.disks.shut_out(
                    directory, f"its disk has not answered for {silent_s:g} s"
                )
                await asyncio.gather(probe, return_exceptions=True)
            elif directory.gate.shut and directory.gate.empty:
                await self._call(directory, self._cache.disks.take_back, directory)
                self._on_restored()
            await asyncio.sleep(ROUND_S)

    def _call(
        self, directory: CacheDir, function: Callable[..., Result], *args: object
    ) -> asyncio.Future[Result]:
        return asyncio.wrap_future(self._threads.submit(directory, None, function, *args))


async def _rounds_hung(probe: asyncio.Future[None], requests_done: Callable[[], int]) -> int:
    """The number of rounds that a probe has taken, if the disk counts as hung; else 0.

    A probe that fails has completed too. Other code decides whether the disk is lost.
    """
    silent_rounds, before = 0, requests_done()
    for round_number in range(1, BUSY_ROUNDS_MAX + 1):
        done, _ = await asyncio.wait([probe], timeout=ROUND_S)
        if done:
            log.debug("the disk responds: %s", probe.exception())
            return 0
        now = requests_done()
        silent_rounds = silent_rounds + 1 if now == before else 0
        before = now
        if silent_rounds == SILENT_ROUNDS_MAX:
            return round_number
    return BUSY_ROUNDS_MAX
