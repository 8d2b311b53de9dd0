"""What is done to a batch of files, in a file worker or in a thread of its parent.

Each of these generators takes a directory descriptor, a buffer, a list of items and its options,
and yields one result for each item. All but the buffer are plain values that ``marshal`` can send.
Paths are relative to the directory, and offsets to the buffer.

The loops here run once per file, so they make as few calls as they can. Each worker imports this
module, so it imports little.
"""

from __future__ import annotations

import errno
import os
import stat
import time

from swarmcache.system import open_files
from swarmcache.system.clock import now_s
from swarmcache.system.confined import UNREACHABLE, link_descriptor, open_within
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.system.linux import O_TMPFILE
from swarmcache.system.page_cache import request_pages

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    Operation = Callable[..., Iterator[Any]]

# Mode, inode, device, links, owner, size, blocks, mtime, ctime and group.
StatusFields = tuple[int, int, int, int, int, int, int, int, int, int]
# Name, offset, size, mtime, and the mode, group and owner of ``Attributes``.
NewFile = tuple[bytes, int, int, int, tuple[int, int, int]]
Fingerprint = tuple[int, int, int, int]  # see ``Entry.fingerprint``

CHANGED = -1  # the result of ``read_sources`` for a file that has another fingerprint

# O_NONBLOCK, because the name may have become a FIFO.
FILE = os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY | os.O_NOFOLLOW | os.O_NONBLOCK
_NAMELESS = os.O_WRONLY | os.O_CLOEXEC | O_TMPFILE
_COPY_UNREADABLE = (errno.EIO, errno.ENXIO, errno.EAGAIN, *UNREACHABLE)


def perform(results: Iterator[Any], slice_s: float, until_s: float) -> tuple[list[Any], int]:
    """Run an operation for about ``slice_s``, and begin no item after ``until_s``.

    Returns the results so far, and the error number of the item after them; 0 if it has not failed.
    """
    collected: list[Any] = []
    began_s = now_s()
    if began_s >= until_s:
        return collected, 0

    end_s = min(began_s + slice_s, until_s)
    try:
        for result in results:
            collected.append(result)
            if now_s() >= end_s:
                break
    except OSError as error:
        return collected, error.errno or errno.EIO
    return collected, 0


def examine(
    directory_fd: int, _buffer: memoryview, paths: list[bytes], refresh: bool
) -> Iterator[StatusFields | int]:
    """Yield the ``lstat`` of each path, or its error number.

    ``refresh``: ask the file server, whatever the kernel has cached.
    """
    for path in paths:
        if refresh:
            refresh_attributes(path, directory_fd)
        try:
            status = os.lstat(path, dir_fd=directory_fd)
        except OSError as error:
            yield error.errno or errno.EIO
        else:
            yield fields_of(status)


def fields_of(status: os.stat_result) -> StatusFields:
    """The part of a status that a scan needs."""
    return (
        status.st_mode,
        status.st_ino,
        status.st_dev,
        status.st_nlink,
        status.st_uid,
        status.st_size,
        status.st_blocks,
        status.st_mtime_ns,
        status.st_ctime_ns,
        status.st_gid,
    )


def read_sources(
    directory_fd: int,
    buffer: memoryview,
    files: list[tuple[bytes, int, Fingerprint]],
    nfs4_device: int | None,
) -> Iterator[int]:
    """Read sources, given as path, offset and fingerprint. Yield each device, or ``CHANGED``.

    A file is compared with its fingerprint after it is read, but on ``nfs4_device`` before. There
    the open has refreshed the attributes, and the read would invalidate the atime among them.
    """
    for path, offset, fingerprint in files:
        place = buffer[offset : offset + fingerprint[0]]
        yield _read_source(directory_fd, path, place, fingerprint, nfs4_device)


def _read_source(
    directory_fd: int,
    path: bytes,
    unfilled: memoryview,
    fingerprint: Fingerprint,
    nfs4_device: int | None,
) -> int:
    fd = open_files.track(os.open(path, FILE, dir_fd=directory_fd))
    try:
        status = None if nfs4_device is None else os.fstat(fd)
        if not _fill(fd, unfilled):
            return CHANGED
        if status is None or status.st_dev != nfs4_device:
            status = os.fstat(fd)
    finally:
        open_files.close(fd)

    inode = status.st_ino if fingerprint[3] else 0
    if fingerprint != (status.st_size, status.st_mtime_ns, status.st_ctime_ns, inode):
        return CHANGED
    return status.st_dev


def request_copies(
    directory_fd: int, _buffer: memoryview, files: list[tuple[bytes, int, int]], step_bytes: int
) -> Iterator[None]:
    """Start reading the files of a following ``read_copies`` into the page cache."""
    for path, _, size_bytes in files:
        fd = open_within(path, FILE, directory_fd)
        try:
            request_pages(fd, 0, size_bytes, step_bytes)
        finally:
            os.close(fd)
        yield


def read_copies(
    directory_fd: int, buffer: memoryview, files: list[tuple[bytes, int, int]]
) -> Iterator[bool]:
    """Read files of a copy, given as path, offset and size. Yield whether each could be read.

    No link is followed and no mount point crossed.
    """
    for path, offset, size_bytes in files:
        try:
            filled = _read_copy(directory_fd, path, buffer[offset : offset + size_bytes])
        except OSError as error:
            if error.errno not in _COPY_UNREADABLE:
                raise
            filled = False
        yield filled


def _read_copy(directory_fd: int, path: bytes, unfilled: memoryview) -> bool:
    fd = open_within(path, FILE, directory_fd)
    try:
        return stat.S_ISREG(os.fstat(fd).st_mode) and _fill(fd, unfilled)
    finally:
        os.close(fd)


def _fill(fd: int, unfilled: memoryview) -> bool:
    """Fill a buffer from a file; False if that is too short."""
    while (count := os.readv(fd, [unfilled])) < len(unfilled):
        if not count:
            return False
        unfilled = unfilled[count:]
    return True


def create(directory_fd: int, buffer: memoryview, files: list[NewFile]) -> Iterator[bool]:
    """Create files, and yield whether each was created.

    A file is written without a name and then linked, so no process sees a part of it. It is not
    created if its name exists, or if the file system cannot do this or refuses its group.
    """
    now_ns = time.time_ns()
    by_default: set[tuple[int, int, int]] = set()  # the attributes that need no further call

    for name, offset, size_bytes, mtime_ns, attributes in files:
        try:
            fd = os.open(b".", _NAMELESS, attributes[0], dir_fd=directory_fd)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR):
                raise
            yield False
            continue

        try:
            written = 0
            while written < size_bytes:
                written += os.pwrite(fd, buffer[offset + written : offset + size_bytes], written)
            os.utime(fd, ns=(now_ns, mtime_ns))
            created = attributes in by_default or _set_attributes(fd, attributes, by_default)
            if created:
                link_descriptor(fd, name, directory_fd)
        except FileExistsError:
            created = False
        finally:
            os.close(fd)
        yield created


def _set_attributes(
    fd: int, attributes: tuple[int, int, int], by_default: set[tuple[int, int, int]]
) -> bool:
    """Give a new file its attributes, or note that it has them already. False if it cannot."""
    mode, group, owner = attributes
    status = os.fstat(fd)
    has_mode = stat.S_IMODE(status.st_mode) == mode
    has_ids = group in (-1, status.st_gid) and owner in (-1, status.st_uid)
    if has_mode and has_ids:
        by_default.add(attributes)

    if not has_mode:
        os.fchmod(fd, mode)
    if not has_ids:
        try:
            os.fchown(fd, owner, group)
        except OSError:  # the slower way to create it deals with that
            return False
    return True


BY_NAME: dict[str, Operation] = {
    operation.__name__: operation
    for operation in (examine, read_sources, request_copies, read_copies, create)
}
