"""Decides whether files that were read one after another belong to one state of their source.

``cp -r`` may run while a job saves a checkpoint, and must not publish a mixture of two. A *marker*
is a file or link that declares other files complete.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.files.source import open_source
from swarmcache.errors import SourceUnreadable

MARKER_MAX_BYTES = 4096
PAUSE_MAX_S = 1.0  # between two writes of a save, as when it fetches the next tensor from a GPU
GROWN = "its source is still growing, and was copied as a log, up to the length that it had"
# Binary formats that only grow: those of training metrics and of trajectories.
_LOG_NAME = re.compile(rb"tfevents|\.(log|wandb|dcd|edr|trr|xtc)$")
_CHECKPOINT_PATH = re.compile(
    rb"checkpoint|ckpt|model|optim|weights|shard|(step|epoch|iter|rank)[-_=]?\d"
    rb"|\.(pt|pth|safetensors|distcp|chk|cpt)\b",
    re.IGNORECASE,
)
_MARKER_NAME = re.compile(rb"index|latest|manifest|meta", re.IGNORECASE)
_BINARY = re.compile(rb"[\x00-\x06]")  # terminal output has later control characters
_SAMPLE_BYTES = 8192  # binary formats have such bytes in their header, and raw numbers soon after


@dataclass(frozen=True, slots=True)
class History:
    """The status of a source file when it was first listed, when it was read, and at the end."""

    listed: os.stat_result
    read: os.stat_result
    last: os.stat_result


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


def names_checkpoint(path: bytes) -> bool:
    """Whether a relative path says that its file is part of a checkpoint."""
    return _CHECKPOINT_PATH.search(path) is not None


def may_be_marker(path: bytes, status: os.stat_result) -> bool:
    """Whether a file or link could declare other files complete."""
    if stat.S_ISLNK(status.st_mode) or status.st_size <= MARKER_MAX_BYTES:
        return True
    return _MARKER_NAME.search(os.path.basename(path)) is not None


def wait_for_writers(files: Iterable[tuple[bytes, os.stat_result]]) -> None:
    """Give a save that was pausing while its file was read the time to write again."""
    with IMPORTING:  # 7 ms, which the copy of a single file is spared
        from swarmcache.fs.in_use import may_be_written

    now_s = time.time()
    wait_s = 0.0
    for path, status in files:
        age_s = max(now_s - status.st_mtime, 0.0)
        left_s = PAUSE_MAX_S - age_s
        if left_s > wait_s:
            with suppress(OSError):
                if may_be_written(os.path.realpath(path)) and not is_log(path):
                    wait_s = left_s
    if wait_s:
        time.sleep(wait_s)


def has_grown(before: os.stat_result, after: os.stat_result) -> bool:
    return before.st_ino == after.st_ino and before.st_size < after.st_size


def is_rewritten(before: os.stat_result, after: os.stat_result) -> bool:
    """Whether a file has changed other than by growing, as a log does."""
    if before.st_ino != after.st_ino or after.st_size < before.st_size:
        return True
    return after.st_size == before.st_size and after.st_mtime_ns != before.st_mtime_ns


def outdated(files: Sequence[History]) -> list[int]:
    """The positions of the files whose copies may not fit the others.

    One rewritten file, such as a marker, does no harm if all that was read is older than its new
    content. Several large ones show that a checkpoint is being saved over the one that was read.
    """
    rewritten = {
        index: file for index, file in enumerate(files) if is_rewritten(file.read, file.last)
    }
    large_count = sum(file.read.st_size > MARKER_MAX_BYTES for file in rewritten.values())
    if large_count > 1:
        return list(rewritten)

    steady = (file for file in files if not has_grown(file.listed, file.last))
    newest_read_ns = max((file.read.st_ctime_ns for file in steady), default=0)
    return [index for index, file in rewritten.items() if file.last.st_ctime_ns <= newest_read_ns]
