"""What the disks of a node share about eviction."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from swarmcache.engine.logic.claims import Asker, Job
from swarmcache.engine.store.downloads.partial import Partial
from swarmcache.engine.store.eviction_log import EvictionLog
from swarmcache.values.ids import VersionId

CountElsewhere = Callable[[Sequence[VersionId]], Mapping[VersionId, int]]


@dataclass(slots=True)
class EvictionHooks:
    """The daemon's callbacks and the state that the evictors of all disks share.

    All are called in worker threads. ``notify`` is told of replicas that are about to be evicted,
    and eviction waits for its future. ``on_download_evicted`` is told of open partial files.
    ``count_elsewhere`` returns promptly how many other nodes have each candidate, where that is
    known. ``asker`` returns the job for which a user needs room, and ``has_process`` whether a job
    has one on this node now.
    """

    notify: Callable[[Sequence[VersionId]], Future[None]] | None = None
    on_download_evicted: Callable[[Partial], None] = lambda partial: None
    count_elsewhere: CountElsewhere | None = None
    asker: Callable[[str], Asker | None] = lambda user_name: None
    has_process: Callable[[Job], bool] = lambda job: True
    # Versions whose recent requests all came from ``iter_files`` or an aborted build, oldest first,
    # with the monotonic time of the last one. See ``Cache.stream``.
    streamed: dict[VersionId, float] = field(default_factory=dict)
    # In the cache of one job: when it began. This replaces ``min_age``: what the job has used stays
    # until it ends, and what earlier jobs have left may go at once.
    job_start_s: float | None = None
    is_kept: bool = False  # the cache is a job's, but outlasts it
    evictions: EvictionLog = field(default_factory=EvictionLog)
