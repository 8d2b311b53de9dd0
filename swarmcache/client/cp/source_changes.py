"""Decides whether files that were read one after another belong to one state of their source."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

MARKER_MAX_BYTES = 4096


@dataclass(frozen=True, slots=True)
class History:
    """The status of a source file when it was first listed, when it was read, and at the end."""

    listed: os.stat_result
    read: os.stat_result
    last: os.stat_result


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
    newest_ns = max((each.read.st_ctime_ns for each in files if not _grows(each)), default=0)
    rewritten = {at: each for at, each in enumerate(files) if is_rewritten(each.read, each.last)}
    is_saving = sum(each.read.st_size > MARKER_MAX_BYTES for each in rewritten.values()) > 1
    return [at for at, each in rewritten.items() if is_saving or each.last.st_ctime_ns <= newest_ns]


def _grows(file: History) -> bool:
    return file.listed.st_ino == file.last.st_ino and file.listed.st_size < file.last.st_size
