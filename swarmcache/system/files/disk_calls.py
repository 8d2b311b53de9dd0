"""System calls on cache files, and the mapping of their errors.

Every ``OSError`` below the cache directory becomes a ``LocalError``: ``NoSpace`` if the disk or a
quota is full, ``DiskFailed`` if the disk may be lost. Callers can then use another disk or fall
back to the original path.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import Enum

from msgspec import Struct

from swarmcache.errors import DiskFailed, LocalError, NoSpace
from swarmcache.system.libc import last_error, libc

# Flags for opening entries of a cache directory. None follows a symbolic link.
OPEN_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC
OPEN_DIRECTORY = OPEN_READ | os.O_DIRECTORY
OPEN_CREATE = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
# Errors of a disk that is broken, gone, shut down or remounted read-only. ext4 and XFS report
# corruption as EUCLEAN and EBADMSG; ENOTCONN comes from FUSE, ESTALE from network file systems.
_DISK_FAILED = (
    errno.EIO,
    errno.EROFS,
    errno.ENXIO,
    errno.ENODEV,
    errno.EREMOTEIO,
    errno.EUCLEAN,
    errno.EBADMSG,
    errno.ENOTCONN,
    errno.ESTALE,
    errno.ETIMEDOUT,
)
_CANNOT_RESERVE = (errno.EOPNOTSUPP, errno.ENOSYS)
# Errors of file systems that cannot reflink, or not between these two files.
_CANNOT_CLONE = (errno.EOPNOTSUPP, errno.ENOTTY, errno.EXDEV, errno.EINVAL, errno.ENOSYS)
# From linux/fs.h. These architectures encode the direction of an ioctl in other bits.
_FICLONE = 0x80049409 if os.uname().machine.startswith(("ppc", "mips", "sparc")) else 0x40049409
_KEEP_SIZE, _PUNCH_HOLE = 1, 2  # FALLOC_FL_* of linux/falloc.h
# SQLite integers are signed 64 bit; some stacked file systems use the topmost bit of an inode.
_INODE_MASK = (1 << 63) - 1

# Not os.posix_fallocate: where the file system cannot preallocate, glibc emulates it by writing to
# the whole range instead of failing.
_fallocate = getattr(libc, "fallocate64", None) or libc.fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_fallocate.restype = ctypes.c_int
_fstatfs = libc.fstatfs
_fstatfs.argtypes = (ctypes.c_int, ctypes.c_char_p)
_fstatfs.restype = ctypes.c_int
_syncfs = libc.syncfs
_syncfs.argtypes = (ctypes.c_int,)
_syncfs.restype = ctypes.c_int
_renameat2 = getattr(libc, "renameat2", None)  # since glibc 2.28
_RENAME_EXCHANGE = 2
_STATFS_BYTES = 256  # struct statfs has 120 on 64-bit Linux; its first member is the type, a long
CLOSED_LATER_MAX = 64  # deferred closes per hold of a ``LastUsesLock``
_TMPFS_MAGIC = 0x01021994  # linux/magic.h
_ZFS_MAGIC = 0x2FC12FC1  # sys/fs/zfs.h of OpenZFS


def is_full(error: OSError) -> bool:
    """Whether the disk or a quota is full."""
    return error.errno in _NO_SPACE


def local_error(error: OSError, doing: str) -> LocalError:
    """The ``LocalError`` for a failed system call; ``doing`` completes "could not ..."."""
    text = f"could not {doing}: {error.strerror or error}"
    if is_full(error):
        return NoSpace(text)
    return DiskFailed(text) if error.errno in _DISK_FAILED else LocalError(text)


class DiskErrors:
    """Turns every ``OSError`` of a block into a ``LocalError``.

    It is a class, because a generator costs several times as much and this wraps every write.
    """

    __slots__ = ("_doing",)

    def __init__(self, doing: str) -> None:
        self._doing = doing

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if isinstance(error, OSError):
            raise local_error(error, self._doing) from error


disk_errors = DiskErrors


def reserve(fd: int, size_bytes: int, *, keep_size: bool = False) -> bool:
    """Allocate ``size_bytes`` for the file; False where the file system does not. Raises OSError.

    The file's block count decides, because ZFS reports success without allocating. The file has
    ``size_bytes`` afterwards in either case, unless ``keep_size``. A tmpfs is not asked, because it
    would clear every page first (measured: 75 ms for 256 MiB).
    """
    if size_bytes > 0 and _magic_of(fd) != _TMPFS_MAGIC:
        _try_fallocate(fd, _KEEP_SIZE if keep_size else 0, 0, size_bytes)
    if not keep_size:
        os.ftruncate(fd, size_bytes)
    blocks = os.fstat(fd).st_blocks
    return blocks > 1 and 512 * blocks >= size_bytes  # ZFS reports 1 for an empty file


def punch_hole(fd: int, offset_bytes: int, size_bytes: int) -> bool:
    """Zero a range and free its blocks; False where the file system cannot. Raises OSError."""
    return _try_fallocate(fd, _PUNCH_HOLE | _KEEP_SIZE, offset_bytes, size_bytes)


def _try_fallocate(fd: int, mode: int, offset_bytes: int, size_bytes: int) -> bool:
    """Call fallocate; False if the file system does not support it. Raises OSError."""
    while _fallocate(fd, mode, offset_bytes, size_bytes) != 0:
        code = ctypes.get_errno()
        if code in _CANNOT_RESERVE:
            return False
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return True


def exchange(first: tuple[bytes, int], second: tuple[bytes, int]) -> None:
    """Swap two names, each given with its directory's descriptor. Raises OSError.

    It is atomic where the system can do that. Elsewhere ``second`` is missing for a moment.
    """
    (name, dir_fd), (other, other_fd) = first, second
    if _renameat2 is not None:
        if _renameat2(dir_fd, name, other_fd, other, _RENAME_EXCHANGE) == 0:
            return
        if (code := ctypes.get_errno()) not in (errno.EINVAL, errno.ENOSYS):
            raise OSError(code, os.strerror(code), other)
    os.rename(other, name + b"~", src_dir_fd=other_fd, dst_dir_fd=dir_fd)
    os.rename(name, other, src_dir_fd=dir_fd, dst_dir_fd=other_fd)
    os.rename(name + b"~", name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)


def clone(fd: int, from_fd: int) -> bool:
    """Reflink all of ``from_fd`` into a file; False if the file system cannot. Raises OSError."""
    try:
        fcntl.ioctl(fd, _FICLONE, from_fd)
    except OSError as error:
        if error.errno in _CANNOT_CLONE:
            return False
        raise
    return True


def links_nameless_files_slowly(fd: int) -> bool:
    """Whether linking a file made with ``O_TMPFILE`` waits for a sync there. Raises OSError."""
    return _magic_of(fd) == _ZFS_MAGIC


def counts_links_as_inodes(fd: int) -> bool:
    """Whether each hard link takes one of the file system's inodes. Raises OSError."""
    return _magic_of(fd) == _TMPFS_MAGIC


def _magic_of(fd: int) -> int:
    """The number that identifies the type of a file system."""
    status = ctypes.create_string_buffer(_STATFS_BYTES)
    if _fstatfs(fd, status) != 0:
        raise last_error()
    return int.from_bytes(status.raw[: ctypes.sizeof(ctypes.c_long)], sys.byteorder)


def sync_file_system(fd: int) -> None:
    """Sync the whole file system of ``fd`` (syncfs).

    Raises OSError; since Linux 5.8 also for earlier writeback errors.
    """
    if _syncfs(fd) != 0:
        raise last_error()


def prepare_to_read_past_cache(fd: int) -> None:
    """Set up a file for ``read_past_cache`` with O_DIRECT, if support and space allow."""
    with suppress(OSError):
        if os.fstat(fd).st_size < mmap.PAGESIZE:
            os.pwrite(fd, bytes(mmap.PAGESIZE), 0)
        flags = fcntl.fcntl(fd, fcntl.F_GETFL)
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
        try:
            read_past_cache(fd)
        except OSError:
            # An overlay accepts the flag. If its upper layer does not, every later call fails.
            fcntl.fcntl(fd, fcntl.F_SETFL, flags)


def read_past_cache(fd: int) -> None:
    """Read the first page of a prepared file, bypassing the page cache. Raises OSError."""
    buffer = bytearray(2 * mmap.PAGESIZE)
    # O_DIRECT needs an aligned buffer.
    start = -ctypes.addressof(ctypes.c_char.from_buffer(buffer)) % mmap.PAGESIZE
    os.preadv(fd, [memoryview(buffer)[start : start + mmap.PAGESIZE]], 0)


def write_all(fd: int, data: bytes | memoryview, offset_bytes: int) -> None:
    """Write all of ``data`` at the offset, however many calls it takes. Raises OSError."""
    rest = memoryview(data).cast("B")
    while rest:
        written = os.pwrite(fd, rest, offset_bytes)
        offset_bytes += written
        rest = rest[written:]


def write_file(name: str, data: bytes, dir_fd: int, flags: int = os.O_TRUNC) -> None:
    """Create a private file with this content. Raises OSError."""
    fd = os.open(name, OPEN_CREATE | flags, 0o600, dir_fd=dir_fd)
    try:
        write_all(fd, data, 0)
    finally:
        os.close(fd)


def unlink_if_there(name: str, dir_fd: int) -> None:
    """Unlink ``name`` if it exists. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=dir_fd)


class Stamp(Struct, frozen=True):
    """The stat fields of a copy that change when it is modified."""

    size_bytes: int
    mtime_ns: int
    ctime_ns: int
    inode: int

    def same_but_for_ctime(self, other: Stamp) -> bool:
        """Whether only the ctime differs, as after a change of links."""
        return (self.size_bytes, self.mtime_ns, self.inode) == (
            other.size_bytes,
            other.mtime_ns,
            other.inode,
        )

    @staticmethod
    def of(status: os.stat_result) -> Stamp:
        return Stamp(
            status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino & _INODE_MASK
        )


class SharedFile:
    """A reference-counted file descriptor, closed by the last ``release``.

    So the descriptor is never closed, or its number reused, while a thread reads or writes through
    it.
    """

    def __init__(self, fd: int, close: Callable[[int], object] = os.close) -> None:
        """Take ownership of ``fd`` with one reference. ``close`` closes it, now or later."""
        self.fd = fd
        self._close = close
        self._users = 1
        self._lock = threading.Lock()

    @property
    def shared(self) -> bool:
        """Whether it has more than one reference."""
        return self._users > 1

    def retain(self) -> bool:
        """Add a reference, which needs a ``release``. False if the file is already closed."""
        with self._lock:
            if self._users == 0:
                return False
            self._users += 1
            return True

    def release(self) -> None:
        with self._lock:
            assert self._users > 0, "released more often than retained"
            self._users -= 1
            if self._users == 0:
                self._close(self.fd)


class LastUsesLock:
    """A reentrant lock that defers closing file descriptors until it is released.

    An unlinked file's blocks are freed by its last close, which takes 0.3 s for 3 GiB in the page
    cache (ext4). Keeping the file open until the release moves that work out of the lock.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._depth = 0
        self._fds: list[int] = []

    def __enter__(self) -> None:
        self._lock.acquire()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        fds: list[int] = []
        if self._depth == 0:
            fds, self._fds = self._fds, fds
        self._lock.release()
        for fd in fds:
            os.close(fd)

    def close_later(self, fd: int) -> None:
        """Close ``fd`` (unless -1) on release, or immediately if too many are already waiting."""
        assert self._depth > 0, "the lock is not held"
        if fd >= 0 and len(self._fds) < CLOSED_LATER_MAX:
            self._fds.append(fd)
        elif fd >= 0:
            os.close(fd)


class Durability(Enum):
    """What the content of a cache directory must survive. Methods raise OSError.

    No daemon opens a ``TRANSIENT`` directory after a reboot. So what is written there counts as
    synced at once, and the index and the records go through the same states as in any other.
    """

    LASTING = "a power cut"
    TRANSIENT = "a crash of the daemon"

    def sync(self, fd: int) -> None:
        """Make a file, or the names in a directory, durable."""
        if self is Durability.LASTING:
            os.fsync(fd)

    def sync_file_system(self, fd: int) -> None:
        """Make all files on the file system of ``fd`` durable, also those of other programs."""
        if self is Durability.LASTING:
            sync_file_system(fd)
