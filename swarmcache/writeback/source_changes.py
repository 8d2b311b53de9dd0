"""Tells what a job has done to a source file, and what kind of file that is.

``cp -r`` may run while a job saves a checkpoint, and must not publish a mixture of two. A *marker*
is a file or link that declares other files complete.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Iterable
from contextlib import closing, suppress

from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.names import nfs_options
from swarmcache.errors import SourceUnreadable
from swarmcache.system.files.leases import may_have_writer
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.writeback.logic.late_entries import Change

MARKER_MAX_BYTES = 4096
PAUSE_MAX_S = 1.0  # between two writes of a save, as when it fetches the next tensor from a GPU
GROWN = "its source is still growing, and was copied as a log, up to the length that it had"
# Binary formats that only grow: those of training metrics and of trajectories.
_LOG_NAME = re.compile(rb"tfevents|\.(log|wandb|dcd|edr|trr|xtc)$")
_MARKER_NAME = re.compile(rb"index|latest|manifest|meta", re.IGNORECASE)
_BINARY = re.compile(rb"[\x00-\x06]")  # terminal output has later control characters
_SAMPLE_BYTES = 8192  # binary formats have such bytes in their header, and raw numbers soon after


def is_log(path: bytes) -> bool:
    """Whether the beginning of this file is of use without the rest, unlike that of a checkpoint.

    How it was opened does not tell: ``>`` and ``tee`` open a log as a program opens a checkpoint.
    """
    if _LOG_NAME.search(os.path.basename(path)):
        return True
    try:
        with closing(open_source(path)) as source:
            return not _BINARY.search(os.pread(source.fd, _SAMPLE_BYTES, 0))
    except (OSError, SourceUnreadable):
        return False


def may_be_marker(path: bytes, status: os.stat_result) -> bool:
    """Whether a file or link could declare other files complete."""
    if stat.S_ISLNK(status.st_mode) or status.st_size <= MARKER_MAX_BYTES:
        return True
    return _MARKER_NAME.search(os.path.basename(path)) is not None


def wait_for_writers(files: Iterable[tuple[bytes, os.stat_result]]) -> None:
    """Give a save that was pausing while its file was read the time to write again."""
    now_s = time.time()
    wait_s = 0.0
    for path, status in files:
        age_s = max(now_s - status.st_mtime, 0.0)
        left_s = PAUSE_MAX_S - age_s
        if left_s > wait_s:
            with suppress(OSError):
                if _may_be_written(path) and not is_log(path):
                    wait_s = left_s
    if wait_s:
        time.sleep(wait_s)


def _may_be_written(path: bytes) -> bool:
    with IMPORTING:  # 10 ms, which only a copy of fresh files needs
        from swarmcache.system.files.in_use import may_be_written

    return may_be_written(os.path.realpath(path))


def is_open_for_writing(fd: int, status: os.stat_result) -> bool:
    """Whether an open source may still change without a new mtime, as it does through ``mmap``.

    The kernel tells only the file's owner, and not on NFS.
    """
    if os.geteuid() not in (0, status.st_uid) or nfs_options(status.st_dev) is not None:
        return False
    with suppress(OSError):
        return may_have_writer(fd)
    return False


def is_fresh(status: os.stat_result) -> bool:
    """Whether a file was written so recently that its save may only be pausing."""
    return time.time() - status.st_mtime < PAUSE_MAX_S


def outwait_pause(left_s: float) -> bool:
    """Sleep until a save that is only pausing has written again, if that much time is left."""
    if left_s <= PAUSE_MAX_S:
        return False

    time.sleep(PAUSE_MAX_S)
    return True


def has_grown(before: os.stat_result, after: os.stat_result) -> bool:
    return before.st_ino == after.st_ino and before.st_size < after.st_size


def is_rewritten(before: os.stat_result, after: os.stat_result) -> bool:
    """Whether a file has changed other than by growing, as a log does."""
    if before.st_ino != after.st_ino or after.st_size < before.st_size:
        return True
    return after.st_size == before.st_size and after.st_mtime_ns != before.st_mtime_ns


def has_changed(before: os.stat_result, after: os.stat_result) -> bool:
    """Whether ``change_of`` finds any change."""
    return before.st_size != after.st_size or is_rewritten(before, after)


def change_of(path: bytes, before: os.stat_result, after: os.stat_result | None) -> Change:
    """How a file or link has changed. ``after`` is None if it is gone."""
    if after is None:
        return Change.REMOVED
    if not has_grown(before, after):
        return Change.REWRITTEN if is_rewritten(before, after) else Change.NONE
    if not stat.S_ISREG(after.st_mode):  # a new link has got the inode number of the old one
        return Change.REWRITTEN
    return Change.LOGGED if is_log(path) else Change.GROWN
