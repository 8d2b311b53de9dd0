"""Reads the small files of one segment into a pack, many at a time.

Each file is compared with its entry after it is read. The reply to a READ of NFS 4 has no
attributes, so there all files are compared once more at the end, by a listing where that is cheaper
than a call for each.
"""

from __future__ import annotations

import errno
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

from swarmcache.chunks import FileVersion
from swarmcache.client.calls import open_files
from swarmcache.client.calls.names import nfs_options
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.directories.listings import Listings
from swarmcache.client.directories.root import DIRECTORY, FILE, Root
from swarmcache.client.directories.workers import TaskGroup, Workers
from swarmcache.core.directories.snapshot import Entry, packed_among
from swarmcache.errors import SourceChanged, SourceFailed
from swarmcache.protocol.directories import UNREADABLE, EntryUnreadable
from swarmcache.runtime.buffers import own_buffer
from swarmcache.runtime.server_stat import matches, refresh_attributes

FILES_PER_TASK = 8
TASKS_MIN = 8  # a part of a pack may have only a few files, which must not be read in turn
# A check by listing costs about four calls, and one more per 200 entries of the directory.
LISTED_FILES_MIN = 6
LISTED_ENTRIES_PER_FILE_MAX = 16
ENTRY_MAX_BYTES = 300  # of a directory's size, by which a huge one is known without listing it
# After these errors a new scan lists the entry differently.
_OUTDATED: dict[int | None, type[SourceChanged]] = {
    **dict.fromkeys((errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE), SourceChanged),
    **dict.fromkeys((errno.EISDIR, errno.ENXIO), SourceChanged),  # it is no longer a file
    **dict.fromkeys(UNREADABLE, EntryUnreadable),
}


class Pack:
    """The content of a pack, and the entries that have not been read into it, by offset.

    ``unchecked``: by path, those that were read but not compared with the file server afterwards.
    """

    def __init__(self, entries: list[Entry]) -> None:
        self.unread: dict[int, Entry] = {}
        self.unchecked: dict[bytes, Entry] = {}
        size_bytes = 0
        for entry in packed_among(entries):
            if entry.size_bytes:
                self.unread[size_bytes] = entry
                size_bytes += entry.size_bytes
        self.data = own_buffer(size_bytes)


def read_pack(
    root: Root, pack: Pack, workers: Workers, gate: Callable[[], None], step: Callable[[], None]
) -> memoryview:
    """Read the rest of a pack. ``gate`` is called before each file, and may block or raise;
    ``step`` is called after each.

    Raises SourceChanged if a file does not match its entry, SourceFailed.
    """
    _wait_until_settled(list(pack.unread.values()))
    group = TaskGroup(workers)
    files_per_task = min(max(len(pack.unread) // TASKS_MIN, 1), FILES_PER_TASK)
    for offsets in workers.batches(list(pack.unread), files_per_task):
        group.submit(_read_files, root, pack, offsets, gate, step)
    group.wait()
    _check_unchecked(root, pack, group, gate, step)
    return pack.data


def _wait_until_settled(files: list[Entry]) -> None:
    """Sleep until any further write to these files must change their timestamps.

    A second write within one tick of the file server's clock would leave the same marks.
    """
    newest_ns = max((entry.ctime_ns for entry in files), default=0)
    time.sleep(FileVersion(b"", 0, newest_ns).settled_in_s(time.time_ns()))


def _read_files(
    root: Root, pack: Pack, offsets: list[int], gate: Callable[[], None], step: Callable[[], None]
) -> None:
    buffer, nfs4 = pack.data, _Nfs4Devices()
    for offset in offsets:
        entry = pack.unread[offset]
        gate()
        try:
            if not _read_file(root, entry, buffer[offset : offset + entry.size_bytes], nfs4):
                pack.unchecked[entry.source or entry.name] = entry
        except OSError as error:
            raise _failed(entry, error) from error
        del pack.unread[offset]
        step()


def _read_file(root: Root, entry: Entry, buffer: memoryview, nfs4: _Nfs4Devices) -> bool:
    """Fill the buffer, and return whether the file is known to match its entry afterwards.

    Raises SourceChanged, OSError.
    """
    fd = open_files.track(os.open(entry.source or entry.name, FILE, dir_fd=root.fd))
    try:
        # The open has refreshed the attributes, and the read invalidates the atime among them.
        before = os.fstat(fd) if nfs4[root.status.st_dev] else None
        while (count := os.readv(fd, [buffer])) < len(buffer):
            if not count:
                raise _changed(entry)
            buffer = buffer[count:]
        status = before if before and nfs4[before.st_dev] else os.fstat(fd)
        if not matches(entry, status):
            raise _changed(entry)
        return not nfs4[status.st_dev]
    finally:
        open_files.close(fd)


class _Nfs4Devices(dict[int, bool]):
    """Whether each device is NFS 4. It serves one task, because device numbers are reused."""

    def __missing__(self, device: int) -> bool:
        self[device] = any(option.startswith(b"vers=4") for option in nfs_options(device) or ())
        return self[device]


def _check_unchecked(
    root: Root, pack: Pack, group: TaskGroup, gate: Callable[[], None], step: Callable[[], None]
) -> None:
    """Compare the ``unchecked`` files with the server: by listings first, and the rest singly."""

    def advance() -> None:
        gate()
        step()

    listings, directories = Listings(advance), defaultdict(list)
    for path in pack.unchecked:
        directories[os.path.dirname(path)].append(path)
    for paths in directories.values():
        if len(paths) >= LISTED_FILES_MIN:
            group.submit(_check_by_listing, root, pack, paths, listings, advance)
    group.wait()

    paths = list(pack.unchecked)
    for start in range(0, len(paths), FILES_PER_TASK):
        group.submit(_check_each, root, pack, paths[start : start + FILES_PER_TASK], advance)
    group.wait()


def _check_by_listing(
    root: Root, pack: Pack, paths: list[bytes], listings: Listings, gate: Callable[[], None]
) -> None:
    """Check those files of one directory whose attributes its listing refreshes."""
    by_name = {os.path.basename(path): path for path in paths}
    gate()
    with suppress(OSError):  # the check of each file reports it
        fd = os.open(os.path.dirname(paths[0]) or b".", DIRECTORY, dir_fd=root.fd)
        try:
            directory, entries_max = os.fstat(fd), LISTED_ENTRIES_PER_FILE_MAX * len(paths)
            is_huge = directory.st_size > entries_max * ENTRY_MAX_BYTES
            if is_huge or not listings.may_refresh(directory.st_dev):
                return
            for listed in listings.read(fd, directory.st_dev, entries_max):
                if listed.name in by_name and (status := listed.current_status(fd)):
                    path = by_name.pop(listed.name)
                    _compare(pack.unchecked[path], status)
                    del pack.unchecked[path]
        finally:
            os.close(fd)


def _check_each(root: Root, pack: Pack, paths: list[bytes], gate: Callable[[], None]) -> None:
    for path in paths:
        entry = pack.unchecked[path]
        gate()
        try:
            refresh_attributes(path, root.fd)
            _compare(entry, os.lstat(path, dir_fd=root.fd))
        except OSError as error:
            raise _failed(entry, error) from error
        del pack.unchecked[path]


def _compare(entry: Entry, status: os.stat_result) -> None:
    if not matches(entry, status):
        raise _changed(entry)


def _changed(entry: Entry) -> SourceChanged:
    return SourceChanged(f"{os.fsdecode(entry.name)!r} in it changed after the scan")


def _failed(entry: Entry, error: OSError) -> SourceChanged | SourceFailed:
    kind = _OUTDATED.get(error.errno, SourceFailed)
    return kind(f"{os.fsdecode(entry.name)!r} in it: {reason_of(error)}")
