"""Finds the cache of ``--keep-cache`` outside a job, and lends it to a command such as ``ls``.

Such an *inspection* takes the directory's lock as a job does. It is short, so a job that starts
meanwhile waits for it, instead of doing without the cache.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from swarmcache.errors import LocalError
from swarmcache.run.workspace import places
from swarmcache.run.workspace.owners import is_reserved, needed_by_jobs
from swarmcache.run.workspace.settings import cache_base_setting
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.own_directory import open_own_directory
from swarmcache.system.locks import is_locked, try_lock
from swarmcache.values.locations import job_of, swarm_prefix

FILES_NAME = "files"  # the daemon's cache directory, in that of a job's cache
_INSPECTION_LOCK = ".inspection"
# Below the 60 s after which ``run`` starts without a node. A pager may hold up ``ls`` longer.
_INSPECTION_WAIT_MAX_S = 20.0
_POLL_S = 0.05


def find_kept_cache(environ: Mapping[str, str]) -> Path | None:
    """The kept cache that a job with these variables would take, if it exists.

    Raises ConfigError, and ValueError for a bad ``run.cache_dir``.
    """
    if named := cache_base_setting(environ):
        bases = [Path(named)]
    else:
        candidates = places.cache_candidates(job_of(environ), environ)
        usable = (place for place in candidates if not place.problem)
        bases = [place.path for place in places.best_first(usable, keep=True)]

    caches = (base / places.kept_name() for base in bases)
    return next((cache for cache in caches if os.path.isdir(cache / FILES_NAME)), None)


@contextmanager
def inspecting(cache: Path) -> Iterator[int]:
    """Have a kept cache during the block, and yield its descriptor. Raises LocalError."""
    with ExitStack() as stack:
        with disk_errors(f"open {cache}"):
            fd = open_own_directory(cache, "run.cache_dir")
            lock_fd = _open_inspection_lock(fd, stack)
            wait_for_inspection(cache)
            is_free = try_lock(lock_fd) and try_lock(fd)
            no_swarm = swarm_prefix(os.geteuid())
            if not is_free or is_reserved(fd, needed_by_jobs(no_swarm)):
                raise LocalError(
                    f"the kept cache {cache} is in use", remedy="call this in the job that has it"
                )
        yield fd


def wait_for_inspection(cache: Path) -> None:
    """Wait a limited time while a command has a kept cache."""
    end_s = time.monotonic() + _INSPECTION_WAIT_MAX_S
    while is_locked(str(cache / _INSPECTION_LOCK)) and time.monotonic() < end_s:
        time.sleep(_POLL_S)


def _open_inspection_lock(cache_fd: int, stack: ExitStack) -> int:
    """``stack`` closes it after ``cache_fd``, so that a waiting job finds the cache free."""
    try:
        lock_fd = os.open(_INSPECTION_LOCK, os.O_RDWR | os.O_CREAT, 0o600, dir_fd=cache_fd)
        stack.callback(os.close, lock_fd)
        return lock_fd
    finally:
        stack.callback(os.close, cache_fd)
