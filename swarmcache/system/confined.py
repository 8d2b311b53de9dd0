"""System calls for directories in which other users can create symbolic links and mounts."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from contextlib import ExitStack

from swarmcache.system.libc import libc
from swarmcache.system.linux import O_PATH

# Errors for an entry that has vanished, or that a user has replaced, mounted on or nested too
# deeply. The daemon's own directories never give them.
UNREACHABLE = (
    errno.EACCES,
    errno.ELOOP,
    errno.ENAMETOOLONG,
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EXDEV,
)

_syscall = libc.syscall
_syscall.restype = ctypes.c_long
_OPENAT2 = 437  # on all architectures, as all system calls since Linux 5.1
_HOW = struct.Struct("=QQQ")  # struct open_how of linux/openat2.h: flags, mode, resolve
_NO_XDEV, _NO_SYMLINKS = 0x01, 0x04
# ENOSYS: a kernel before 5.6. EPERM: a seccomp filter that predates the call.
_NO_OPENAT2 = (errno.ENOSYS, errno.EPERM)


def open_within(name: bytes, flags: int, dir_fd: int) -> int:
    """``os.open`` that follows no symbolic link and crosses no mount point (openat2).

    For directories where users can create either; a user's FUSE mount may hang forever. Raises
    OSError, with EXDEV at a mount point. A kernel before 5.6 cannot check this and opens what is
    mounted there.
    """
    how = _HOW.pack(flags, 0, _NO_XDEV | _NO_SYMLINKS)
    while True:
        fd = _syscall(_OPENAT2, dir_fd, name, how, _HOW.size)
        if fd >= 0:
            return int(fd)
        code = ctypes.get_errno()
        if code in _NO_OPENAT2:
            return _open_by_components(name, flags, dir_fd)
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code), name)


def _open_by_components(name: bytes, flags: int, dir_fd: int) -> int:
    """Open a path one component at a time, following no symbolic link.

    ``O_NOFOLLOW`` covers only the last component of a path.
    """
    *directories, last = name.split(b"/")
    passing = O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    with ExitStack() as stack:
        for directory in directories:
            dir_fd = os.open(directory, passing, dir_fd=dir_fd)
            stack.callback(os.close, dir_fd)
        return os.open(last, flags | os.O_NOFOLLOW, dir_fd=dir_fd)


def status_within(name: bytes, dir_fd: int) -> os.stat_result:
    """``lstat`` with the restrictions of ``open_within``. Raises OSError."""
    fd = open_within(name, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd)
    try:
        return os.fstat(fd)
    finally:
        os.close(fd)


def link_descriptor(fd: int, name: bytes | str, directory_fd: int) -> None:
    """Give an open file a name in a directory. Raises OSError."""
    os.link(b"/proc/self/fd/%d" % fd, name, dst_dir_fd=directory_fd, follow_symlinks=True)
