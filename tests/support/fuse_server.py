"""A mock file server: one read-only directory in memory, served over FUSE by this process.

    with FuseServer(tmp_path / "nfs", "nfs01:/export", latency_s=0.02) as server:
        path = server.put("model.bin", data)
        ...
        assert server.read_bytes == len(data)

The real kernel is the client, with its page cache, attribute cache and read-ahead. Mounting needs
root, so mark the test ``box``. Do not ``mmap`` the files in this process: a page fault holds the
GIL, which the server needs. The message layouts are those of <linux/fuse.h>, protocol 7.31.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import stat
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

LOOKUP, GETATTR, OPEN, READ, RELEASE, INIT, OPENDIR, READDIR, RELEASEDIR = (
    1, 3, 14, 15, 18, 26, 27, 28, 29,
)  # fmt: skip
WITHOUT_REPLY = {2, 36, 42}  # FORGET, INTERRUPT, BATCH_FORGET
ASYNC_READ, MAX_PAGES = 1, 1 << 22
FOPEN_DIRECT_IO, FOPEN_NOFLUSH = 1, 1 << 5
MNT_FORCE, MNT_DETACH = 1, 2
REQUEST_HEADER = struct.Struct("<IIQQIII4x")
ROOT_NODE = 1
THREADS = 24

_libc = ctypes.CDLL(None, use_errno=True)


@dataclass
class Inode:
    """A file on the server. Assign to its fields to change it without the kernel's knowledge."""

    number: int
    data: bytes
    mtime_ns: int
    ctime_ns: int
    mode: int = stat.S_IFREG | 0o644
    uid: int = 0


@dataclass(frozen=True)
class Read:
    """One read request. ``direct``: the descriptor had O_DIRECT."""

    inode: int
    offset: int
    size_bytes: int
    direct: bool


class FuseServer:
    """Mounted at ``point``, with the mount source ``source``, for the duration of a ``with`` block.

    ``attr_cache_s``: how long the kernel trusts names and attributes, like NFS's ``actimeo``.
    ``name_cache_s``: a longer time for names.
    ``direct_io``: read() bypasses the page cache, as on BeeGFS. ``latency_s``: the delay of each
    read. ``root_squash``: root may not look names up. ``private_to``: the mount belongs to this uid
    and lacks ``allow_other``. ``on_read`` is called with each ``Read`` before its data is taken; an
    OSError that it raises goes to the reader.

    Counters: ``reads``, ``read_bytes``, ``concurrent_reads_max``, ``getattrs``, ``lookups``.
    """

    def __init__(
        self,
        point: Path,
        source: str = "server:/export",
        *,
        attr_cache_s: int = 0,
        name_cache_s: int = 0,
        direct_io: bool = False,
        latency_s: float = 0.0,
        root_squash: bool = False,
        private_to: int | None = None,
        fs_type: str = "fuse.mock",
    ) -> None:
        self.point = point
        self.source = source
        self.attr_cache_s = attr_cache_s
        self.name_cache_s = name_cache_s
        self.direct_io = direct_io
        self.latency_s = latency_s
        self.root_squash = root_squash
        self.private_to = private_to
        self.fs_type = fs_type
        self.on_read: Callable[[Read], object] = lambda read: None
        self.files: dict[str, Inode] = {}
        self.reads: list[Read] = []
        self.concurrent_reads_max = self.getattrs = self.lookups = 0
        self.directory = Inode(ROOT_NODE, b"", 0, 0, stat.S_IFDIR | 0o755)
        self._inodes = {ROOT_NODE: self.directory}
        self._concurrent_reads = 0
        self._lock = threading.Lock()
        self._threads = [threading.Thread(target=self._serve, daemon=True) for _ in range(THREADS)]

    @property
    def read_bytes(self) -> int:
        return sum(read.size_bytes for read in self.reads)

    def put(self, name: str, data: bytes, mtime_ns: int = 1_700_000_000 * 10**9) -> Path:
        """Create a file, or replace one with a new inode, as ``mv`` does."""
        inode = Inode(len(self._inodes) + 1, data, mtime_ns, ctime_ns=mtime_ns)
        self.files[name] = self._inodes[inode.number] = inode
        return self.point / name

    def __enter__(self) -> FuseServer:
        self.point.mkdir(parents=True, exist_ok=True)
        self._fd = os.open("/dev/fuse", os.O_RDWR)
        owner = self.private_to or 0
        options = f"fd={self._fd},rootmode=40000,user_id={owner},group_id={owner}"
        if self.private_to is None:
            options += ",allow_other"
        source, fs_type = self.source.encode(), self.fs_type.encode()
        if _libc.mount(source, bytes(self.point), fs_type, 0, options.encode()):
            os.close(self._fd)
            raise OSError(ctypes.get_errno(), f"cannot mount {self.point}")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        _libc.umount2(bytes(self.point), MNT_FORCE | MNT_DETACH)  # aborts the connection
        for thread in self._threads:
            thread.join(10)
        os.close(self._fd)

    def _serve(self) -> None:
        while True:
            try:
                request = os.read(self._fd, 64 * 1024)
            except FileNotFoundError:  # the request was interrupted
                continue
            except OSError:  # unmounted
                return
            _, opcode, unique, node, uid, _, _ = REQUEST_HEADER.unpack_from(request)
            if opcode in WITHOUT_REPLY:
                continue
            try:
                code, body = 0, self._answer(opcode, node, uid, request[REQUEST_HEADER.size :])
            except OSError as error:
                code, body = -(error.errno or errno.EIO), b""
            with contextlib.suppress(OSError):  # interrupted or unmounted
                os.writev(self._fd, [struct.pack("<IiQ", 16 + len(body), code, unique), body])

    def _answer(self, opcode: int, node: int, uid: int, body: bytes) -> bytes | memoryview:
        if opcode == INIT:
            flags = ASYNC_READ | MAX_PAGES
            return struct.pack("<4I2H2IH34x", 7, 31, 128 * 1024, flags, 64, 48, 4096, 1, 256)
        if opcode == LOOKUP:
            return self._lookup(os.fsdecode(body[:-1]), uid)
        if opcode == GETATTR:
            self.getattrs += 1
            return struct.pack("<Q8x", self.attr_cache_s) + _attributes(self._inodes[node])
        if opcode in (OPEN, OPENDIR):
            direct = FOPEN_DIRECT_IO if self.direct_io and opcode == OPEN else 0
            return struct.pack("<QI4x", 0, direct | FOPEN_NOFLUSH)
        if opcode in (READ, READDIR):
            offset, size_bytes, flags = struct.unpack_from("<8xQI12xI", body)
            if opcode == READDIR:
                return self._list(offset, size_bytes)
            return self._read(self._inodes[node], offset, size_bytes, bool(flags & os.O_DIRECT))
        if opcode in (RELEASE, RELEASEDIR):
            return b""
        raise OSError(errno.ENOSYS, "not implemented")

    def _lookup(self, name: str, uid: int) -> bytes:
        self.lookups += 1
        if self.root_squash and uid == 0:
            raise OSError(errno.EACCES, "root is squashed")
        if name not in self.files:
            raise OSError(errno.ENOENT, "no such file")
        inode, valid_s = self.files[name], self.attr_cache_s
        name_valid_s = max(valid_s, self.name_cache_s)
        return struct.pack("<4Q8x", inode.number, 0, name_valid_s, valid_s) + _attributes(inode)

    def _list(self, first: int, size_bytes: int) -> bytes:
        listing = b""
        for position, (name, inode) in list(enumerate(self.files.items(), 1))[first:]:
            encoded = os.fsencode(name)
            entry = struct.pack("<QQII", inode.number, position, len(encoded), inode.mode >> 12)
            entry += encoded + bytes(-len(encoded) % 8)
            if len(listing) + len(entry) > size_bytes:
                break
            listing += entry
        return listing

    def _read(self, inode: Inode, offset: int, size_bytes: int, direct: bool) -> memoryview:
        read = Read(inode.number, offset, max(0, min(size_bytes, len(inode.data) - offset)), direct)
        with self._lock:
            self._concurrent_reads += 1
            self.concurrent_reads_max = max(self.concurrent_reads_max, self._concurrent_reads)
        try:
            self.on_read(read)
            time.sleep(self.latency_s)
        finally:
            with self._lock:
                self._concurrent_reads -= 1
        self.reads.append(read)
        return memoryview(inode.data)[offset : offset + size_bytes]


def _attributes(inode: Inode) -> bytes:
    """A ``struct fuse_attr``."""
    size_bytes = len(inode.data)
    times = [divmod(ns, 10**9) for ns in (inode.mtime_ns, inode.mtime_ns, inode.ctime_ns)]
    return struct.pack(
        "<6Q10I",
        *(inode.number, size_bytes, -(-size_bytes // 512)),
        *(seconds for seconds, _ in times),
        *(nanoseconds for _, nanoseconds in times),
        *(inode.mode, 1, inode.uid, inode.uid, 0, 4096, 0),
    )
