"""Finds the directories that a job has made or renamed in and beside its inputs' copies.

In a kept cache they would meet the next job: its ``mkdir`` would fail, and it would find the files
of a renamed directory under both names.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress

from swarmcache.base.copies import user_directory_of
from swarmcache.base.views import view_of
from swarmcache.protocol.run import Kind
from swarmcache.records.reader import RecordReader
from swarmcache.run.workspace.added_files import Copy
from swarmcache.run.workspace.walking import is_disposable


def added_directories(copies: Iterable[Copy], on_progress: Callable[[], object]) -> list[bytes]:
    """The paths to remove once the job's files are saved, children first.

    A renamed directory comes with all that is in it. Any other is meant to go only if it is empty.
    """
    found: list[bytes] = []
    for copy in copies:
        is_data = copy.input.is_linked and copy.input.kind in (Kind.DATA, Kind.ARCHIVE)
        if not is_data or view_of(copy.path):
            continue

        parent = os.path.dirname(copy.path)
        with suppress(OSError), closing(RecordReader(user_directory_of(parent))) as records:
            beside = [path for path in _subdirectories(parent) if not records.has_made(path)]
            pending = [*beside, *_subdirectories(copy.path)]
            while pending:
                on_progress()
                path = pending.pop()
                is_added = os.lstat(path).st_ctime_ns > copy.since_ns and not records.lists(path)
                if is_added and records.has_made(path):
                    found += _tree_of(path)
                    continue
                if is_added:
                    found.append(path)
                pending += _subdirectories(path)
    return sorted(found, reverse=True)


def _subdirectories(directory: bytes) -> list[bytes]:
    with suppress(OSError), os.scandir(directory) as entries:
        found = (entry for entry in entries if entry.is_dir(follow_symlinks=False))
        return [entry.path for entry in found if not is_disposable(entry.name)]
    return []


def _tree_of(top: bytes) -> Iterator[bytes]:
    yield top
    for directory, directories, others in os.walk(top):
        yield from (os.path.join(directory, name) for name in (*directories, *others))
