"""The checksums by which an extraction's record tells what was unpacked from what a job changed."""

from __future__ import annotations

import os
import stat
import zlib
from collections.abc import Iterator

from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import Record
from swarmcache.system.files.directory_identity import lasting_inode


def entries_of(
    record: Record, files: UserFiles, directory: bytes
) -> Iterator[tuple[bytes, os.stat_result]]:
    """The names in a directory with their status. The top directory also lists itself, as ""."""
    top = record.path_of(directory)
    paths = [path for path, _ in files.walk(top, lambda _: False)]
    for path in paths if directory else [top, *paths]:
        if (status := files.status(path)) is not None:
            yield path[len(top) + 1 :], status


def status_checksum(base: bytes, status: os.stat_result) -> int:
    """A checksum of an entry's base name and status.

    It changes when the entry is edited or replaced, but not when a job adds to a directory.
    """
    fields = b"/%d %d" % (lasting_inode(status), status.st_mode)
    if not stat.S_ISDIR(status.st_mode):
        fields += b" %d %d %d" % (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return zlib.crc32(base + fields)
