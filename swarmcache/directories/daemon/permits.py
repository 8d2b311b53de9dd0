"""Gets the permit with which one request may link to the files of site copies.

A *permit* lists the segments whose files the user has been shown to be allowed to read.

To the tracker, a check of access is a scan: it lets one node do it, and names the result to the
others. The permit then travels like a snapshot.

A request that gets no permit reads the files itself, so no error here ends it.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
import stat
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from typing import Self

from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.snapshots import SnapshotTransfers
from swarmcache.directories.logic import site
from swarmcache.directories.logic.events import PermitSettled, ScanRightGranted
from swarmcache.directories.logic.site import is_shareable
from swarmcache.engine.daemon.context import THREADS_PER_PLACE, Context
from swarmcache.engine.daemon.credentials import Credentials, acting_as, is_acting_as
from swarmcache.engine.logic.node.events import (
    AnswerNoSlot,
    AnswerSlot,
    RequestGone,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.wire.control import SnapshotId
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Segment
from swarmcache.errors import SourceFailed, SwarmcacheError
from swarmcache.store.building.site_files import SiteFiles
from swarmcache.system.clock import now_s
from swarmcache.system.files.server_stat import matches
from swarmcache.system.linux import O_PATH
from swarmcache.values.batches import batches
from swarmcache.values.ids import Digest

log = logging.getLogger(__name__)

# The user's other requests alternate with these calls, so each must be short.
FILES_PER_CALL = 16
# These say nothing about the file, so no permit may remember them.
_TRANSIENT = (errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ETIMEDOUT)
_READ = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC

Batch = tuple[int, deque[Entry]]  # the index of a segment, and files of it that are not checked yet


class PermitSearch:
    """The search for one permit. The result goes to ``files``. Call ``close`` after the build.

    ``scan_request``: the number of the request to the tracker that was granted the scan right.
    """

    def __init__(
        self,
        context: Context,
        snapshots: SnapshotTransfers,
        files: SiteFiles,
        source: DirectorySource,
        file_server: str,
        user: str,
    ) -> None:
        self.files = files
        self.scan_request = 0
        self._context = context
        self._snapshots = snapshots
        self._source = source
        self._file_server = file_server
        self._user = user
        self._indexes = list(files.offered)
        packs = map(source.pack_version, files.offered.values())
        self._key = site.permit_key([pack.version_id for pack in packs])

        self._held = ExitStack()
        self._held.enter_context(files.held())

    def close(self) -> None:
        self._held.close()

    async def find(self) -> PermitSettled | ScanRightGranted:
        """Get the permit from another node, or the right to check."""
        # The second round is for a permit whose last holder has just dropped it.
        for age_max_s in (site.PERMIT_AGE_MAX_S, 0.0):
            answer = await self._snapshots.want_scan(self._key, age_max_s)
            if answer.snapshot is None:
                self.scan_request = answer.request
                self._held.callback(self._snapshots.end_scan, answer.request, None)
                return ScanRightGranted(answer.tracker)

            version = self._hold(answer.snapshot.digest, answer.snapshot.size_bytes)
            try:
                permit = await self._snapshots.get(version, self._file_server, self._user)
            except SwarmcacheError as error:
                self._log_failure(error)
                continue

            self.files.permit(site.permitted(permit, self._key, self._indexes), version.version_id)
            break
        return PermitSettled()

    async def check(
        self, client: Credentials, on_progress: Callable[[], None], *, use_slot: bool
    ) -> PermitSettled:
        """Check the user's access, and publish the permit."""
        context = self._context
        slot = _DaemonSlot(context, self._file_server, self._user, on_progress, is_needed=use_slot)
        try:
            with slot:
                check = AccessCheck(context, self._source.root, client, slot)
                readable = await check.readable(self.files.offered)
        except SwarmcacheError as error:
            self._log_failure(error)
            return PermitSettled()

        permit = site.encode_permit(self._key, [index in readable for index in self._indexes])
        digest = Digest(blake3(permit).digest())
        version = self._hold(digest, len(permit))
        self.files.permit(readable, version.version_id)

        if not await self._snapshots.publish(version, permit, self._user):
            return PermitSettled()
        return PermitSettled(SnapshotId(version.version_id, digest, len(permit)))

    def _hold(self, digest: Digest, size_bytes: int) -> FileVersion:
        """Keep the replica of a permit until the user's copy holds it."""
        version = self._source.permit_version(digest, size_bytes)
        self._context.cache.disks.hold(version.version_id)
        self._held.callback(self._context.cache.disks.release, version.version_id)
        return version

    def _log_failure(self, error: SwarmcacheError) -> None:
        root = os.fsdecode(self._source.root)
        log.warning("cannot find out whether %s may share %r: %s", self._user, root, error)


class AccessCheck:
    """Asks the file server whether a user may read the small files of some segments.

    They are below a directory that the user's client has opened. Each file is opened with the
    user's rights. ``docs/internals/security.md`` says why each step is needed.

    Invariant: a segment counts as readable only if each of its shareable files has been opened.
    """

    def __init__(
        self, context: Context, root: bytes, client: Credentials, slot: _DaemonSlot
    ) -> None:
        self._context = context
        self._root = root
        self._client = client
        self._slot = slot
        self._mount = context.examiner.mount_point(root)
        self._refused: set[int] = set()

    async def readable(self, segments: Mapping[int, Segment]) -> set[int]:
        """The indexes of the segments whose files the user may read. Raises SwarmcacheError."""
        unchecked = _batches_of(segments)
        workers = [asyncio.create_task(self._work(unchecked)) for _ in range(THREADS_PER_PLACE)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
        return segments.keys() - self._refused

    async def _work(self, unchecked: Iterator[Batch]) -> None:
        """Check batches from an iterator that all workers share, skipping refused segments."""
        threads = self._context.threads.examine
        for index, files in unchecked:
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
        return status is not None and matches(entry.fingerprint, status)


def _batches_of(segments: Mapping[int, Segment]) -> Iterator[Batch]:
    for index, segment in segments.items():
        for files in batches(filter(is_shareable, segment.entries()), FILES_PER_CALL):
            yield index, deque(files)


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


class _DaemonSlot:
    """A slot of a file server that the daemon holds for its own calls, as a scanning client does.

    It is requested on entry, kept renewed, and returned on exit. Use it in the event loop; other
    threads may call ``is_valid``.
    """

    def __init__(
        self,
        context: Context,
        file_server: str,
        user: str,
        on_progress: Callable[[], None],
        *,
        is_needed: bool,
    ) -> None:
        """``on_progress`` is called after each call that ``note_progress`` reports, and while the
        slot is waited for. Unless it ``is_needed``, the slot is always valid."""
        self._context = context
        self._file_server = file_server
        self._user = user
        self._on_progress = on_progress
        self._until_s = -math.inf if is_needed else math.inf
        self._progress_s = now_s()
        self._renewed = asyncio.Event()
        self._waiters = 0
        self._request: int | None = None

    def __enter__(self) -> Self:
        if not self.is_valid():
            self._request = self._context.pending.add(self._on_reply)
            wanted = WriteWanted(self._request, self._file_server, self._user, scan=True)
            self._context.submit(wanted)
        return self

    def __exit__(self, *_: object) -> None:
        self._until_s = -math.inf
        if self._request is not None:
            self._context.pending.remove(self._request)
            self._context.submit(RequestGone(self._request))

    def is_valid(self) -> bool:
        """Whether a call to the file server may begin now."""
        return now_s() < self._until_s

    async def wait(self) -> None:
        """Return when the slot is valid."""
        self._waiters += 1
        try:
            while not self.is_valid():
                self._renewed.clear()
                await self._renewed.wait()
        finally:
            self._waiters -= 1

    def note_progress(self) -> None:
        """Record that the file server has answered.

        A slot without progress goes to another node.
        """
        self._progress_s = now_s()
        self._on_progress()

    def _on_reply(self, reply: AnswerSlot | AnswerNoSlot) -> None:
        """Take a grant or renewal, and wake the waiters. Waiting counts as progress."""
        if self._waiters:
            self.note_progress()

        if isinstance(reply, AnswerNoSlot):  # the tracker is unavailable
            self._until_s = math.inf
        else:
            self._until_s = reply.until_s or self._until_s
            self._context.submit(WriterAnswered(reply.request, now_s() - self._progress_s))
        self._renewed.set()
