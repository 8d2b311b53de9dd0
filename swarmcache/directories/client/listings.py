"""NFS listings that prove for each entry whether they have refreshed its cached attributes.

READDIRPLUS brings the attributes of hundreds of entries in one call, after which ``lstat`` is both
current and free. But the kernel may answer a listing from its page cache or use plain READDIR, and
a server may omit attributes. The evidence is ``d_type``, which the kernel derives from the
attributes in the reply. So a directory is listed twice, each time after dropping its cached pages:

1. From the second entry on. The kernel asks for attributes only at the start of a listing, or
   while entries are being examined, so these come without a type.
2. From the start, while the caller examines the entries.

An entry that had no type in the first listing and has one in the second came with attributes, in a
reply that is newer than the first listing. Nothing else has to hold: a page that was not dropped,
another process that lists the directory, ``nordirplus``, or a kernel that asks for types in every
READDIR (Linux 6.12 with NFS 4) only leave entries unproven.

With musl, or with the mount option ``noac``, ``actimeo=0`` or ``lookupcache=none``, a scan takes
one GETATTR per entry too.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from swarmcache.engine.client.names import nfs_options
from swarmcache.system.files.server_stat import cached_stat
from swarmcache.values.batches import batches

# The two listings cost two more calls, so this many entries are as cheap to refresh one by one.
FEW_ENTRIES = 2
# After so many directories in a row without a proof, the mount is taken not to give any.
FAILURES_MAX = 4
# About 1,000 entries, which must be examined before their attributes expire (3 s by default).
BATCH_BYTES = 32 * 1024
_UNPROVEN_BATCH = 1024  # names; a batch of all would double their memory
_FIRST_BATCH_BYTES = 2048  # seven of the longest names: more than the dots and FEW_ENTRIES
# With these options an ``lstat`` asks the server in any case.
_UNCACHED = frozenset((b"noac", b"acregmin=0", b"acregmax=0", b"lookupcache=none"))
_DOTS = (b".", b"..")
_DIRENT = struct.Struct("=Q8xHB")  # d_ino, d_reclen and d_type of struct linux_dirent64
# getdents64, under a name that glibc had before 2.30. ``os.scandir`` hides a missing type.
_getdirentries = getattr(ctypes.CDLL(None, use_errno=True), "getdirentries64", None)


class _Dirent(NamedTuple):
    name: bytes
    inode: int
    has_type: bool
    size_bytes: int


class Listed(NamedTuple):
    """A name, and the file whose attributes the listing has refreshed, if there is a proof."""

    name: bytes
    refreshed: tuple[int, int] | None = None  # device and inode

    def current_status(self, directory_fd: int) -> os.stat_result | None:
        """The attributes of the entry, if they are as recent as the listing."""
        if self.refreshed is None:
            return None
        try:
            status = os.lstat(self.name, dir_fd=directory_fd)
        except OSError:
            return None
        # They differ at a mount point, whose attributes no listing refreshes.
        return status if (status.st_dev, status.st_ino) == self.refreshed else None


class Listings:
    """The listings of one scan or pack. ``gate`` is called before each batch. Thread-safe."""

    def __init__(self, gate: Callable[[], object]) -> None:
        self._gate = gate
        self._failures: dict[int, int] = {}  # by device

    def may_refresh(self, device: int) -> bool:
        """Whether a listing on this device is worth trying as a way to refresh attributes."""
        options = nfs_options(device)
        if options is None or _getdirentries is None or _UNCACHED.intersection(options):
            return False
        return self._failures.get(device, 0) < FAILURES_MAX

    def read(self, fd: int, device: int, entries_max: int) -> Iterator[list[Listed]]:
        """List a directory that was just opened, in batches. Raises OSError.

        Examine each batch before the next, since that keeps the kernel asking for attributes.
        Of a directory with more than ``entries_max`` entries, only some more than that are listed.
        """
        first = _read_batch(fd, _FIRST_BATCH_BYTES)
        os.lseek(fd, 0, os.SEEK_SET)

        names: list[bytes] = []
        untyped: set[bytes] = set()
        is_short = sum(entry.name not in _DOTS for entry in first) <= FEW_ENTRIES
        for entry in self._entries(fd) if is_short else self._without_attributes(fd, first[0]):
            names.append(entry.name)
            if not entry.has_type:
                untyped.add(entry.name)
            if len(names) > entries_max:
                break

        if is_short or len(names) > entries_max:
            yield from _unproven(names)
        elif len(untyped) <= FEW_ENTRIES:
            self._count(device, proven=False)
            yield from _unproven(names)
        else:
            del names
            yield from self._with_attributes(fd, device, untyped)

    def _batches(self, fd: int) -> Iterator[list[_Dirent]]:
        while True:
            self._gate()
            if not (batch := _read_batch(fd, BATCH_BYTES)):
                return
            yield [entry for entry in batch if entry.name not in _DOTS]

    def _entries(self, fd: int) -> Iterator[_Dirent]:
        for batch in self._batches(fd):
            yield from batch

    def _without_attributes(self, fd: int, first: _Dirent) -> Iterator[_Dirent]:
        """The first listing: read one entry, drop the cached pages, and read the rest."""
        try:
            skipped = _read_batch(fd, first.size_bytes)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            skipped = []  # the first entry now has a longer name
        yield from (entry for entry in skipped if entry.name not in _DOTS)
        _drop_pages(fd)
        yield from self._entries(fd)

    def _with_attributes(self, fd: int, device: int, untyped: set[bytes]) -> Iterator[list[Listed]]:
        """The second listing. An entry is proven if it was ``untyped`` and has a type now."""
        os.lseek(fd, 0, os.SEEK_SET)
        _drop_pages(fd)
        before, any_proven = cached_stat(fd), False
        for batch in self._batches(fd):
            # In a directory that changes, each ``lstat`` needs a lookup. Those are faster in
            # parallel.
            is_steady = cached_stat(fd) == before
            listed = []
            for name, inode, has_type, _ in batch:
                proven = has_type and name in untyped
                any_proven |= proven
                listed.append(Listed(name, (device, inode) if proven and is_steady else None))
            yield listed
        self._count(device, any_proven)

    def _count(self, device: int, proven: bool) -> None:
        """Count the directories in a row whose listing has proven nothing."""
        self._failures[device] = 0 if proven else self._failures.get(device, 0) + 1


def _unproven(names: list[bytes]) -> Iterator[list[Listed]]:
    for batch in batches(names, _UNPROVEN_BATCH):
        yield list(map(Listed, batch))


def _drop_pages(fd: int) -> None:
    with suppress(OSError):  # a seccomp filter may deny it
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def _read_batch(fd: int, size_bytes: int) -> list[_Dirent]:
    """The next entries that fit into so many bytes; none at the end. Raises OSError."""
    assert _getdirentries is not None
    buffer, position = ctypes.create_string_buffer(size_bytes), ctypes.c_int64()
    arguments = (fd, buffer, ctypes.c_size_t(size_bytes), ctypes.byref(position))
    while (end := _getdirentries(*arguments)) < 0:
        if (code := ctypes.get_errno()) == errno.ENOENT:  # removed, so empty, as for ``readdir``
            break
        if code != errno.EINTR:
            raise OSError(code, os.strerror(code))

    data, offset, entries = buffer.raw, 0, []
    while offset < end:
        inode, length, kind = _DIRENT.unpack_from(data, offset)
        start = offset + _DIRENT.size
        entries.append(_Dirent(data[start : data.index(0, start)], inode, bool(kind), length))
        offset += length
    return entries
