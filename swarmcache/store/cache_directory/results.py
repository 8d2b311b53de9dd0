"""Keeps a user's requests from getting the files that the user's ``cp`` has replaced.

A request for a file always compares it with its source. Two other ways lead to an old state:

- The user has a copy, whose path a job may have kept, or which lies beside a file that a job
  requests. So ``cp`` learns which results outdate a copy, and offers replicas.
- ``--max-stale`` reuses a scan from before the ``cp``, perhaps that of another node. So a request
  accepts no scan that began before the latest result below its root (``ResultMarks.latest_below``).

Functions raise LocalError.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Sequence

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import Outdating, ResultFile
from swarmcache.errors import CacheDirUnusable
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.values.paths import parent_of


def note_results(disk: Registry, user: User, results: Sequence[ResultFile]) -> Outdating:
    """Record files that a user has just written, and tell which of them outdate a copy."""
    valid = [item for item in enumerate(results) if _can_have_copy(disk, user, item[1].path)]
    outdating = Outdating([], [])
    with disk.visiting(user, "look at the copies of results") as files:
        directories = {parent_of(result.path) for _, result in valid}
        disk.replicas.index.results.mark(user.uid, directories, time.time())

        for index, result in valid:
            status = files.status(result.path)
            if status is not None:
                if not _is_earlier_file(files, status, result):
                    continue
                outdating.files.append(index)
            if any(cached.shows(result.path) for cached in disk.covering(user, result.path)):
                outdating.directories.append(index)
    return outdating


def _can_have_copy(disk: Registry, user: User, path: bytes) -> bool:
    """Whether a client's path is a real path, and short enough."""
    try:
        disk.replicas.tree.path(user, path)
    except CacheDirUnusable:
        return False
    return True


def _is_earlier_file(files: UserFiles, status: os.stat_result, result: ResultFile) -> bool:
    """Whether what the user has at the path of a result shows another file than that result."""
    if stat.S_ISDIR(status.st_mode):
        return False
    if stat.S_ISLNK(status.st_mode):  # it may lead to the original, or to another disk's copy
        return not (files.link_text(result.path) or b"").endswith(result.path)

    return (
        result.is_new
        or status.st_size != result.size_bytes
        or not has_mtime(status.st_mtime_ns, result.mtime_ns)
        or status.st_ctime_ns < result.ctime_ns
    )
