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
from itertools import accumulate, chain

from swarmcache.chunks import FileVersion
from swarmcache.directories.client.listings import Listings
from swarmcache.directories.client.root import DIRECTORY, Root
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.names import nfs_options
from swarmcache.engine.client.workers import TaskGroup, Workers
from swarmcache.engine.wire.directories import UNREADABLE, EntryUnreadable
from swarmcache.engine.wire.snapshot import Entry, packed_among
from swarmcache.errors import SourceChanged, SourceFailed
from swarmcache.system.files.server_stat import matches, refresh_attributes
from swarmcache.system.service.buffers import copy, private_buffer
from swarmcache.system.workers.operations import CHANGED, read_sources
from swarmcache.system.workers.pool import Gate, file_workers
from swarmcache.values.batches import batches

CHECKS_PER_TASK = 8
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


class PackReading:
    """The content of a pack, and the entries that have not been read into it, by offset.

    ``unchecked``: by path, those that were read but not compared with the file server afterwards.
    """

    def __init__(self, entries: list[Entry], place: memoryview | None = None) -> None:
        """``place``: memory at whose start the pack lies. Without one it gets a buffer."""
        files = [entry for entry in packed_among(entries) if entry.size_bytes]
        *offsets, size_bytes = accumulate([entry.size_bytes for entry in files], initial=0)
        self.unread = dict(zip(offsets, files, strict=True))
        self.unchecked: dict[bytes, Entry] = {}
        self.data = _buffer(size_bytes, place)

    def move_to(self, place: memoryview | None) -> None:
        """Take what has been read to another place, or to a buffer."""
        former, self.data = self.data, _buffer(len(self.data), place)
        copy(former, self.data)


def _buffer(size_bytes: int, place: memoryview | None) -> memoryview:
    return private_buffer(size_bytes) if place is None else place[:size_bytes]


def read_pack(
    root: Root,
    pack: PackReading,
    workers: Workers,
    per_task: int,
    gate: Gate,
    step: Callable[[], None],
) -> memoryview:
    """Read the rest of a pack, in tasks of ``per_task`` files.

    No file is begun after the time that ``gate`` has returned. ``step`` is called whenever files
    have been read.

    Raises SourceChanged if a file does not match its entry, SourceFailed.
    """
    _wait_until_settled(list(pack.unread.values()))
    group = TaskGroup(workers)
    offsets = list(pack.unread)
    for batch in batches(offsets, per_task):
        group.submit(_read_files, root, pack, batch, gate, step)
    group.wait()

    if pack.unchecked:
        _check_unchecked(root, pack, group, gate, step)
    return pack.data


def _wait_until_settled(files: list[Entry]) -> None:
    """Sleep until any further write to these files must change their timestamps.

    A second write within one tick of the file server's clock would leave the same timestamps.
    """
    newest_ns = max((entry.ctime_ns for entry in files), default=0)
    time.sleep(FileVersion(b"", 0, newest_ns).settled_in_s(time.time_ns()))


def _read_files(
    root: Root, pack: PackReading, offsets: list[int], gate: Gate, step: Callable[[], None]
) -> None:
    """Read the files at these offsets, which ascend."""
    entries = [pack.unread[offset] for offset in offsets]
    start, end = offsets[0], offsets[-1] + entries[-1].size_bytes
    files = [
        (entry.source or entry.name, offset - start, entry.fingerprint)
        for offset, entry in zip(offsets, entries, strict=True)
    ]
    nfs4 = _Nfs4Devices()
    nfs4_device = root.status.st_dev if nfs4[root.status.st_dev] else None

    buffer, read = pack.data[start:end], 0
    slices = file_workers().run(read_sources, root.fd, files, nfs4_device, buffer=buffer, gate=gate)
    try:
        for devices in slices:
            for device in devices:
                if device == CHANGED:
                    raise _changed(entries[read])
                if nfs4[device]:
                    pack.unchecked[files[read][0]] = entries[read]
                del pack.unread[offsets[read]]
                read += 1
            if devices:
                step()
    except OSError as error:
        raise _failed(entries[read], error) from error


class _Nfs4Devices(dict[int, bool]):
    """Whether each device is NFS 4. It serves one task, because device numbers are reused."""

    def __missing__(self, device: int) -> bool:
        self[device] = any(option.startswith(b"vers=4") for option in nfs_options(device) or ())
        return self[device]


def _check_unchecked(
    root: Root, pack: PackReading, group: TaskGroup, gate: Gate, step: Callable[[], None]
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
    for batch in batches(paths, CHECKS_PER_TASK):
        group.submit(_check_each, root, pack, batch, advance)
    group.wait()


def _check_by_listing(
    root: Root, pack: PackReading, paths: list[bytes], listings: Listings, gate: Callable[[], None]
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
            for listed in chain.from_iterable(listings.read(fd, directory.st_dev, entries_max)):
                if listed.name in by_name and (status := listed.current_status(fd)):
                    path = by_name.pop(listed.name)
                    _compare(pack.unchecked[path], status)
                    del pack.unchecked[path]
        finally:
            os.close(fd)


def _check_each(
    root: Root, pack: PackReading, paths: list[bytes], gate: Callable[[], None]
) -> None:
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
    if not matches(entry.fingerprint, status):
        raise _changed(entry)


def _changed(entry: Entry) -> SourceChanged:
    return SourceChanged(f"{os.fsdecode(entry.name)!r} in it changed after the scan")


def _failed(entry: Entry, error: OSError) -> SourceChanged | SourceFailed:
    kind = _OUTDATED.get(error.errno, SourceFailed)
    return kind(f"{os.fsdecode(entry.name)!r} in it: {reason_of(error)}")
