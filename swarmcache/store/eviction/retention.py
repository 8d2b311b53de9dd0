"""Expiry: removes the replicas of one cache directory that are unused for ``cache.max_age``.

Use means the same as for eviction: served by the daemon, or open or read by a process. Replicas
that are pinned, held, claimed or being uploaded stay, and the tracker is notified before a removal.

Ages are measured by the wall clock, which is checked for steps every few seconds
(``steady_clock``). After a step, all replicas count as used at that moment, and last-use times in
the future, which would block eviction, are clamped.
"""

from __future__ import annotations

import logging
import threading
from itertools import islice

from swarmcache.errors import NoSpace
from swarmcache.store.directories.registry import Registry
from swarmcache.store.eviction.remover import Remover
from swarmcache.store.eviction.victims import IdlePartials, Search
from swarmcache.store.index.steady_clock import ClockReading, read_clock, unused_since_s
from swarmcache.system.files import in_use
from swarmcache.values.batches import batches
from swarmcache.values.ids import DirectoryId, VersionId

log = logging.getLogger(__name__)

# Files per pass: 0.1 s on a fast disk, so that a disk thread's other work is not delayed long.
FILES_MAX = 256
# The interval between passes, and between clock readings saved in the index.
PASS_S = 3600.0


class Retention:
    """Expires the unused copies of one disk.

    Call ``check_clock`` every few seconds and ``drop_unused`` periodically. Thread-safe.

    ``max_age_s`` is infinite if nothing expires.
    """

    def __init__(
        self, registry: Registry, remover: Remover, boot_id: bytes, max_age_s: float
    ) -> None:
        self._registry, self._remover = registry, remover
        self._store = store = registry.replicas
        self._index, self._uses, self._partials = store.index, store.uses, IdlePartials(store)
        self._boot_id = boot_id
        self._max_age_s = max_age_s
        self._lock = threading.Lock()
        self._reading: ClockReading | None = None
        self._noted: ClockReading | None = None  # the reading saved in the index

    def check_clock(self, wall_s: float, up_s: float) -> ClockReading:
        """Record a reading of the clocks, and restart all ages if the wall clock was set.

        ``wall_s``: since the epoch; ``up_s``: since the boot. Raises LocalError.
        """
        with self._lock:
            former = self._reading or self._index.clock()
            reading = read_clock(former, wall_s, up_s, self._boot_id, self._max_age_s)
            was_set = former is not None and reading.steady_since_s != former.steady_since_s
            if was_set:
                log.warning(
                    "the clock was set, or the machine was off for a long time; cache.max_age"
                    " restarts now for all cached files"
                )
                self._uses.flush(self._index.touch)
                self._index.limit_uses(wall_s)
            if was_set or self._noted is None or wall_s >= self._noted.wall_s + PASS_S:
                self._note(reading)
            self._reading = reading
            return reading

    def _note(self, reading: ClockReading) -> None:
        try:
            self._index.note_clock(reading)
        except NoSpace as error:  # the next check retries
            log.info("%s", error)
        else:
            self._noted = reading

    def expired_until_s(self, wall_s: float, up_s: float) -> float | None:
        """The time up to which things have expired, or None after a step. Raises LocalError."""
        return unused_since_s(self.check_clock(wall_s, up_s), self._max_age_s)

    def drop_unused(self, wall_s: float, up_s: float) -> bool:
        """Remove some expired replicas; returns whether there are more. Slow. Raises LocalError."""
        since_s = self.expired_until_s(wall_s, up_s)
        if since_s is None:
            return False
        dropped, examined = self.drop_older(since_s, wall_s, FILES_MAX)
        if dropped:
            log.info("dropped %d copies that were not used for %g s", dropped, self._max_age_s)
        return examined == FILES_MAX

    def drop_older(self, since_s: float, now_s: float, files_max: int) -> tuple[int, int]:
        """Remove the copies and partial files last used by ``since_s``, regardless of free space.

        Examines at most ``files_max``; returns the numbers removed and examined. Those in use are
        marked as used at ``now_s``. Slow. Raises LocalError.
        """
        if self._store.hooks.job_start_s is not None:
            since_s = min(since_s, self._store.hooks.job_start_s)
        search = Search(self._registry, since_s)
        dropped = examined = 0
        expired = (copy for copy in search.directories() if copy.last_used_s <= since_s)
        old = [DirectoryId(copy.copy_id) for copy in expired]
        # Emptying the trash of a kept cache must not delay the end of its job.
        gone = self._remover.take_directories_away(
            old, since_s, leaves_trash=self._store.hooks.is_kept
        )
        dropped += len(gone)
        for partial in self._partials.oldest_first():
            if partial.last_used_s <= since_s:
                dropped += self._partials.evict(partial.version_id) is not None

        candidates = (VersionId(copy.copy_id) for copy in search.replicas())
        for batch in batches(islice(candidates, files_max), in_use.FILES_MAX):
            examined += len(batch)
            dropped += len(self._remover.take_away(batch, since_s, now_s))
        return dropped, examined
