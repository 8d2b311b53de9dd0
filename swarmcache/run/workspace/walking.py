"""Walks a copy for files that may be a job's results, leaving out caches and locks."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from swarmcache.directories.logic.layout import is_library_lock
from swarmcache.store.records.written import CACHE_TAG, is_disposable
from swarmcache.system.copies import is_user_directory
from swarmcache.values.locations import KILLED_PREFIX

# Given a directory and its entries, returns those that a walk is to examine.
Sift = Callable[[bytes, Iterable[os.DirEntry[bytes]]], Iterable[os.DirEntry[bytes]]]


def walk(
    top: bytes, enter: Callable[[bytes], bool], sift: Sift | None = None
) -> Iterator[tuple[bytes, os.stat_result]]:
    """The files and symbolic links at or below ``top``, except for caches and locks.

    ``enter`` decides whether a subdirectory is walked. ``sift`` filters each listing first.
    """
    with suppress(OSError):
        status = os.lstat(top)
        if not stat.S_ISDIR(status.st_mode):
            yield top, status
            return

    directories = [top]
    while directories:
        for entry in _entries_to_examine(directories.pop(), sift):
            try:
                if entry.is_dir(follow_symlinks=False):
                    if not _is_of_killed_job(entry) and enter(entry.path):
                        directories.append(entry.path)
                elif entry.is_symlink() or entry.is_file():
                    status = os.lstat(entry.path)
                    if not is_library_lock(entry.name, is_empty=not status.st_size):
                        yield entry.path, status
            except OSError:
                continue


def _is_of_killed_job(entry: os.DirEntry[bytes]) -> bool:
    """Whether a directory has a killed job's files. A copy of it elsewhere is this job's work."""
    return entry.name.startswith(KILLED_PREFIX) and is_user_directory(os.path.dirname(entry.path))


def _entries_to_examine(directory: bytes, sift: Sift | None) -> list[os.DirEntry[bytes]]:
    """The entries of a directory; none if it cannot be listed or is a program's cache."""
    try:
        with os.scandir(directory) as listing:
            sifted = sift(directory, listing) if sift else listing
            entries = [entry for entry in sifted if not is_disposable(entry.name)]
    except OSError:
        return []

    is_cache = any(entry.name == CACHE_TAG and not entry.is_symlink() for entry in entries)
    # In this order, each segment of a snapshot is decoded about once.
    return [] if is_cache else sorted(entries, key=lambda entry: entry.name)
