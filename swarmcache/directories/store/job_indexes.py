"""Recognises an index that a job has built from a former version of a cached file.

Example: samtools stores ``ref.fa.fai`` beside the copy of ``ref.fa``. Then the original changes,
and the next job gets the new version. samtools would trust the old index, and print wrong bases.

Only ``INDEX_SUFFIXES`` count. Any other file, such as ``last.pt.scores``, may be a job's result.
"""

from __future__ import annotations

import os
import stat

from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.system.files.server_stat import birth_ns
from swarmcache.values.locations import INDEX_SUFFIXES
from swarmcache.values.paths import is_below, parent_of

_LINKS_MAX = 8  # between a name and its copy; it ends a loop


def is_outdated_index(
    disk: Registry, files: UserFiles, path: bytes, status: os.stat_result
) -> bool:
    """Whether a job has added an index before its file's copy was born.

    Raises OSError, LocalError.
    """
    file, suffix = os.path.splitext(path)
    if suffix not in INDEX_SUFFIXES:
        return False

    is_edited_copy = (files.user, path) in disk.replicas.copies or disk.editor.is_link(files, path)
    is_added = disk.editor.is_of_job(files, path, status) and not is_edited_copy
    return is_added and status.st_ctime_ns < _born_ns(disk, files.user, file, _LINKS_MAX)


def _born_ns(disk: Registry, user: User, path: bytes, links_max: int) -> int:
    """When a path began to show its present copy. 0 if it shows none, or if that is unknown.

    For a symbolic link, that is its own birth or that of the copy behind it, whichever is later.
    """
    with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files:
        status = files.status(path)
        if status is None or disk.editor.is_of_job(files, path, status):
            return 0
        born_ns = birth_ns(files.directory(parent_of(path)), os.path.basename(path))
        link_text = files.link_text(path)

    if link_text is None:
        return born_ns if stat.S_ISREG(status.st_mode) else 0

    directory = disk.replicas.tree.path(user, parent_of(path))
    target = os.path.normpath(os.path.join(directory, link_text))
    for other in disk.holds.disks if links_max else ():
        top = other.replicas.tree.directory(user)
        if is_below(target, top):
            target_born_ns = _born_ns(other, user, target[len(top) :], links_max - 1)
            return max(born_ns, target_born_ns) if target_born_ns else 0
    return 0
