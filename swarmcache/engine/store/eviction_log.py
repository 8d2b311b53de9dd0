"""Counts a node's evictions for space, and the fetches that they cause, on all of its disks.

Files are recognised by their version id, the small files of a directory or list by the ids of their
packs, and an extraction by its user and the version of its archive. So a source that has changed
since its eviction is not fetched *again*.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable

from swarmcache.engine.logic.eviction_figures import EvictionCounter, GhostList
from swarmcache.engine.store.index.rows import Replica
from swarmcache.engine.wire.control import Evictions
from swarmcache.engine.wire.snapshot import is_synthetic
from swarmcache.values.ids import VersionId

# Room for 32,768 outdated versions. They are among the first victims, so few wait at any time.
OUTDATED_SETS = 1 << 12


class EvictionLog:
    """The eviction statistics of a node. Thread-safe. No call blocks."""

    def __init__(self) -> None:
        self._counter = EvictionCounter()
        self._outdated = GhostList(OUTDATED_SETS)
        self._lock = threading.Lock()

    @property
    def totals(self) -> Evictions:
        return self._counter.totals

    def outdated(self, version_id: VersionId) -> None:
        """Exclude a replica whose source has changed from the statistics.

        No larger disk would make it useful.
        """
        with self._lock:
            self._outdated.add(version_id)

    def replica_evicted(self, replica: Replica, used_s: float) -> None:
        """Count an evicted replica, unless it is a snapshot, a pack or an outdated version."""
        with self._lock:
            outdated = self._outdated.take(replica.version_id)
        if not (outdated or is_synthetic(replica.path)):
            self.evicted([replica.version_id], replica.stored_bytes, used_s)

    def evicted(self, keys: Iterable[bytes], size_bytes: int, used_s: float) -> None:
        """Count one evicted copy, last used at ``used_s``. ``keys`` identify it if it returns."""
        with self._lock:
            self._counter.evicted(keys, size_bytes, time.time() - used_s)

    def fetching(self, sizes: Iterable[tuple[bytes, int]]) -> None:
        """Report downloads as (key, bytes), so that those of evicted data are counted."""
        with self._lock:
            for key, size_bytes in sizes:
                self._counter.fetched(key, size_bytes)
