"""Chooses what goes when a cached directory is removed, and what stays for others.

Example: two requests have cached ``/data`` and ``/data/train``. Removing the first copy leaves
``train/``, with the files that jobs have added there.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from itertools import chain

from swarmcache.store.directories.editor import TreeEditor
from swarmcache.store.directories.trash import swap_directory
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.record import CachedDirectory, Record, Scope
from swarmcache.values.paths import is_within, with_ancestors


def remove_copy(
    editor: TreeEditor,
    files: UserFiles,
    cached: CachedDirectory,
    others: Sequence[CachedDirectory],
    take: Callable[[bytes], bool] | None,
    keeps_files: bool,
    spared: Collection[bytes],
) -> None:
    """Remove a copy with what jobs added, but no replica or entry of ``others``.

    What jobs added within another directory's copy stays with that one. ``take``: see
    ``TreeEditor.erase``. With ``spared`` paths, what was rescued stays too.
    Raises OSError, LocalError.
    """
    record = cached.record
    roots = [other.record.root for other in others if other.record.scope is Scope.DIRECTORY]

    def is_later_result(path: bytes, status: os.stat_result) -> bool:
        """Whether a job has written a file after another request removed the copy's own."""
        replaced_ns = record.replaced_ns(record.name_of(path) or b"")
        return 0 < replaced_ns < status.st_ctime_ns and editor.is_of_job(files, path, status)

    def stays(path: bytes) -> bool:
        status = None if keeps_files or path in spared else files.status(path)
        if status is None or editor.replica_at(path, status) or any(o.owns(path) for o in others):
            return True
        if any(is_within(path, root) for root in roots):
            return not cached.owns(path) or is_later_result(path, status)
        added = status.st_ctime >= record.created_s - 1  # file times lag behind the clock
        return not (added or is_directory(status) or cached.owns(path))

    for path in map(record.path_of, list(record.extra_links)):
        if not stays(path):
            editor.remove_extra_link(files, path)
    editor.erase(files, swap_directory(record))
    if not spared:
        editor.erase_rescued(files, record.root, [other.record.root for other in others])
    if record.scope is Scope.SELECTION:
        _remove_listed(files, cached, stays)
    else:
        editor.erase(files, record.root, stays, take)

    # Remove the parents that have become empty.
    for path in with_ancestors(record.root):
        if keeps_files or any(other.owns(path) for other in others):
            break
        files.rmdir(path)


def remove_plain_files(editor: TreeEditor, files: UserFiles, record: Record) -> None:
    """Remove what the daemon has written for a copy whose snapshot is lost."""

    def stays(path: bytes) -> bool:
        status = files.status(path)
        if status is None or status.st_uid not in (os.geteuid(), record.user.uid):
            return True
        return editor.is_work_file(files, path, status) or bool(editor.replica_at(path, status))

    editor.erase(files, record.root, stays)
    editor.erase_rescued(files, record.root)


def _remove_listed(
    files: UserFiles, cached: CachedDirectory, stays: Callable[[bytes], bool]
) -> None:
    """Remove the files of a selection, and the directories that become empty.

    An overlapping copy may have left a file where the selection lists a directory, or the reverse.
    """
    record, listing = cached.record, cached.listing
    segments = map(listing.segment, reversed(range(len(listing.firsts))))
    listed = chain.from_iterable(map(reversed, segments))
    for path in map(record.path_of, chain(reversed(record.leftovers), listed, [b""])):
        if not stays(path) and not files.unlink(path):
            files.rmdir(path)
