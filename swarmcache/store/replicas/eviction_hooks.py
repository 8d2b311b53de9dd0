"""What the disks of a node share about eviction."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from concurrent.futures import Future

from msgspec import Struct, field

from swarmcache.engine.logic.claims import Asker, Job
from swarmcache.engine.logic.eviction_figures import EvictionCounter, GhostList
from swarmcache.engine.wire.control import EvictionReport
from swarmcache.engine.wire.snapshot import is_synthetic
from swarmcache.store.downloads.partial import Partial
from swarmcache.store.index.rows import Replica
from swarmcache.values.ids import CopyId, VersionId

CountElsewhere = Callable[[Sequence[VersionId]], Mapping[VersionId, int]]
# Room for 32,768 outdated versions. They are among the first victims, so few wait at any time.
OUTDATED_SETS = 1 << 12


class EvictionLog:
    """Counts a node's evictions and the fetches that they cause. Thread-safe. No call blocks.

    Files are recognised by their version id, the small files of a directory or list by the ids of
    their packs, and an extraction by its user and the version of its archive. So a source that has
    changed since its eviction is not fetched *again*.
    """

    def __init__(self) -> None:
        self._counter = EvictionCounter()
        self._outdated = GhostList(OUTDATED_SETS)
        self._lock = threading.Lock()

    @property
    def totals(self) -> EvictionReport:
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


class EvictionHooks(Struct):
    """The daemon's callbacks and the state that the evictors of all disks share.

    All are called in worker threads. ``notify`` is told of replicas that are about to be evicted,
    and eviction waits for its future. ``on_download_evicted`` is told of open partial files.
    ``count_elsewhere`` returns promptly how many other nodes have each candidate, where that is
    known. ``asker`` returns the job for which a user needs room, and ``running_among`` those
    of some jobs that have a process on this node now.
    """

    notify: Callable[[Sequence[VersionId]], Future[None]] | None = None
    on_download_evicted: Callable[[Partial], None] = lambda partial: None
    count_elsewhere: CountElsewhere | None = None
    asker: Callable[[str], Asker | None] = lambda user_name: None
    running_among: Callable[[Set[Job]], Set[Job]] = lambda jobs: jobs
    holders: dict[CopyId, list[Job | None]] = field(default_factory=dict)  # see ``DiskSet.hold``
    # By name: the monotonic time at which each user was last refused for lack of room.
    refused_s: dict[str, float] = field(default_factory=dict)
    # Versions whose recent requests all came from ``iter_files`` or an aborted build, oldest first,
    # with the monotonic time of the last one. See ``Cache.note_streamed``.
    streamed: dict[VersionId, float] = field(default_factory=dict)
    # In the cache of one job: when it began. This replaces ``min_age``: what the job has used stays
    # until it ends, and what earlier jobs have left may go at once.
    job_start_s: float | None = None
    is_kept: bool = False  # the cache is a job's, but outlasts it
    evictions: EvictionLog = field(default_factory=EvictionLog)
