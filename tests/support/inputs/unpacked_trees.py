"""Unpacks archives without a daemon, and describes the resulting trees."""

import errno
import os
import stat
from dataclasses import dataclass

from swarmcache.inputs.archives.streams import ArchiveFile, Limits
from swarmcache.inputs.archives.unpack import Unpacker


def unpack(archive, top, limit_bytes=1 << 30, on_step=lambda: None, reserve=lambda *_: None):
    os.mkdir(top)
    with open(archive, "rb") as file:
        archive_file = ArchiveFile(file.fileno(), Limits(limit_bytes, on_step))
        unpacker = Unpacker(archive_file, os.fspath(top), reserve)
        unpacker.unpack()
    return unpacker


@dataclass
class Entry:
    kind: str
    mtime_ns: int
    content: object = None  # of a file: its blocks that are not zero, by offset
    size_bytes: int = 0
    executable: bool = False
    first_name: bytes = b""  # among its hard links
    disk_bytes: int = 0


def describe(top):
    """The entries below a directory, by name."""
    top, entries, first_names = os.fsencode(top), {}, {}
    paths = [os.path.join(d, name) for d, dirs, files in os.walk(top) for name in dirs + files]
    for path in sorted(paths):
        name, status = path[len(top) + 1 :], os.lstat(path)
        entry = entries[name] = Entry(stat.filemode(status.st_mode)[0], status.st_mtime_ns)
        entry.first_name = first_names.setdefault(status.st_ino, name)
        if entry.kind == "l":
            entry.content = os.readlink(path)
        elif entry.kind == "-":
            entry.content, entry.disk_bytes = _blocks(path)
            entry.size_bytes, entry.executable = status.st_size, bool(status.st_mode & 0o111)
    return entries


def _blocks(path):
    """Also returns the size without the holes."""
    blocks, offset, disk_bytes = {}, 0, 0
    with open(path, "rb", buffering=0) as file:
        while True:
            try:
                offset = file.seek(offset, os.SEEK_DATA)
            except OSError as error:
                assert error.errno == errno.ENXIO
                return blocks, disk_bytes
            block = file.read(4096)
            if block != bytes(len(block)):
                blocks[offset] = block
            offset, disk_bytes = offset + len(block), disk_bytes + 4096


def unpack_bytes(directory, data, **options):
    """Return the new tree."""
    (directory / "archive").write_bytes(data)
    unpack(directory / "archive", directory / "top", **options)
    return directory / "top"
