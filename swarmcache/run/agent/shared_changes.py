"""Tells a job that an input has changed while it shared the copy with other jobs of ``--share``.

The file system does not record which job has made a change, so each of them is told.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from swarmcache.base.paths import is_within
from swarmcache.base.views import behind_view, view_of
from swarmcache.core.directories.lock_files import LOCK_SUFFIX
from swarmcache.run.reports import clean_up_pulse, send_problem
from swarmcache.run.workspace.added_files import AddedFile, Copy, is_same_file
from swarmcache.run.workspace.walking import CACHE_TAG, is_disposable


def report_shared_changes(copies: Sequence[Copy], added: Sequence[AddedFile]) -> None:
    """Send one warning for each such input. ``added``: all that the search has found."""
    # For these shared copies the job was given a path in its view, which is checked instead.
    replaced = {behind_view(copy.path) for copy in copies if view_of(copy.path)}
    for copy in copies:
        if not copy.input.name or copy.input.is_environment or copy.path in replaced:
            continue

        changed = _changed_file(copy, added)
        if not changed and not view_of(copy.path):
            changed = _changed_directory(copy)
        if changed:
            option = copy.input.option
            name = os.fsdecode(changed[len(copy.path) + 1 :] or os.path.basename(copy.input.path))
            send_problem(
                f"{option}: {name!r} changed while other jobs shared this node's cache, so jobs may"
                " have used each other's changes: add --writable '*' to give each its own copy",
                kind=f"{option} shared",
            )


def _changed_file(copy: Copy, added: Sequence[AddedFile]) -> bytes:
    """The first added or changed file in a copy that other jobs see too; empty if none."""
    for file in added:
        is_changed = is_within(file.path, copy.path) and not file.is_touched
        if is_changed and is_same_file(file.path, behind_view(file.path)):
            return file.path
    return b""


def _changed_directory(copy: Copy) -> bytes:
    """A directory whose names have changed, which is the only trace of a removal."""
    pulse = clean_up_pulse()
    pending = [copy.path]
    while pending:
        directory = pending.pop()
        pulse()
        with suppress(OSError), os.scandir(directory) as listing:
            entries = list(listing)
            kept = [entry for entry in entries if not _is_cache_or_lock(entry)]
            if len(kept) == len(entries) and os.lstat(directory).st_ctime_ns > copy.since_ns:
                return directory
            pending += [entry.path for entry in kept if entry.is_dir(follow_symlinks=False)]
    return b""


def _is_cache_or_lock(entry: os.DirEntry[bytes]) -> bool:
    """Whether a job that only reads may have created this, and so changed its directory."""
    if is_disposable(entry.name) or entry.name.endswith(LOCK_SUFFIX):
        return True
    return entry.is_dir(follow_symlinks=False) and os.path.lexists(entry.path + b"/" + CACHE_TAG)
