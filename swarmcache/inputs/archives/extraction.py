"""Gets an archive through the swarm, and unpacks it into a new directory of the cache.

The client unpacks, with the user's rights. The daemon reserves the space, lets one client at a time
fill a directory, and removes it if that client does not commit.

The unpacked size of a tar file is known only at its end. So other copies may already have been
evicted when it is refused as too large.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.files.source import Relayed, Source, is_same
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, Connection, reason_of
from swarmcache.engine.client.request import Request, SiblingCheck
from swarmcache.engine.client.streaming import BUSY_MAX_S, BUSY_POLL_S, daemon_is_busy
from swarmcache.engine.client.threads import check_cancelled
from swarmcache.engine.wire.local import (
    AboutExtraction,
    CommitExtraction,
    ExtractionAt,
    Failed,
    GrowExtraction,
    SlotHeard,
    decode_extraction_answer,
    encode_request,
)
from swarmcache.errors import (
    ArchiveRefused,
    DaemonRefused,
    DaemonUnavailable,
    NotCached,
    SourceChanged,
    SwarmcacheError,
)
from swarmcache.inputs.archives.streams import ArchiveFile, Limits
from swarmcache.inputs.archives.unpack import Unpacker
from swarmcache.inputs.archives.variants import SHARED, Variant
from swarmcache.system import open_files
from swarmcache.system.clock import now_s

# The default limit of the unpacked size, against decompression bombs. Text compresses about 5 times
# and source trees of tiny files, counted in blocks, up to 50 times.
RATIO_MAX = 200
LIMIT_MIN_BYTES = 1 << 30
# Space is reserved ahead by this share of the total, to save round trips.
AHEAD_SHARE = 1 / 8
AHEAD_MAX_BYTES = 256 << 20
CHECK_S = 0.01  # for the timeout and a cancellation
PROGRESS_S = 0.2
PULSE_S = 0.4


class UnpackProgress(Progress):
    """``unpacked_bytes`` of the archive's ``size_bytes`` have given ``done_files`` files."""

    __slots__ = ("done_files", "unpacked_bytes")

    done_files: int
    unpacked_bytes: int


class Extraction:
    """One attempt to extract one version of an archive."""

    def __init__(
        self, request: Request, source: Source, limit_bytes: int | None, variant: Variant
    ) -> None:
        self._request = request
        (self._asked,) = request.paths
        self._variant = variant
        self._source = source
        usual_bytes = max(LIMIT_MIN_BYTES, RATIO_MAX * source.size_bytes)
        self._limit_bytes = usual_bytes if limit_bytes is None else limit_bytes
        self._reserved = GrowExtraction(source.size_bytes, 1)
        self._connection: Connection
        self._copy_fd: int | None = None  # set while the archive is read from the cache
        self._why_original = ""

    def run(self, connection: Connection, name: bytes, replies: Iterator[bytes]) -> Answer:
        """Fill and commit the extraction ``name``. Raises SwarmcacheError, OSError.

        The caller has sent ``OpenExtraction`` on ``connection``, and passes the daemon's
        ``replies``.
        """
        self._connection = connection
        with _pulsing(connection):
            return self._run(name, replies)

    def _run(self, name: bytes, replies: Iterator[bytes]) -> Answer:
        directory = self._receive(replies)
        if not os.access(directory.path, os.R_OK | os.X_OK):
            raise ArchiveRefused(f"cannot access {os.fsdecode(directory.path)!r}")
        if directory.complete:
            return Answer(self._asked, directory.path, cached=True, hit=True)
        try:
            archive, unpacker = self._fill(os.fsdecode(directory.path), name)
        except Exception:
            with suppress(SwarmcacheError):  # so that nothing is left when the caller is told
                self._ask(CommitExtraction(abort=True), timed=False)
            raise

        is_shared = name == SHARED.name(self._source)
        commit = CommitExtraction(take_pins=is_shared)
        extracted = self._ask(commit, timed=False).path
        answer = archive.at(extracted)
        answer.copy_path = extracted
        answer.cached, answer.hit, answer.size_bytes = True, False, unpacker.size_bytes
        if self._why_original:
            answer.reason = f"unpacked from the original path: {self._why_original}"
        return answer

    def _fill(self, directory: str, name: bytes) -> tuple[Answer, Unpacker]:
        """Get the archive and unpack it. Raises SourceChanged if it has changed meanwhile."""
        answers = self._request.exchanges(streamed=True).run()
        is_file = not isinstance(self._asked, Relayed)
        (archive,) = SiblingCheck(self._request).run(answers) if is_file else answers
        self._why_original = "" if archive.cached else archive.reason
        try:
            with ExitStack() as stack:
                # A daemon that restarts meanwhile leaves the directory until this attempt ends.
                stack.callback(open_files.close, open_files.track(os.open(directory, os.O_RDONLY)))
                fd = open_files.track(self._open(archive))
                stack.callback(open_files.close, fd)
                unpacker = self._unpack(fd, directory, archive)
                self._variant.finish(os.fsencode(directory))
        finally:  # an archive that is being written also looks corrupt
            if not is_same(self._asked, self._source) or name != self._variant.name(self._source):
                raise SourceChanged("it keeps changing")
        return archive, unpacker

    def _open(self, archive: Answer) -> int:
        """Open the archive's copy, which is then not evicted, or else the original."""
        if isinstance(self._asked, Relayed):  # it has no original, and so must keep the copy
            if not archive.cached:
                raise NotCached(archive.reason)
            return os.open(archive, os.O_RDONLY)

        if archive.cached:
            try:
                self._copy_fd = os.open(archive, os.O_RDONLY)
            except FileNotFoundError:
                self._why_original = "its copy was evicted"
            else:
                return self._copy_fd
        return os.open(self._asked, os.O_RDONLY)

    def _leave_copy(self, fd: int) -> None:
        """Go on reading from the original, so that the copy can be evicted."""
        os.dup2(self._source.fd, fd, inheritable=False)
        self._copy_fd = None
        self._why_original = "the cache has no room for the archive beside its content"

    def _unpack(self, fd: int, directory: str, archive: Answer) -> Unpacker:
        """Unpack the open archive into the directory, with progress reports and the timeout."""
        progress = UnpackProgress.blank(0, self._asked)
        progress.complete(archive)
        check_at_s, show_at_s = 0.0, now_s() + PROGRESS_S

        def on_step() -> None:
            nonlocal check_at_s, show_at_s
            if (time_s := now_s()) < check_at_s:
                return
            check_at_s = time_s + CHECK_S
            self._check_time()
            if self._request.on_progress is not None and time_s >= show_at_s:
                progress.unpacked_bytes = min(file.read_bytes, file.size_bytes)
                progress.done_files = unpacker.files
                self._request.on_progress(progress)
                show_at_s = now_s() + PROGRESS_S

        file = ArchiveFile(fd, Limits(self._limit_bytes, on_step))
        unpacker = Unpacker(file, directory, self._reserve, editable=self._variant.editable)
        unpacker.unpack()
        return unpacker

    def _reserve(self, size_bytes: int, inodes: int) -> None:
        """Have the daemon reserve these totals, and some more if there is room.

        If they do not fit, let it evict the archive's own copy, and retry. Raises DaemonRefused.
        """
        if size_bytes <= self._reserved.size_bytes and inodes <= self._reserved.inodes:
            return
        ahead_bytes = min(int(size_bytes * AHEAD_SHARE), AHEAD_MAX_BYTES)
        with suppress(DaemonRefused):
            return self._grow(size_bytes + ahead_bytes, inodes + int(inodes * AHEAD_SHARE) + 16)

        # An upload or a sync of the archive's copy delays its eviction.
        give_up_s = 0.0
        while True:
            busy = now_s() < give_up_s and daemon_is_busy(self._request.connections)
            try:
                return self._grow(size_bytes, inodes)
            except DaemonRefused:
                if self._copy_fd is not None:
                    self._leave_copy(self._copy_fd)
                    give_up_s = now_s() + BUSY_MAX_S
                elif busy:
                    time.sleep(BUSY_POLL_S)
                    self._check_time()
                else:
                    raise

    def _grow(self, size_bytes: int, inodes: int) -> None:
        """Raise the reservation to these totals. Raises DaemonRefused if there is no room."""
        reserved = self._reserved
        wanted = GrowExtraction(max(reserved.size_bytes, size_bytes), max(reserved.inodes, inodes))
        self._ask(wanted)
        self._reserved = wanted

    def _check_time(self) -> None:
        check_cancelled()
        if self._request.left_s() == 0:
            raise DaemonUnavailable("it was not unpacked in time")

    def _ask(self, request: AboutExtraction, *, timed: bool = True) -> ExtractionAt:
        """Send a request and return the reply. ``timed``: the call's timeout applies.

        Raises DaemonUnavailable, DaemonRefused, BadMessage.
        """
        try:
            self._connection.send(encode_request(request))
        except OSError as error:
            raise DaemonUnavailable(f"the daemon went away: {reason_of(error)}") from error
        return self._receive(self._connection.lines(REPLY_MAX_BYTES), timed=timed)

    def _receive(self, lines: Iterator[bytes], *, timed: bool = True) -> ExtractionAt:
        for line in lines:
            match decode_extraction_answer(line):
                case ExtractionAt() as directory:
                    return directory
                case Failed(reason=reason):
                    raise DaemonRefused(reason)
                case _ if timed:
                    self._check_time()
        raise AssertionError("the lines never end")


@contextmanager
def _pulsing(connection: Connection) -> Iterator[None]:
    """Show the daemon that this process runs; see ``OpenExtraction``.

    A thread does it, because one step may be long: a download, or a write to a busy disk.
    """
    ended = threading.Event()

    def pulse() -> None:
        with suppress(OSError):  # the next request reports it
            while not ended.wait(PULSE_S):
                connection.send_what_fits(encode_request(SlotHeard()))

    thread = threading.Thread(target=pulse, name="swarmcache-pulse", daemon=True)
    with suppress(RuntimeError):  # at the job's process limit, another client may unpack it too
        thread.start()
    try:
        yield
    finally:
        ended.set()
        if thread.is_alive():
            thread.join()
