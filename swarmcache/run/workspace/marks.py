"""Records the files that a job was given, where their times cannot tell them from its results.

A *mark* is a checksum of a file's path, inode, size and mtime. The fetcher stores the marks in
the job's directory of links, and the agent reads them when the job has ended.
"""

from __future__ import annotations

import os
import zlib
from array import array
from collections.abc import Iterable
from contextlib import suppress

_FILE_NAME = b".swarmcache-marks"


def mark_of(path: bytes, status: os.stat_result) -> int:
    return hash((zlib.crc32(path), status.st_ino, status.st_size, status.st_mtime_ns))


def add_marks(link_directory: bytes, files: Iterable[tuple[bytes, os.stat_result]]) -> None:
    """Store the marks of these paths. Thread-safe. Raises OSError."""
    marks = array("q", (mark_of(path, status) for path, status in files))
    with open(os.path.join(link_directory, _FILE_NAME), "ab", buffering=0) as file:
        file.write(marks.tobytes())


def read_marks(link_directory: bytes) -> set[int]:
    marks = array("q")
    with (
        suppress(OSError, ValueError),
        open(os.path.join(link_directory, _FILE_NAME), "rb") as file,
    ):
        marks.frombytes(file.read())
    return set(marks)
