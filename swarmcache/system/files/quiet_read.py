"""Low-impact background reads, for scrubbing.

They do not update the atime, use idle I/O priority where the scheduler supports it (bfq,
mq-deadline), and leave the page cache as it was: cached pages are used and stay, and pages read
from the disk are dropped again.

So a scrub sees what a reader would see now. Corruption on the medium under a cached page shows only
after that page is evicted.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from blake3 import blake3

from swarmcache.system.libc import libc
from swarmcache.system.page_cache import absent_pages
from swarmcache.values.ids import Digest

# BLAKE3 is at full speed from 128 KiB on.
PIECE_BYTES = 256 * 1024
# O_NONBLOCK: do not wait for the kernel lease on a file that is being evicted.
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
# linux/ioprio.h: the class is in the topmost 3 of 16 bits. No class: that of the nice value.
_CLASS_NONE, _CLASS_IDLE = 0 << 13, 3 << 13
_WHO_THREAD = 1  # IOPRIO_WHO_PROCESS, which with id 0 is the calling thread
# glibc has no wrapper for this call. Numbers from the kernel's asm/unistd.h.
_IOPRIO_SET = {"x86_64": 251, "aarch64": 30, "riscv64": 30, "ppc64le": 273, "s390x": 282}
_ioprio_set = _IOPRIO_SET.get(os.uname().machine)


def open_quietly(name: str, dir_fd: int) -> int:
    """Open a file for reading without updating its atime. Raises OSError.

    A file that is being evicted raises FileNotFoundError.
    """
    try:
        return os.open(name, _READ | os.O_NOATIME, dir_fd=dir_fd)
    except BlockingIOError as error:
        raise FileNotFoundError(errno.ENOENT, "it is just being evicted") from error
    except PermissionError:  # O_NOATIME needs ownership, and the owner was changed
        return os.open(name, _READ, dir_fd=dir_fd)


def digest_quietly(
    fd: int, offset_bytes: int, length_bytes: int, after_piece: Callable[[int], None]
) -> Digest:
    """BLAKE3 of a range of a file, stopping at end of file. Raises OSError.

    ``after_piece`` gets the byte count of each piece read, and may sleep, or raise to abort.
    """
    hasher = blake3()
    buffer = memoryview(bytearray(min(PIECE_BYTES, max(length_bytes, 1))))
    end = offset_bytes + length_bytes
    # Read-ahead would bring in pages that then look as if another reader had cached them.
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    while offset_bytes < end:
        piece = buffer[: min(len(buffer), end - offset_bytes)]
        count = _read_quietly(fd, piece, offset_bytes)
        if count == 0:
            break
        hasher.update(piece[:count])
        offset_bytes += count
        after_piece(count)
    return Digest(hasher.digest())


def _read_quietly(fd: int, piece: memoryview, offset_bytes: int) -> int:
    """Fill ``piece``; returns the byte count, which is short only at end of file."""
    absent = absent_pages(fd, offset_bytes, len(piece))
    with _idle_priority() if absent else nullcontext():
        count = os.preadv(fd, [piece], offset_bytes)
    for begin, length in absent:
        os.posix_fadvise(fd, begin, length, os.POSIX_FADV_DONTNEED)
    return count


@contextmanager
def _idle_priority() -> Iterator[None]:
    """Give this thread idle I/O priority inside the block.

    Only there, since a thread that holds a lock must not wait behind others. Best effort: a
    container may forbid it.
    """
    _set_priority(_CLASS_IDLE)
    try:
        yield
    finally:
        _set_priority(_CLASS_NONE)


def _set_priority(priority: int) -> None:
    if _ioprio_set is not None:
        libc.syscall(_ioprio_set, _WHO_THREAD, 0, priority)
