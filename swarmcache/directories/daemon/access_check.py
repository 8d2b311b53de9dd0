"""Asks the file server whether a user may read the small files of some segments.

The user may then share those files with a site copy, which root has cached.

Each file is opened with the user's rights. ``docs/internals/security.md`` says why each step is
needed.

Invariant: a segment counts as readable only if each of its shareable files has been opened.
"""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack

from swarmcache.directories.daemon.slot import DaemonSlot
from swarmcache.directories.logic.site import is_shareable
from swarmcache.engine.daemon.context import THREADS_PER_PLACE, Context
from swarmcache.engine.daemon.credentials import Credentials, acting_as, is_acting_as
from swarmcache.engine.wire.snapshot import Entry, Segment
from swarmcache.errors import SourceFailed
from swarmcache.system.files.server_stat import matches
from swarmcache.system.linux import O_PATH

# The user's other requests alternate with these calls, so each must be short.
FILES_PER_CALL = 16
# These say nothing about the file, so no permit may remember them.
_TRANSIENT = (errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ETIMEDOUT)
_READ = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC

Batch = tuple[int, deque[Entry]]  # the index of a segment, and files of it that are not checked yet


class AccessCheck:
    """One check of the files below a directory that the user's client has opened."""

    def __init__(
        self, context: Context, root: bytes, client: Credentials, slot: DaemonSlot
    ) -> None:
        self._context = context
        self._root = root
        self._client = client
        self._slot = slot
        self._mount = context.examiner.mount_point(root)
        self._refused: set[int] = set()

    async def readable(self, segments: Mapping[int, Segment]) -> set[int]:
        """The indexes of the segments whose files the user may read. Raises SwarmcacheError."""
        batches = _batches_of(segments)
        workers = [asyncio.create_task(self._work(batches)) for _ in range(THREADS_PER_PLACE)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
        return segments.keys() - self._refused

    async def _work(self, batches: Iterator[Batch]) -> None:
        """Check batches from an iterator that all workers share, skipping refused segments."""
        threads = self._context.threads.examine
        for index, files in batches:
            while files and index not in self._refused:
                await self._slot.wait()
                if not await threads.run(self._client.uid, self._mount, self._check, files):
                    self._refused.add(index)
                self._slot.note_progress()

    def _check(self, files: deque[Entry]) -> bool:
        """Pop and check files while the slot is valid; False if one is refused. Blocks."""
        with acting_as(self._client):
            if not is_acting_as(self._client):
                raise SourceFailed("the daemon cannot act with the user's rights")

            while files and self._slot.is_valid():
                if not self._may_read(files.popleft()):
                    return False
        return True

    def _may_read(self, entry: Entry) -> bool:
        """Whether a file is on the directory's mount, can be opened, and matches its entry."""
        path = entry.real_path(self._root)
        if self._mount is None or self._context.examiner.mount_point(path) != self._mount:
            return False

        try:
            status = _status_after_open(path)
        except OSError as error:
            if error.errno in _TRANSIENT:
                raise SourceFailed(f"cannot open {os.fsdecode(path)!r}: {error}") from error
            return False
        return status is not None and matches(entry.marks, status)


def _batches_of(segments: Mapping[int, Segment]) -> Iterator[Batch]:
    for index, segment in segments.items():
        files = list(filter(is_shareable, segment.entries()))
        for start in range(0, len(files), FILES_PER_CALL):
            yield index, deque(files[start : start + FILES_PER_CALL])


def _status_after_open(path: bytes) -> os.stat_result | None:
    """Open a regular file for reading. None for anything else, or if a link leads to it.

    The type is checked first, because opening a device has side effects. Raises OSError.
    """
    with ExitStack() as stack:
        located_fd = os.open(path, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
        stack.callback(os.close, located_fd)
        located = b"/proc/self/fd/%d" % located_fd
        if os.readlink(located) != path or not stat.S_ISREG(os.fstat(located_fd).st_mode):
            return None

        fd = os.open(located, _READ)
        stack.callback(os.close, fd)
        return os.fstat(fd)
