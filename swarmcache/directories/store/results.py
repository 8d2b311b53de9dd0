"""Keeps a user's requests from getting the files that the user's ``cp`` has replaced.

A request for a file always compares it with its source. Two other ways lead to an old state:

- The user has a copy, whose path a job may have kept, or which lies beside a file that a job
  requests. So ``cp`` learns which results outdate a copy, and offers their replicas.
- ``--max-stale`` reuses a scan from before the ``cp``, perhaps that of another node. So a request
  accepts no scan that began before the latest result below its root (``ResultMarks.latest_below``).

Functions raise LocalError.
"""

from __future__ import annotations

import stat
import time
from collections.abc import Sequence

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import ResultFile
from swarmcache.errors import CacheDirUnusable
from swarmcache.values.paths import parent_of


def note_results(disk: Registry, user: User, results: Sequence[ResultFile]) -> set[bytes]:
    """Record files that a user has just written. Returns the paths of those that outdate a copy."""
    results = [result for result in results if _can_have_copy(disk, user, result.path)]
    with disk.visiting(user, "look at the copies of results") as files:
        directories = {parent_of(result.path) for result in results}
        disk.replicas.index.results.mark(user.uid, directories, time.time())
        return {result.path for result in results if _outdates_copy(disk, files, result)}


def _can_have_copy(disk: Registry, user: User, path: bytes) -> bool:
    """Whether a client's path is a real path, and short enough."""
    try:
        disk.replicas.tree.path(user, path)
    except CacheDirUnusable:
        return False
    return True


def _outdates_copy(disk: Registry, files: UserFiles, result: ResultFile) -> bool:
    """Whether the user has a copy of an earlier file there, or of a directory that lacks it.

    Such a directory would otherwise get a new ``latest``, but not the small files that it names.
    """
    path = result.path
    status = files.status(path)
    if status is None:
        return any(cached.shows(path) for cached in disk.covering(files.user, path))
    if stat.S_ISDIR(status.st_mode):
        return False
    if stat.S_ISLNK(status.st_mode):  # it may lead to the original, or to another disk's copy
        return not (files.link_text(path) or b"").endswith(path)

    return (
        result.is_new
        or status.st_size != result.size_bytes
        or not has_mtime(status.st_mtime_ns, result.mtime_ns)
        or status.st_ctime_ns < result.ctime_ns
    )
