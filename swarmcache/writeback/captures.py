"""Keeps small files and links in memory, so that ``cp -r`` can copy them as they were listed."""

from __future__ import annotations

import os
import stat
from contextlib import closing
from typing import NamedTuple

from swarmcache.engine.client.files.source import Source, open_source
from swarmcache.errors import SourceUnreadable
from swarmcache.system import open_files
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.writeback.session import copy_errors
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES, is_open_for_writing


class Capture(NamedTuple):
    """The content of a small file, or the text of a link, with the status that it had."""

    content: bytes
    status: os.stat_result
    was_open: bool = False  # for writing

    def open(self, real_path: bytes) -> Source:
        """Return an unnamed file that stands in for the one at ``real_path``. Raises CopyFailed."""
        with IMPORTING:
            import tempfile

        status = self.status
        with copy_errors("write a local temporary file"), tempfile.TemporaryFile() as file:
            file.write(self.content)
            file.flush()
            os.fchmod(file.fileno(), stat.S_IMODE(status.st_mode))
            os.utime(file.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
            return Source(open_files.track(os.dup(file.fileno())), real_path, status, b"")

    def is_start_of(self, path: bytes) -> bool:
        """Whether a file still begins with this content, as a log does."""
        try:
            with closing(open_source(path)) as source:
                return os.pread(source.fd, len(self.content), 0) == self.content
        except (OSError, SourceUnreadable):
            return False


def can_capture(status: os.stat_result) -> bool:
    """Whether an entry is a small file or a link. An empty file may be about to get its content."""
    is_leaf = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
    return is_leaf and 0 < status.st_size <= MARKER_MAX_BYTES


def capture(path: bytes, listed: os.stat_result) -> Capture | None:
    """Read a small file or link. Returns None if that fails, or if it changes meanwhile."""
    was_open = False
    try:
        if stat.S_ISLNK(listed.st_mode):
            before = os.lstat(path)
            content = os.readlink(path)
            after = os.lstat(path)
        else:
            with closing(open_source(path)) as source:
                before = os.fstat(source.fd)
                was_open = is_open_for_writing(source.fd, before)
                content = os.pread(source.fd, MARKER_MAX_BYTES, 0)
                after = os.fstat(source.fd)
    except (OSError, SourceUnreadable):
        return None

    is_whole = stat.S_ISLNK(after.st_mode) or 0 < len(content) == after.st_size
    is_unchanged = before.st_mtime_ns == after.st_mtime_ns
    return Capture(content, after, was_open) if is_whole and is_unchanged else None
