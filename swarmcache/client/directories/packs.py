"""Reads the small files of one segment into a pack, many at a time."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable

from swarmcache.chunks import FileVersion
from swarmcache.client import open_files
from swarmcache.client.directories.root import FILE, Root, matches
from swarmcache.client.directories.workers import TaskGroup, Workers
from swarmcache.client.local_socket import reason_of
from swarmcache.core.directories.snapshot import Entry
from swarmcache.errors import SourceChanged, SourceFailed
from swarmcache.protocol.directories import UNREADABLE, EntryUnreadable

FILES_PER_TASK = 8
# After these errors a new scan lists the entry differently.
_OUTDATED: dict[int | None, type[SourceChanged]] = {
    **dict.fromkeys((errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ESTALE), SourceChanged),
    **dict.fromkeys((errno.EISDIR, errno.ENXIO), SourceChanged),  # it is no longer a file
    **dict.fromkeys(UNREADABLE, EntryUnreadable),
}


class Pack:
    """The content of a pack, and the entries that have not been read into it, by offset."""

    def __init__(self, entries: list[Entry]) -> None:
        self.unread: dict[int, Entry] = {}
        size_bytes = 0
        for entry in entries:
            if entry.packed and entry.size_bytes:
                self.unread[size_bytes] = entry
                size_bytes += entry.size_bytes
        self.data = bytearray(size_bytes)


def read_pack(
    root: Root, pack: Pack, workers: Workers, gate: Callable[[], None], step: Callable[[], None]
) -> bytearray:
    """Read the rest of a pack. ``gate`` is called before each file, and may block or raise;
    ``step`` is called after each.

    Raises SourceChanged if a file does not match its entry, SourceFailed.
    """
    _wait_until_settled(list(pack.unread.values()))
    group, offsets = TaskGroup(workers), list(pack.unread)
    for start in range(0, len(offsets), FILES_PER_TASK):
        group.submit(_read_files, root, pack, offsets[start : start + FILES_PER_TASK], gate, step)
    group.wait()
    return pack.data


def _wait_until_settled(files: list[Entry]) -> None:
    """A second write within one tick of the file server's clock would leave the same marks."""
    newest_ns = max((entry.ctime_ns for entry in files), default=0)
    time.sleep(FileVersion(b"", 0, newest_ns).settled_in_s(time.time_ns()))


def _read_files(
    root: Root, pack: Pack, offsets: list[int], gate: Callable[[], None], step: Callable[[], None]
) -> None:
    buffer = memoryview(pack.data)
    for offset in offsets:
        entry = pack.unread[offset]
        gate()
        try:
            unchanged = _read_file(root, entry, buffer[offset : offset + entry.size_bytes])
        except OSError as error:
            kind = _OUTDATED.get(error.errno, SourceFailed)
            raise kind(f"{os.fsdecode(entry.name)!r} in it: {reason_of(error)}") from error
        if not unchanged:
            raise SourceChanged(f"{os.fsdecode(entry.name)!r} in it changed after the scan")
        del pack.unread[offset]
        step()


def _read_file(root: Root, entry: Entry, buffer: memoryview) -> bool:
    """Fill the buffer, and return whether the file still matches its entry afterwards."""
    fd = open_files.track(os.open(entry.source or entry.name, FILE, dir_fd=root.fd))
    try:
        while buffer and (count := os.readv(fd, [buffer])):
            buffer = buffer[count:]
        return not buffer and matches(entry, os.fstat(fd))
    finally:
        open_files.close(fd)
