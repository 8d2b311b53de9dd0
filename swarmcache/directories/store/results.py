"""Keeps a user's requests from getting the files that the user's ``cp`` has replaced.

A request for a file always compares it with its source. Two other ways lead to an old copy:

- ``--max-stale`` reuses a scan from before the ``cp``. So a request accepts no scan that began
  before the latest result below its root (``ResultMarks.latest_below``).
- ``cp`` has replaced ``x.bam`` and ``x.bai``, and has cached only the large one. A hit on that
  would lie beside the old index. So a hit beside a replaced copy checks its siblings.

The old copies stay until such a request, since a job may be reading them.

Functions raise LocalError.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import ResultFile
from swarmcache.errors import CacheDirUnusable, NoSpace
from swarmcache.values.paths import parent_of


def note_results(disk: Registry, user: User, results: Sequence[ResultFile]) -> None:
    """Record files that a user has just written to a file server."""
    results = [result for result in results if _can_have_copy(disk, user, result.path)]
    with disk.visiting(user, "look at the copies of results") as files:
        replacements = [result for result in results if _has_other_state(files, result)]
        directories = {parent_of(result.path) for result in results}
        disk.replicas.index.results.mark(user.uid, directories, time.time(), replacements)


def has_replaced_copy(disk: Registry, user: User, directory: bytes) -> bool:
    """Whether a directory still has the copy of a file that a result has replaced."""
    marks = disk.replicas.index.results
    if not marks.may_have_replacements(user.uid, directory):
        return False

    looking = disk.visiting(user, f"look at {os.fsdecode(directory)!r}")
    with suppress(NoSpace), looking as files:  # a full disk must not fail a hit
        while page := marks.some_replacements(user.uid, directory):
            ended = list(takewhile(lambda result: not _is_outdated(disk, files, result), page))
            if ended:
                marks.clear(user.uid, ended)
            if len(ended) < len(page):
                return True
        return False
    return True


def _can_have_copy(disk: Registry, user: User, path: bytes) -> bool:
    """Whether a client's path is a real path, and short enough."""
    try:
        disk.replicas.tree.path(user, path)
    except CacheDirUnusable:
        return False
    return True


def _is_outdated(disk: Registry, files: UserFiles, result: ResultFile) -> bool:
    """Whether a check of siblings would renew or remove what is at the path of a result."""
    if not _has_other_state(files, result):
        return False

    path, status = result.path, files.status(result.path)
    is_of_job = disk.editor.is_of_job(files, path, status)
    return not (is_of_job or disk.editor.is_work_file(files, path, status))


def _has_other_state(files: UserFiles, result: ResultFile) -> bool:
    """Whether the user has something at the path of a result that does not show that result."""
    status = files.status(result.path)
    if status is None or stat.S_ISDIR(status.st_mode):
        return False
    if stat.S_ISLNK(status.st_mode):  # it may lead to the original, or to another disk's copy
        return not (files.link_text(result.path) or b"").endswith(result.path)

    return (
        status.st_size != result.size_bytes
        or not has_mtime(status.st_mtime_ns, result.mtime_ns)
        or status.st_ctime_ns < result.ctime_ns
    )
