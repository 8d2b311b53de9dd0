"""The calls with which a daemon reads from a file server, through a client's file descriptor.

A source is read with parallel ``pread`` calls (streams), never through read-ahead, so each byte
leaves the server once and none outside the leased range does. ``POSIX_FADV_WILLNEED`` cannot do
that: it does nothing on Lustre, and on BeeGFS it fills a page cache that ``read`` bypasses. Lustre
before 2.17 also ignores ``POSIX_FADV_RANDOM``, so network file systems are read with ``O_DIRECT``.

``range_reader.py`` uses these calls for one file, and ``group_reader.py`` for a group.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import lru_cache
from typing import TypeVar

from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.engine.config import Config, FileServerSettings
from swarmcache.engine.daemon.credentials import Credentials, acting_as
from swarmcache.engine.logic.further_requests import FurtherRequests, further_request_count
from swarmcache.engine.logic.groups import MEMBER_MAX_BYTES
from swarmcache.engine.logic.read_sizes import (
    MEMORY_MIN_BYTES,
    SPARE_MIB,
    BucketWindow,
    ReadWindow,
    ServerReads,
    SpareMemory,
    buffer_bytes,
)
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.errors import LeaseExpired, NoThread, SourceChanged, SourceFailed, SourceUnreadable
from swarmcache.system.files.mount_table import MountEntry, MountTable, find_mount
from swarmcache.system.files.server_stat import server_stat
from swarmcache.system.procfs import memory_limit_bytes
from swarmcache.system.service.executor import BulkheadPool
from swarmcache.values.file_servers import RCLONE
from swarmcache.values.ids import VersionId

IDLE_THREADS_MAX = 32
WINDOWS_MAX = 256  # files whose window is remembered, and file servers whose rate is
# The file systems that ignore an O_DIRECT from ``fcntl``, with the flags of a second open.
# This follows BeeGFS's source code and GPFS's manuals (4.1, 5.1.1), and is tested only with a mock.
REOPEN_FLAGS = {
    # It reads a file one call at a time unless that is open twice. The server would apply O_DIRECT
    # to all of the node's readers of the file, whose unaligned reads would then fail.
    "beegfs": os.O_RDONLY,
    "gpfs": os.O_RDONLY | os.O_DIRECT,  # or it reads ahead beyond the range
}

Result = TypeVar("Result")
IDLE_BUFFERS_MAX_BYTES = 64 << 20  # of each size

_idle: dict[int, deque[memoryview]] = {}  # by size


class Source(Struct, frozen=True):
    """A client's open file, with all calls that the daemon makes on it after its examination.

    ``client``: as whom to ask the file server. ``second_fd``: the same file, opened again with
    ``REOPEN_FLAGS``. ``relayed.py`` has the same calls for an object, and chooses between the two.
    """

    fd: int
    version: FileVersion
    client: Credentials | None
    second_fd: int | None = None

    def is_current(self) -> bool:
        """Whether the file server confirms the version's attributes. Raises SourceFailed."""
        version = self.version
        try:
            with acting_as(self.client):
                found = server_stat(self.fd)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ESTALE):
                raise SourceChanged("the source was removed or replaced") from error
            raise SourceFailed(f"cannot stat the source: {error}") from error
        return found == (version.size_bytes, version.mtime_ns, version.ctime_ns)

    def is_same(self) -> bool:
        """Whether the open file is still this version, and its path still resolves to it.

        If ``client`` may not resolve the path, the kernel's name for the descriptor must be
        unchanged; a replaced file has another. Raises SourceFailed.

        The ctime is ignored. Each read checked it, so a complete copy has the content that the
        source had when it was examined, whatever changed the ctime afterwards.
        """
        version = self.version
        try:
            with acting_as(self.client):
                status = os.fstat(self.fd)
                if (status.st_size, status.st_mtime_ns) != (version.size_bytes, version.mtime_ns):
                    return False
                return os.path.samestat(os.stat(version.path, follow_symlinks=False), status)
        except (FileNotFoundError, NotADirectoryError):
            return False
        except PermissionError:
            return os.readlink(b"/proc/self/fd/%d" % self.fd) == version.path
        except OSError as error:
            raise SourceFailed(f"cannot stat the source: {error}") from error

    def require_unchanged(self) -> None:
        """Confirm the version with the file server. Raises SourceChanged, SourceFailed."""
        with _SOURCE_ERRORS, acting_as(self.client):
            found = server_stat(self.fd)
        _require_version(self.version, *found)

    def prepare(self) -> None:
        """Switch off read-ahead, and compare the cached attributes with the version.

        That costs no round trip, and only saves useless reads. Raises SourceChanged, SourceFailed.
        """
        with _SOURCE_ERRORS, acting_as(self.client):
            self.stop_read_ahead()
            cached = os.fstat(self.fd)
        _require_version(self.version, cached.st_size, cached.st_mtime_ns, cached.st_ctime_ns)

    def stop_read_ahead(self) -> None:
        os.posix_fadvise(self.fd, 0, 0, os.POSIX_FADV_RANDOM)

    def read_into(self, buffer: memoryview, offset: int, access: SourceAccess) -> int:
        """Make one read, and return its size. Raises OSError, SourceChanged, SourceFailed.

        A read that arrives in parts keeps ``access`` informed, which may raise LeaseExpired. That
        of a file has one part, and goes through the reopened file if that works.
        """
        if self.second_fd is not None:
            with contextlib.suppress(OSError):
                return os.preadv(self.second_fd, [buffer], offset)
        return _pread(self.fd, buffer, offset)


class SourceAccess(Struct, frozen=True, eq=False):
    """The calls to a file server under one lease; see ``RangeSink`` for the callbacks."""

    threads: BulkheadPool
    lease_valid: Callable[[], bool]
    progressed: Callable[[], bool]

    def start(self, function: Callable[..., Result], *args: object) -> Future[Result]:
        """Call a function in a stream thread, or here if none can be started."""
        try:
            return self.threads.submit(self, None, function, *args)
        except NoThread:
            future: Future[Result] = Future()
            future.set_result(function(*args))
            return future

    def read(self, source: Source, offset: int, size_bytes: int, buffer: memoryview) -> float:
        """Read a piece into the start of a page-aligned buffer; returns how long that took."""
        began_s = time.monotonic()
        done_bytes = 0
        # O_DIRECT needs an aligned length. Only the last piece of the file is rounded up.
        aligned = buffer[: size_bytes + -size_bytes % mmap.PAGESIZE]
        while done_bytes < size_bytes:
            self.require_lease()
            rest = aligned[done_bytes:]
            with _SOURCE_ERRORS, acting_as(source.client):  # a buffered read may ask for attributes
                read_bytes = source.read_into(rest, offset + done_bytes, self)
            self._note_progress()
            if read_bytes == 0:
                raise SourceChanged("the source became shorter while it was read")
            done_bytes += read_bytes
        return time.monotonic() - began_s

    def require_unchanged(self, source: Source) -> None:
        """Confirm with the file server that the source is still the same version.

        Raises SourceChanged, SourceFailed, LeaseExpired.
        """
        source.require_unchanged()
        self._note_progress()

    def note_part(self) -> None:
        """Count a part of a read as progress. Raises LeaseExpired."""
        self._note_progress()
        self.require_lease()

    def require_lease(self) -> None:
        """Raises LeaseExpired."""
        if not self.lease_valid():
            raise LeaseExpired("the lease ran out before the range was read")

    def _note_progress(self) -> None:
        if not self.progressed():
            raise LeaseExpired("the file server replied after the lease had been returned")


class SourceReader:
    """Reads ranges the way that suits each file server: its streams, its window, direct I/O."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._mounts = MountTable()
        limit_bytes = memory_limit_bytes()
        self._has_memory = limit_bytes >= MEMORY_MIN_BYTES
        self._further = FurtherRequests(further_request_count(limit_bytes))
        self._server_reads = lru_cache(WINDOWS_MAX)(lambda _file_server: ServerReads())
        self.threads = stream_threads()
        self.spare = SpareMemory(SPARE_MIB if self._has_memory else 0)
        # Called like ``_new_window``, it gives the same window for all ranges of a file.
        self.window = lru_cache(WINDOWS_MAX)(self._new_window)

    def further_requests(self, file_server: str) -> int:
        """How many further requests a bucket may get: none if the site has limited its streams."""
        return 0 if self._config.sets_streams_max(file_server) else self._further.count

    def _new_window(
        self, file_server: str, _version_id: VersionId, path: bytes, client_has_room: bool = False
    ) -> ReadWindow:
        """``client_has_room``: the client that reads an object can afford further requests."""
        server_reads = self._server_reads(file_server) if self._has_memory else None
        streams_max = self._streams_max(file_server, path)
        if not is_bucket_path(path):
            return ReadWindow(streams_max, server_reads)

        is_wide = client_has_room and self.further_requests(file_server) > 0
        return BucketWindow(streams_max, server_reads, self._further if is_wide else None)

    def _streams_max(self, file_server: str, path: bytes) -> int:
        """The setting, except that rclone gets one stream in place of the default.

        rclone starts a new download for each read that arrives out of order.
        """
        streams_max = self._config.file_server_settings(file_server).streams_max
        mount = self._mount_of(path)
        is_rclone = mount is not None and mount.fs_type == RCLONE
        is_default = streams_max == FileServerSettings().streams_max
        return 1 if is_rclone and is_default else streams_max

    def close(self) -> None:
        """Close the mount table, and let the idle threads end."""
        self.threads.close(0.0)
        self._mounts.close()

    def is_remote(self, path: bytes) -> bool:
        """Whether a source is read with O_DIRECT and as its client. A local file system never
        checks the credentials again."""
        mount = self._mount_of(path)
        return mount is not None and mount.remote

    def reopen_flags(self, version: FileVersion) -> int | None:
        """The flags with which a source is opened again; None if it is not."""
        if version.size_bytes <= MEMBER_MAX_BYTES:  # not worth the requests
            return None
        mount = self._mount_of(version.path)
        return None if mount is None else REOPEN_FLAGS.get(mount.fs_type)

    def _mount_of(self, path: bytes) -> MountEntry | None:
        if is_bucket_path(path):
            return None
        try:
            return find_mount(self._mounts.current(), path)
        except SourceUnreadable:  # unmounted since it was opened
            return None


def stream_threads() -> BulkheadPool:
    """Threads for the reads of all ranges. Each range's window limits its own."""
    return BulkheadPool("read stream", sys.maxsize, sys.maxsize, IDLE_THREADS_MAX)


def _require_version(version: FileVersion, size_bytes: int, mtime_ns: int, ctime_ns: int) -> None:
    same_ctime = version.ctime_ns in (None, ctime_ns)
    if not same_ctime or (size_bytes, mtime_ns) != (version.size_bytes, version.mtime_ns):
        raise SourceChanged("size, modification or change time of the source is another now")


def _pread(fd: int, buffer: memoryview, offset: int) -> int:
    """Read into ``buffer``; through the page cache if the file system rejects a direct read."""
    try:
        return os.preadv(fd, [buffer], offset)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    _set_direct(fd, False)
    return os.preadv(fd, [buffer], offset)


@contextlib.contextmanager
def direct_io(fd: int) -> Iterator[None]:
    """Set O_DIRECT on the client's open file, which costs no request to the file server."""
    _set_direct(fd, True)
    try:
        yield
    finally:
        _set_direct(fd, False)


@contextlib.contextmanager
def reopened(source: Source, flags: int) -> Iterator[int | None]:
    """A second descriptor of a source, opened as its client; None if that fails."""
    fd = None
    with contextlib.suppress(OSError), acting_as(source.client):
        fd = os.open(f"/proc/self/fd/{source.fd}", flags | os.O_CLOEXEC)

    try:
        yield fd
    finally:
        if fd is not None:
            with contextlib.suppress(OSError), acting_as(source.client):
                os.close(fd)


def _set_direct(fd: int, direct: bool) -> None:
    with contextlib.suppress(OSError):  # the file system has no O_DIRECT
        flags = fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_DIRECT
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT if direct else flags)


class _SourceErrors:
    """Turns each ``OSError`` of a block into ``SourceFailed``. No generator: see ``DiskErrors``."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, OSError):
            raise SourceFailed(f"cannot read the source: {error.strerror}") from error


_SOURCE_ERRORS = _SourceErrors()


def take_buffer(size_bytes: int) -> memoryview:
    """A page-aligned buffer for a piece of this size. Thread-safe.

    It is the one used last, which may be in the CPU's cache. Idle buffers are kept across ranges,
    because a new buffer costs a page fault for each page.
    """
    capacity = buffer_bytes(size_bytes)
    try:
        return _idle[capacity].pop()
    except (KeyError, IndexError):
        return memoryview(mmap.mmap(-1, capacity, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))


def give_back_buffer(buffer: memoryview, further_requests: int = 0) -> None:
    """Keep a buffer for a later piece, unless enough are idle.

    The pieces of a bucket end in waves, so each of its ``further_requests`` keeps a buffer too.
    """
    capacity = len(buffer)
    idle = _idle.setdefault(capacity, deque())
    if len(idle) < IDLE_BUFFERS_MAX_BYTES // capacity + further_requests:
        idle.append(buffer)


def drop_idle_buffers() -> None:
    """Give back the memory of the buffers that no read is using."""
    _idle.clear()
