"""The model's own system calls, which keep the GIL.

When other threads wait for the GIL, each release costs a context switch. A model whose bookkeeping
released it would make the daemon seem slower than it is. None of these calls waits for long.
"""

from __future__ import annotations

import ctypes
import os
import socket

_libc = ctypes.PyDLL(None, use_errno=True)
_AT_EMPTY_PATH = 0x1000
_STATX_SIZE = 0x200
_STATX_WORDS = 32  # of 64 bits
_STATX_SIZE_WORD = 5
_PATH_MAX = 4096


def size_bytes(fd: int) -> int:
    """The size of an open file. Raises OSError."""
    status = (ctypes.c_uint64 * _STATX_WORDS)()
    _checked(_libc.statx(fd, b"", _AT_EMPTY_PATH, _STATX_SIZE, status))
    return int(status[_STATX_SIZE_WORD])


def path_of(fd: int) -> bytes:
    """The path of an open file. Raises OSError."""
    path = ctypes.create_string_buffer(_PATH_MAX)
    _checked(_libc.readlink(b"/proc/self/fd/%d" % fd, path, ctypes.c_size_t(_PATH_MAX - 1)))
    return path.value


def flock(fd: int, operation: int) -> None:
    """``fcntl.flock``, for a lock that is held only for microseconds. Raises OSError."""
    _checked(_libc.flock(fd, operation))


def send(sock: socket.socket, data: bytes) -> None:
    """``sendall``. It releases the GIL only if the socket's buffer is full, or on an error."""
    flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
    sent_bytes = max(_libc.send(sock.fileno(), data, ctypes.c_size_t(len(data)), int(flags)), 0)
    if sent_bytes < len(data):
        sock.sendall(data[sent_bytes:])


def _checked(result: int) -> None:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
