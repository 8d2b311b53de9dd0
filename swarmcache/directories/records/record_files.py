"""The files that hold the records and snapshots of one cache directory."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec
from blake3 import blake3

from swarmcache.directories.records.record import Listing, Record
from swarmcache.system.files.disk_calls import disk_errors, unlink_if_there, write_all
from swarmcache.system.files.durability import Durability

log = logging.getLogger(__name__)

DIRECTORY = ".swarmcache/trees"
_MAKE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC


def read_records(cache_path: str) -> Iterator[Record]:
    """The readable records of a cache directory, for programs other than its daemon."""
    for path in Path(cache_path, DIRECTORY).glob("[0-9a-f]" * 64):
        with suppress(OSError, msgspec.MsgspecError):
            yield msgspec.msgpack.decode(path.read_bytes(), type=Record)


class RecordFiles:
    """Reads and writes the files in ``DIRECTORY``.

    Methods raise LocalError. The caller serialises the writes of one copy.
    """

    def __init__(self, root_fd: int, durability: Durability = Durability.LASTING) -> None:
        """``root_fd``: the cache directory."""
        self._fd = root_fd
        self._durability = durability

    def load(self) -> list[Record]:
        """Read all records, and remove the files that belong to none."""
        records: list[Record] = []
        with disk_errors("read the records of directories"):
            names = set(self._names())
            # Snapshots and temporary files have a dot in their names, and records have none.
            for name in [each for each in names if "." not in each]:
                try:
                    records.append(msgspec.msgpack.decode(self._read(name), type=Record))
                except msgspec.MsgspecError as error:
                    log.warning("ignoring the corrupt record %s/%s: %s", DIRECTORY, name, error)
                else:
                    names -= {name, records[-1].snapshot_name}
            for name in names:
                unlink_if_there(f"{DIRECTORY}/{name}", self._fd)
        return records

    def exists(self, record: Record) -> bool:
        return os.access(f"{DIRECTORY}/{record.directory_id.hex()}", os.F_OK, dir_fd=self._fd)

    def encoded(self, record: Record) -> bytes:
        """The record as it is on the disk, with the fields that only a migration knows."""
        return self._read(record.directory_id.hex())

    def listing(self, record: Record) -> Listing:
        """The entries of a copy's snapshot, whose segments are read from its file on demand."""
        return Listing.stored(record, partial(self._read, record.snapshot_name))

    def listing_in_memory(self, record: Record) -> Listing | None:
        """A ``listing`` that outlasts its file; None if that is missing or corrupt."""
        data = self._read(record.snapshot_name)
        if _snapshot_in(data, record) is None:
            return None
        return Listing.stored(record, lambda offset, size: data[offset : offset + size])

    def snapshot(self, record: Record) -> bytes | None:
        """Read a copy's encoded snapshot; None if the file is missing or corrupt."""
        return _snapshot_in(self._read(record.snapshot_name), record)

    def save(self, record: Record) -> None:
        self._write(record.directory_id.hex(), msgspec.msgpack.encode(record))

    def save_snapshot(self, record: Record, data: bytes) -> None:
        """``data``: the snapshot, followed by the digests of its small files or room for them."""
        self._write(record.snapshot_name, data)

    def save_digests(self, record: Record, index: int, digests: bytes) -> None:
        """Fill in the digests of a segment. They are synced with the files of the copy."""
        with disk_errors("write the digests of small files"), ExitStack() as stack:
            fd = self._open(
                stack, f"{DIRECTORY}/{record.snapshot_name}", os.O_WRONLY | os.O_CLOEXEC
            )
            write_all(fd, digests, record.digest_extents[index][0])

    def remove(self, *names: str) -> None:
        with disk_errors("remove the record of a directory"):
            for name in names:
                unlink_if_there(f"{DIRECTORY}/{name}", self._fd)

    def _names(self) -> list[str]:
        with suppress(FileNotFoundError), ExitStack() as stack:
            return os.listdir(self._open(stack, DIRECTORY, os.O_RDONLY))
        return []

    def _read(self, name: str, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        """Read a file or a range of it; empty if the file is missing."""
        with disk_errors(f"read {name}"), suppress(FileNotFoundError), ExitStack() as stack:
            fd = self._open(stack, f"{DIRECTORY}/{name}", os.O_RDONLY)
            return os.pread(
                fd, os.fstat(fd).st_size if size_bytes is None else size_bytes, offset_bytes
            )
        return b""

    def _write(self, name: str, data: bytes) -> None:
        """Replace a file atomically and durably."""
        with disk_errors("write the record of a directory"), ExitStack() as stack:
            with suppress(FileExistsError):
                os.mkdir(DIRECTORY, 0o700, dir_fd=self._fd)
            path = f"{DIRECTORY}/{name}"
            stack.callback(unlink_if_there, f"{path}.new", self._fd)
            fd = self._open(stack, f"{path}.new", _MAKE)
            write_all(fd, data, 0)
            self._durability.sync(fd)
            os.rename(f"{path}.new", path, src_dir_fd=self._fd, dst_dir_fd=self._fd)
            self._durability.sync(self._open(stack, DIRECTORY, os.O_RDONLY))

    def _open(self, stack: ExitStack, path: str, flags: int) -> int:
        fd = os.open(path, flags, 0o600, dir_fd=self._fd)
        stack.callback(os.close, fd)
        return fd


def _snapshot_in(data: bytes, record: Record) -> bytes | None:
    """The snapshot at the start of its file; None if it is corrupt."""
    snapshot = data[: record.digest_extents[0][0]] if record.digest_extents else data
    return snapshot if blake3(snapshot).digest() == record.digest else None
