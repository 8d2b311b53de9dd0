"""Background work on the cache's disks: health checks, limits, expiry, scrubbing and repair."""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from itertools import islice
from typing import TypeVar

from swarmcache.disk import together
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.upkeep.disk_health import DiskWatch
from swarmcache.engine.daemon.upkeep.replicas_elsewhere import ReplicasElsewhere
from swarmcache.engine.daemon.upkeep.scrub import Scrubber, Stopped
from swarmcache.engine.daemon.upkeep.shortages import Shortages
from swarmcache.engine.daemon.upkeep.spare_resources import release_when_due
from swarmcache.engine.logic.node.events import (
    DiskMeasured,
    DownloadEvicted,
    ReplicasLost,
    WriteFailed,
)
from swarmcache.engine.store.downloads.partial import Partial
from swarmcache.engine.store.eviction.aliases import remove_dangling_aliases
from swarmcache.engine.store.eviction.retention import PASS_S
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

DISK_STATUS_S = 5.0
# A job that writes 1 GB/s to the same disk takes up to 5 GB of ``cache.min_free`` in between.
KEEP_LIMITS_S = 5.0
WATCH_JOBS_S = 5.0
# Between two slices of an expiry pass, so that other work gets the disk.
EXPIRY_PAUSE_S = 0.5
# Entries of evicted directories that one call removes: about 20 ms in a disk thread.
TRASH_ENTRIES = 1024
TRASH_POLL_S = 0.5
# Directories and links that one call of the sweep for aliases handles, and the pause after it.
SWEEP_STEPS = 256
SWEEP_PAUSE_S = 0.05

Result = TypeVar("Result")


class Maintenance:
    """Runs the periodic tasks and the repairs.

    One per daemon. Call ``start``, and ``stop`` before the cache is closed.
    """

    def __init__(self, context: Context, transfers: FileTransfers) -> None:
        self._context = context
        self._cache = cache = context.cache
        self._submit = context.submit
        self._transfers = transfers
        self._scrubber = Scrubber(
            cache,
            context.config.cache.scrub_rate_bytes_per_s,
            context.submit_from_thread,
            lambda: context.loop.call_soon_threadsafe(self._repair_damaged),
        )
        self._watch = DiskWatch(cache, self._disk_restored)
        self._unreadable: set[VersionId] = set()  # being verified after a read error
        self._sweep_due = asyncio.Event()  # the last sweep for aliases may have missed some
        self.shortages = Shortages(context)
        self.directories = cache.directories()  # as last measured
        self.is_full = False  # as last measured for the gossip
        cache.hooks.asker, cache.hooks.has_process = context.jobs.asker, context.jobs.has_process
        cache.hooks.count_elsewhere = ReplicasElsewhere(context.pending, context.spawn).counts

    def start(self, *, expires: bool = True) -> None:
        """Begin the periodic tasks.

        ``expires`` is false for a job's daemon, whose job has yet to ask for its old copies.
        """
        spawn, loop = self._context.spawn, self._context.loop

        def on_lost(reason: str, partials: list[Partial]) -> None:
            loop.call_soon_threadsafe(self._disk_lost, reason, partials)

        def on_evicted(partial: Partial) -> None:
            loop.call_soon_threadsafe(self._download_evicted, partial)

        self._cache.disks.on_lost = on_lost
        self._cache.hooks.on_download_evicted = on_evicted
        self._cache.hooks.notify = self._report_evictions
        for directory in self._cache.disks.all:
            spawn(self._watch.watch(directory))
        for path in self._cache.disks.opening:
            spawn(self._watch.watch_opening(path))
        spawn(self._flush_and_measure())
        spawn(self._keep_limits())
        spawn(self._remove_trash())
        spawn(self._watch_jobs())
        spawn(self._sweep_aliases())
        spawn(self.shortages.watch())
        spawn(release_when_due(self._context))
        if expires and (max_age_s := self._context.config.cache.max_age_s) is not None:
            spawn(self._expire(min(PASS_S, max_age_s / 4)))
        self._scrubber.start()

    def stop(self) -> None:
        """Blocks until the scrub thread has ended."""
        self._watch.close()
        self._scrubber.stop()

    async def complete_indexes(self) -> None:
        """Rebuild a lost index now, for a daemon that does not ``start``. Raises LocalError."""
        if not all(disk.index.complete for disk in self._cache.disks.all):
            await self._context.on_all_disks(list, self._cache.list_objects())

    async def tidy_up(self, duration_max_s: float) -> None:
        """Remove superseded and expired copies, a slice at a time until the time is over."""
        end_s = now_s() + duration_max_s
        remove_trash = functools.partial(self._cache.trees.remove_trash, TRASH_ENTRIES)
        for remove_some in (self._cache.keep_limits, self._cache.drop_unused, remove_trash):
            while await self._attempt(remove_some, "cannot remove old copies") and now_s() < end_s:
                pass

    def sweep_soon(self) -> None:
        """Have the links removed that have outlived their copies."""
        self._sweep_due.set()

    def _report_evictions(self, version_ids: Sequence[VersionId]) -> Future[None]:
        """Tell the state machine, from a thread, of replicas that are about to be evicted.

        The future is done once it knows of them.
        """
        reported: Future[None] = Future()

        def report() -> None:
            for version_id in version_ids:
                self._context.packs.dropped(version_id)
            reported.set_result(None)

        self._context.loop.call_soon_threadsafe(report)
        return reported

    def _download_evicted(self, partial: Partial) -> None:
        version_id = partial.version.version_id
        if self._transfers.partial(version_id) is partial:
            self._submit(DownloadEvicted(version_id))

    def _disk_lost(self, reason: str, partials: Sequence[Partial]) -> None:
        """Restart the downloads that were writing to that disk."""
        for partial in partials:
            version_id = partial.version.version_id
            if self._transfers.partial(version_id) is partial:
                self._submit(WriteFailed(version_id, reason))
        self._submit(ReplicasLost())

    def _disk_restored(self) -> None:
        """Have the replicas of a disk that is in use again checked and announced."""
        self._scrubber.restart()
        self._sweep_due.set()
        self._submit(ReplicasLost())
        self._context.disk_restored.set()
        self._context.disk_restored.clear()

    # --- periodic work --------------------------------------------------------------------------

    async def _attempt(self, function: Callable[[], Result], failure: str) -> Result | None:
        """Call a function in a disk thread. On LocalError, log ``failure`` and return None."""
        try:
            return await self._context.on_all_disks(function)
        except LocalError as error:
            log.error("%s: %s", failure, error)
            return None

    async def _flush_and_measure(self) -> None:
        """Write the copies' last-use times to the index, and measure the disks."""
        while True:
            self._repair_damaged()
            await self._attempt(self._cache.look_after, "cannot update the cache on disk")
            failure = "cannot measure the disk of the cache"
            if (directories := await self._attempt(self._cache.directories, failure)) is not None:
                self.directories = directories
                lost = sum(bool(each.lost) for each in directories)
                disk, evictions = together(directories), self._cache.hooks.evictions.totals
                self._submit(DiskMeasured(disk, lost, evictions, self.is_full))
            await asyncio.sleep(DISK_STATUS_S)

    async def _keep_limits(self) -> None:
        """Evict when other programs fill the disk."""
        while True:
            await self._attempt(
                self._cache.keep_limits, "cannot evict to keep the cache within its limits"
            )
            await asyncio.sleep(KEEP_LIMITS_S)

    async def _remove_trash(self) -> None:
        """Remove the rest of the directories that requests have evicted."""
        trees = self._cache.trees
        remove = functools.partial(trees.remove_trash, TRASH_ENTRIES)
        while True:
            more = trees.has_trash() and await self._attempt(remove, "cannot remove evicted files")
            if not more:
                await asyncio.sleep(KEEP_LIMITS_S if more is None else TRASH_POLL_S)

    async def _watch_jobs(self) -> None:
        """Remove the links that only ended jobs have needed."""
        while True:
            await self._attempt(self._context.jobs.drop_ended, "cannot clean up after ended jobs")
            await asyncio.sleep(WATCH_JOBS_S)

    async def _sweep_aliases(self) -> None:
        """Remove needless links at the start, every ``PASS_S``, and when that is due."""
        while True:
            self._sweep_due.clear()
            await self._sweep_once()
            with suppress(TimeoutError):
                async with asyncio.timeout(PASS_S):
                    await self._sweep_due.wait()

    async def _sweep_once(self) -> None:
        disks = [disk for disk in self._cache.disks.all if not self._cache.disks.lost(disk)]
        sweep = remove_dangling_aliases([disk.registry for disk in disks])
        advance = functools.partial(_advance, sweep)
        while True:
            if not await self._attempt(advance, "cannot clean up the users' directories"):
                return
            await asyncio.sleep(SWEEP_PAUSE_S)

    async def _expire(self, interval_s: float) -> None:
        """Remove the copies that were not used for ``cache.max_age``."""
        while True:
            more = await self._attempt(self._cache.drop_unused, "cannot remove expired copies")
            await asyncio.sleep(EXPIRY_PAUSE_S if more else interval_s)

    # --- corrupt copies -------------------------------------------------------------------------

    async def verify(self, version_id: VersionId) -> list[int] | None:
        """``Cache.verify``, followed by a repair of the corrupt chunks. Raises LocalError.

        Cancellation also stops the hashing thread.
        """
        cancelled = threading.Event()

        def after_piece(size_bytes: int) -> None:
            self._scrubber.raise_if_stopped(size_bytes)
            if cancelled.is_set():
                raise Stopped

        loop, pool = self._context.loop, self._context.threads.digest
        try:
            corrupt = await loop.run_in_executor(pool, self._cache.verify, version_id, after_piece)
        except Stopped as error:
            raise LocalError("the daemon is being stopped") from error
        except asyncio.CancelledError:
            cancelled.set()
            raise
        self._repair_damaged()
        return corrupt

    async def check_reported(self, version_ids: Sequence[VersionId]) -> None:
        """Verify the replicas that a peer reports as corrupt."""
        for version_id in version_ids:
            try:
                corrupt = await self.verify(version_id)
            except LocalError as error:
                log.error("cannot verify a replica that a peer reports as corrupt: %s", error)
                continue
            if corrupt is not None:
                result = "and it is" if corrupt else "but it is intact"
                log.warning("a peer reports replica %s as corrupt, %s", version_id.hex(), result)

    def check_unreadable(self, version_id: VersionId) -> None:
        """Verify a replica after a read error in an upload.

        Otherwise it would stay announced until it is scrubbed, and every peer would try it.
        """
        if version_id not in self._unreadable:
            self._unreadable.add(version_id)
            self._context.spawn(self._check_unreadable(version_id))

    async def _check_unreadable(self, version_id: VersionId) -> None:
        try:
            await self.verify(version_id)
        except LocalError as error:
            log.error("cannot verify a replica after a read error: %s", error)
        finally:
            self._unreadable.remove(version_id)

    def _repair_damaged(self) -> None:
        """Withdraw quarantined copies from the tracker, and download them again."""
        for version_id, damaged in self._cache.take_damaged().items():
            self._context.packs.dropped(version_id)
            if damaged is not None:
                self._transfers.repair(damaged)


def _advance(sweep: Iterator[None]) -> bool:
    """Take up to ``SWEEP_STEPS`` steps. Returns whether there may be more."""
    return len(list(islice(sweep, SWEEP_STEPS))) == SWEEP_STEPS
