"""The scrubber: a thread that verifies stored copies in the background.

At start-up, and whenever a disk comes back, it lists the files that the index does not know and
hashes the unverified copies, at full speed. Then it scrubs at a limited rate, least recently
verified first: the replicas, then the small files of directories. The order of ``verified_s`` is
its only cursor.

It finds the corruption that a reader would see: flipped bits, misdirected writes, changes that
preserved the attributes. It cannot see what the page cache hides (``quiet_read``) or what the disk
corrects by itself.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from swarmcache.disk import Cache
from swarmcache.engine.logic.node.events import NodeEvent, ReplicasRecovered
from swarmcache.errors import LocalError
from swarmcache.store.directories.scrub import scrub_stalest
from swarmcache.system.service.executor import SHUTDOWN_S

log = logging.getLogger(__name__)

# A copy is scrubbed at most once a week. ZFS and Btrfs scrub monthly, but a cached file seldom
# lives that long and should be checked once before its eviction.
SCRUB_AGE_S = 7 * 86400.0
# When idle, or after a disk error.
PAUSE_S = 60.0
# Between two slices of the listing, to release the cache's lock and the GIL.
YIELD_S = 0.002


class Stopped(Exception):
    """Aborts the hashing of a file because the daemon is stopping."""


class Scrubber:
    """Owns the scrub thread. Call ``start``, and ``stop`` before the cache is closed."""

    def __init__(
        self,
        cache: Cache,
        rate_bytes_per_s: int | None,
        submit: Callable[[NodeEvent], None],
        on_damaged: Callable[[], object],
    ) -> None:
        """``rate_bytes_per_s``: None disables scrubbing.

        Both callbacks run in the thread. ``submit`` passes an event to the state machine;
        ``on_damaged`` signals that ``Cache.take_damaged`` may have entries.
        """
        self._cache = cache
        self._rate_bytes_per_s = rate_bytes_per_s
        self._submit = submit
        self._on_damaged = on_damaged
        self._stopping = threading.Event()
        self._woken = threading.Event()  # ends a pause
        self._settled = False  # whether the start-up checks have succeeded
        self._thread = threading.Thread(target=self._run, name="scrub", daemon=True)
        self._due_s = 0.0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Wait for the thread, which stops after the current piece. Does not wait for a hung
        disk."""
        self._stopping.set()
        self._woken.set()
        if self._thread.ident is not None:
            self._thread.join(SHUTDOWN_S)

    def restart(self) -> None:
        """Repeat the start-up checks, because a disk has come back. Thread-safe."""
        self._settled = False
        self._woken.set()

    def raise_if_stopped(self, size_bytes: int) -> None:
        """Raise Stopped after ``stop``. Hashing calls this after each piece. Thread-safe."""
        if self._stopping.is_set():
            raise Stopped

    def _run(self) -> None:
        try:
            while True:
                settled = self._settled or self._verify_unverified()
                if not (settled and self._scrub_one()):
                    self._woken.wait(PAUSE_S)
                    self._woken.clear()
                    self.raise_if_stopped(0)
        except Stopped:
            pass
        except Exception:
            log.exception("the scrubber stopped after an internal error")

    def _verify_unverified(self) -> bool:
        """Run the start-up checks: reconcile the index, and hash the unverified copies.

        Returns False if they must be retried. Until they succeed, little space can be reserved.
        """
        self._settled = True
        try:
            for _ in self._cache.list_objects():
                self._wait(YIELD_S)
            for version_ids in self._cache.recover_undurable(self.raise_if_stopped):
                self._on_damaged()
                if version_ids:
                    self._submit(ReplicasRecovered(version_ids))
        except LocalError as error:
            log.error("cannot check the unverified copies, will retry: %s", error)
            self._settled = False
        return self._settled

    def _scrub_one(self) -> bool:
        """Verify the least recently verified copy; False if none is due, or after an error."""
        if self._rate_bytes_per_s is None:
            return False
        try:
            before_s, self._due_s = time.time() - SCRUB_AGE_S, time.monotonic()
            if (version_id := self._cache.stalest(before_s)) is not None:
                self._cache.verify(version_id, self._pace)
            elif not scrub_stalest(self._cache.trees.disks(), before_s, self._pace):
                return False
        except LocalError as error:
            log.error("cannot scrub the cache: %s", error)
            return False
        self._on_damaged()
        return True

    def _pace(self, size_bytes: int) -> None:
        """Sleep long enough after reading these bytes to keep to the scrub rate."""
        assert self._rate_bytes_per_s is not None, "scrubbing without a rate"
        self._due_s += size_bytes / self._rate_bytes_per_s
        self._wait(self._due_s - time.monotonic())

    def _wait(self, wait_s: float) -> None:
        if self._stopping.wait(max(wait_s, 0.0)):
            raise Stopped
