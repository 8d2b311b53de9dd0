"""File attributes as the file server has them now, bypassing the client's attribute cache.

Also the birth time, which only ``statx`` tells.
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import struct
from contextlib import suppress
from typing import NamedTuple

_AT_SYMLINK_NOFOLLOW = 0x100
_AT_EMPTY_PATH = 0x1000
_AT_STATX_FORCE_SYNC = 0x2000
_AT_STATX_DONT_SYNC = 0x4000
_STATX_MTIME_CTIME_SIZE = 0x40 | 0x80 | 0x200
# stx_mask, stx_size, stx_ctime and stx_mtime of struct statx, which is equal on all architectures.
_STATX = struct.Struct("=I36xQ48xqI4xqI132x")
_STATX_BTIME = 0x800
_STATX_BIRTH = struct.Struct("=I76xqI")  # stx_mask and stx_btime
_statx = getattr(ctypes.CDLL(None, use_errno=True), "statx", None)  # glibc 2.28, musl 1.2.5


class Attributes(NamedTuple):
    """The attributes that a write changes."""

    size_bytes: int
    mtime_ns: int
    ctime_ns: int


def server_stat(fd: int) -> Attributes:
    """Get a file's attributes from its server, and refresh the attribute cache. Raises OSError.

    Falls back to ``fstat`` where ``statx`` is missing or a seccomp filter denies it.
    """
    return _stat(fd, _AT_EMPTY_PATH | _AT_STATX_FORCE_SYNC)


def cached_stat(fd: int) -> Attributes:
    """A file's attributes as the kernel has cached them, without asking the server.

    Plain ``fstat`` would ask for the atime after a read on NFS 4.
    """
    return _stat(fd, _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC)


def _stat(fd: int, flags: int) -> Attributes:
    """Call ``statx`` with these flags, or ``fstat`` if that is unavailable or incomplete."""
    buffer = ctypes.create_string_buffer(_STATX.size)
    while _statx is not None:
        if _statx(fd, b"", flags, _STATX_MTIME_CTIME_SIZE, buffer) == 0:
            mask, size_bytes, ctime_s, ctime_ns, mtime_s, mtime_ns = _STATX.unpack(buffer.raw)
            if mask & _STATX_MTIME_CTIME_SIZE != _STATX_MTIME_CTIME_SIZE:
                break
            return Attributes(size_bytes, mtime_s * 10**9 + mtime_ns, ctime_s * 10**9 + ctime_ns)
        code = ctypes.get_errno()
        if code in (errno.ENOSYS, errno.EPERM, errno.EINVAL):
            break
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))
    status = os.fstat(fd)
    return Attributes(status.st_size, status.st_mtime_ns, status.st_ctime_ns)


def birth_ns(fd: int, name: bytes = b"") -> int:
    """When an open file, or a ``name`` in an open directory, was created.

    0 if its file system or the kernel does not tell.
    """
    flags = _AT_EMPTY_PATH | _AT_SYMLINK_NOFOLLOW
    buffer = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(fd, name, flags, _STATX_BTIME, buffer):
        return 0
    mask, seconds, nanoseconds = _STATX_BIRTH.unpack_from(buffer.raw)
    return int(seconds * 10**9 + nanoseconds) if mask & _STATX_BTIME else 0


def refresh_attributes(path: bytes, dir_fd: int) -> None:
    """Make the next ``lstat`` of a path current. That call also reports any error.

    Without ``statx`` the file is opened, which revalidates it on NFS (close-to-open consistency).
    """
    if _statx is not None:
        buffer = ctypes.create_string_buffer(_STATX.size)
        flags = _AT_SYMLINK_NOFOLLOW | _AT_STATX_FORCE_SYNC
        failed = _statx(dir_fd, path, flags, _STATX_MTIME_CTIME_SIZE, buffer)
        if not failed or ctypes.get_errno() not in (errno.ENOSYS, errno.EPERM, errno.EINVAL):
            return
    with suppress(OSError):
        if stat.S_ISREG(os.lstat(path, dir_fd=dir_fd).st_mode):
            os.close(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=dir_fd))


def matches(marks: tuple[int, int, int, int], status: os.stat_result) -> bool:
    """Whether a source file still has this size, mtime, ctime and (unless it is 0) inode."""
    *_, recorded_inode = marks
    inode = status.st_ino if recorded_inode else 0
    return marks == (status.st_size, status.st_mtime_ns, status.st_ctime_ns, inode)
