"""Replaces the calls that move or hash bulk bytes with ones that only wait for the hardware.

Bulk bytes are the content of large files, which must be all zeros. A replacement releases the GIL
once, while it waits, as the real call does; see ``quiet_calls.py``. Other data, such as small files
and journals, takes the real calls. The daemon takes the export for a network file system.

A process with these replacements corrupts real data: never give it a real cache.
"""

from __future__ import annotations

import inspect
import os
import pkgutil
import socket
import sys
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Self

from blake3 import blake3

from testbed.modelled_bytes import quiet_calls
from testbed.modelled_bytes.hardware import Devices, export_in

BULK_BYTES = 128 << 10  # chunks, and the pieces in which they are read, are multiples of this
LARGE_FILE_MIN_BYTES = 32 << 20  # more than any pack, journal or manifest
WIRE_DIVISOR = 4096  # one of this many bulk bytes is really sent
CORES = 64

_MARK = bytes(256)  # bulk bytes begin with this, and the rest of their buffer is never touched
_PAGE = bytes(4096)  # enough for BLAKE3 to release the GIL

Data = bytes | memoryview
Real = Callable[..., Any]


class ModelOutdated(Exception):
    """The product has changed, so that a replacement no longer fits it."""


def install(node_directory: Path) -> None:
    """Make this process one of a modelled node. Raises ModelOutdated."""
    assert "swarmcache" not in sys.modules, "it may have imported the real functions already"
    calls = _Calls(node_directory)

    replace("blake3", "blake3", calls.blake3)
    replace("os", "pread", calls.pread)
    replace("os", "preadv", calls.preadv)
    replace("os", "pwrite", calls.pwrite)
    replace("os", "fsync", calls.fsync)
    replace("os", "unlink", calls.unlink)
    os.supports_dir_fd.add(os.unlink)  # ``shutil.rmtree`` looks for it there
    replace("os", "sched_getaffinity", lambda _real, _pid: set(range(CORES)))

    replace("swarmcache.engine.net.chunk_server", "send_range", calls.send_range)
    replace("swarmcache.engine.net.chunk_connections:Connection", "_fill_paced", calls.fill_paced)
    replace("swarmcache.system.files.read_ahead", "is_in_memory", calls.is_in_memory)
    replace("swarmcache.engine.daemon.sources.reader:SourceReader", "is_remote", calls.is_remote)


def replace(owner_name: str, name: str, replacement: Real) -> None:
    """Replace a function of a module or class. ``replacement`` gets the real one first.

    Raises ModelOutdated if the function is gone, or has another number of parameters.
    """
    try:
        owner = pkgutil.resolve_name(owner_name)
        real = getattr(owner, name)
    except (ImportError, AttributeError) as error:
        raise ModelOutdated(f"{owner_name}.{name} is gone; update {__file__}") from error

    if inspect.isfunction(real) and _arity(real) != _arity(replacement) - 1:
        raise ModelOutdated(f"{owner_name}.{name} has other parameters; update {__file__}")

    setattr(owner, name, lambda *args, **options: replacement(real, *args, **options))


def _arity(function: Real) -> int:
    return len(inspect.signature(function).parameters)


class _Calls:
    """The replacements of one process."""

    def __init__(self, node_directory: Path) -> None:
        self._devices = Devices(node_directory)
        self._export_prefix = os.fsencode(export_in(node_directory.parent)) + b"/"

    def blake3(self, real: Real, data: Data = b"", **options: object) -> Any:
        if options or 0 < len(data) < BULK_BYTES:
            return real(data, **options)
        return _Hasher(self._devices).update(data)

    # --- files ------------------------------------------------------------------------------------

    def pread(self, real: Real, fd: int, size_bytes: int, offset: int) -> Any:
        count = self._read_bulk(fd, size_bytes, offset)
        return _zeros(count) if count else real(fd, size_bytes, offset)

    def preadv(self, real: Real, fd: int, buffers: Sequence[memoryview], offset: int) -> Any:
        (buffer,) = buffers
        count = self._read_bulk(fd, len(buffer), offset)
        if not count:
            return real(fd, buffers, offset)

        buffer[: len(_MARK)] = _MARK
        return count

    def _read_bulk(self, fd: int, size_bytes: int, offset: int) -> int:
        """Wait for a read of bulk bytes, and return their number; 0 for any other read."""
        if size_bytes < BULK_BYTES:
            return 0

        file_bytes = quiet_calls.size_bytes(fd)
        if file_bytes < LARGE_FILE_MIN_BYTES or offset >= file_bytes:
            return 0

        count = min(size_bytes, file_bytes - offset)
        if self._is_on_server(fd):
            self._devices.read_server(count)
        else:
            self._devices.read_disk(count)
        return count

    def pwrite(self, real: Real, fd: int, data: Data, offset: int) -> Any:
        if not _is_bulk(data):
            return real(fd, data, offset)

        if self._is_on_server(fd):
            os.posix_fallocate(fd, offset, len(data))  # only the cache preallocates its files
            self._devices.write_server(len(data))
        else:
            self._devices.write_disk(fd, len(data))
        return len(data)

    def fsync(self, real: Real, fd: int) -> None:
        real(fd)
        if not self._is_on_server(fd):
            self._devices.sync(quiet_calls.size_bytes(fd))

    def unlink(self, real: Real, path: bytes | str, *, dir_fd: int | None = None) -> None:
        real(path, dir_fd=dir_fd)
        self._devices.remove_file()

    def is_in_memory(self, real: Real, fd: int, offset: int, size_bytes: int) -> bool:
        """Always true, or the kernel would really read ahead."""
        real(fd, offset, size_bytes)  # for its CPU time
        return True

    def is_remote(self, _real: Real, _reader: object, path: bytes) -> bool:
        """Whether a source is read as on a network file system: directly, and as its client."""
        return path.startswith(self._export_prefix)

    def _is_on_server(self, fd: int) -> bool:
        return quiet_calls.path_of(fd).startswith(self._export_prefix)

    # --- peers: both ends recognise bulk bytes by their length ------------------------------------

    def send_range(
        self, real: Real, sock: socket.socket, source: Any, offset: int, size_bytes: int
    ) -> Any:
        if size_bytes % BULK_BYTES:
            return real(sock, source, offset, size_bytes)

        source.extent(offset)  # for its CPU time
        quiet_calls.send(sock, b"\0")  # flushes the header, from which the receiver times the span
        self._devices.send(size_bytes)
        quiet_calls.send(sock, bytes(size_bytes // WIRE_DIVISOR - 1))
        return size_bytes

    def fill_paced(
        self, real: Real, connection: object, into: memoryview, timeout: object, rate: object
    ) -> None:
        if into and len(into) % BULK_BYTES == 0:
            self._devices.receive(len(into))
            into[: len(_MARK)] = _MARK
            into = into[: len(into) // WIRE_DIVISOR]

        real(connection, into, timeout, rate)


class _Hasher:
    """BLAKE3, except that bulk bytes enter the digest only by their number."""

    def __init__(self, devices: Devices) -> None:
        self._devices = devices
        self._real = blake3()
        self._bulk_bytes = 0

    def update(self, data: Data) -> Self:
        if _is_bulk(data):
            has_slept = self._devices.hash(len(data))
            if not has_slept:
                blake3(_PAGE)
            self._bulk_bytes += len(data)
        else:
            self._real.update(data)
        return self

    def digest(self, length: int = 32) -> bytes:
        hasher = self._real.copy()
        if self._bulk_bytes:
            hasher.update(b"%d" % self._bulk_bytes)
        return hasher.digest(length)

    def hexdigest(self, length: int = 32) -> str:
        return self.digest(length).hex()


def _is_bulk(data: Data) -> bool:
    return len(data) >= BULK_BYTES and bytes(data[: len(_MARK)]) == _MARK


@lru_cache(maxsize=8)
def _zeros(size_bytes: int) -> bytes:
    return bytes(size_bytes)
