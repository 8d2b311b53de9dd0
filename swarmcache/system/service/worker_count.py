"""How many file workers this process gets."""

from __future__ import annotations

import os
from functools import cache

from swarmcache.system.procfs import cpu_quota_cores, memory_limit_bytes

# With eight, what the parent still does for each file takes longer than a worker's share.
WORKERS_MAX = 8
# Workers and their buffers take memory, and a job's limit must hold the rest of swarmcache first.
MEMORY_WITHOUT_WORKERS_BYTES = 512 << 20
MEMORY_PER_WORKER_BYTES = 256 << 20

# Each is in several files.
_memory_bytes = cache(memory_limit_bytes)
_quota_cores = cache(cpu_quota_cores)


def worker_count() -> int:
    """One per core that the process may use, within its memory limit. One alone gains nothing."""
    cores = int(min(len(os.sched_getaffinity(0)), _quota_cores()))
    affordable = (_memory_bytes() - MEMORY_WITHOUT_WORKERS_BYTES) // MEMORY_PER_WORKER_BYTES
    count = min(cores, affordable, WORKERS_MAX)
    return count if count > 1 else 0
