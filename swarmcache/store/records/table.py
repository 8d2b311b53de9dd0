"""The records of the cached directories of one disk: their files, and a table by id and by path."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from swarmcache.directories.logic.indexes import PathIndex, RangeIndex, span_of
from swarmcache.directories.logic.provenance import EntryState, Provenance, provenance_of
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Kind
from swarmcache.store.records.record import CachedDirectory, Listing, Record
from swarmcache.system import clock
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import (
    Durability,
    Stamp,
    disk_errors,
    unlink_if_there,
    write_all,
)
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.paths import parent_of

log = logging.getLogger(__name__)

DIRECTORY = ".swarmcache/trees"
_MAKE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC


class CopyTable:
    """Finds copies, and what they have recorded of a path.

    Any thread may read it, except for ``with_ctimes``; the caller serialises that and the changes.
    Paths are those of the sources.
    """

    def __init__(self, hidden_uid: int | None = None) -> None:
        """``hidden_uid``: that of a daemon whose records cannot be read. Its entries are known by
        their owner instead, although a job may have renamed one."""
        self._hidden_uid = hidden_uid
        self.by_id: dict[DirectoryId, CachedDirectory] = {}
        self.linking: set[CachedDirectory] = set()  # those that are not ``is_self_contained``
        self._by_root: dict[User, PathIndex[CachedDirectory]] = {}
        self._by_ctimes: dict[User, RangeIndex[CachedDirectory]] = {}

    def add(self, cached: CachedDirectory) -> None:
        record = cached.record
        self.by_id[record.directory_id] = cached
        self._by_root.setdefault(record.user, PathIndex()).add(record.root, cached)
        self.update(cached)

    def update(self, cached: CachedDirectory) -> None:
        """Index a copy that has got a new record."""
        record = cached.record
        records = [record, *(former for former, _ in cached.superseded)]
        span = span_of(state.ctime_span for state in records)
        self._by_ctimes.setdefault(record.user, RangeIndex()).set(cached, span)
        (self.linking.discard if record.is_self_contained else self.linking.add)(cached)

    def remove(self, cached: CachedDirectory) -> None:
        record = cached.record
        del self.by_id[record.directory_id]
        self._by_root[record.user].remove(record.root, cached)
        self._by_ctimes[record.user].set(cached, None)
        self.linking.discard(cached)

    def users(self, uid: int | None = None) -> list[User]:
        """The users who have had a copy, or those with one uid."""
        return [user for user in list(self._by_root) if uid in (None, user.uid)]

    def covering(self, user: User, path: bytes) -> list[CachedDirectory]:
        """The user's copies whose root is the path or lies above it, innermost first."""
        return self._by_root[user].covering(path) if user in self._by_root else []

    def within(self, user: User, path: bytes = b"") -> list[CachedDirectory]:
        """The user's copies whose root is the path or lies below it; by default all."""
        return self._by_root[user].within(path) if user in self._by_root else []

    def overlapping(self, user: User, path: bytes) -> list[CachedDirectory]:
        """The user's copies whose root is above, at or below the path."""
        return self._by_root[user].overlapping(path) if user in self._by_root else []

    def with_ctimes(self, user: User, first_ns: int, last_ns: int) -> list[CachedDirectory]:
        """The user's copies that may have small files whose originals have such a ctime."""
        return self._by_ctimes[user].meeting(first_ns, last_ns) if user in self._by_ctimes else []

    def __contains__(self, place: Any) -> bool:
        """For a pair of user and path: whether a copy has, or is about to get, an entry there."""
        user, path = place
        return any(cached.owns(path) for cached in self.covering(user, path))

    def declaring_writable(self, user: User, path: bytes) -> Record | None:
        """The record of a copy that lists a path as a lock file or a match of ``--writable``."""
        for cached in self.covering(user, path):
            record = cached.record
            if cached.owns(path) and record.is_writable(record.name_of(path) or b""):
                return record
        return None

    def extra_link_ids(self, user: User, path: bytes) -> Iterator[VersionId]:
        """Yield the replicas of other paths that the user's copies have hard-linked at a path."""
        for cached in self.covering(user, path):
            record = cached.record
            if version_id := record.extra_links.get(record.name_of(path) or b""):
                yield version_id

    def extra_links_of(self, version_id: VersionId) -> Iterator[tuple[User, bytes]]:
        """Yield the user and path of each further hard link that a copy has made to a replica."""
        for cached in list(self.by_id.values()):
            record = cached.record
            for name, linked_id in list(record.extra_links.items()):
                if linked_id == version_id:
                    yield record.user, record.path_of(name)

    def provenance(
        self,
        user: User,
        path: bytes,
        status: os.stat_result,
        link_text: bytes,
        replicas: Iterable[Stamp],
    ) -> Provenance:
        """Who has made the file or link at a path. ``replicas``: the index rows of that path."""
        is_protected = status.st_uid == self._hidden_uid != user.uid

        state = (status.st_size, status.st_mtime_ns, Stamp.of(status).inode)
        found = EntryState(*state, link_text, predates_boot=status.st_ctime_ns < clock.booted_ns())
        rows = (EntryState(row.size_bytes, row.mtime_ns, row.inode) for row in replicas)
        to_original = EntryState(link_text=path)
        recorded = chain([to_original], self._listed_states(user, path), rows)
        return provenance_of(found, recorded, is_protected=is_protected)

    def _listed_states(self, user: User, path: bytes) -> Iterator[EntryState]:
        """Yield all that the user's copies may have put at a path."""
        for cached in self.covering(user, path):
            # The earlier states first: an update asks about the files that it is to replace.
            for record, listing in [*cached.superseded, (cached.record, cached.listing)]:
                yield from _states_in(record, listing, path)


def _states_in(record: Record, listing: Listing, path: bytes) -> Iterator[EntryState]:
    """Yield the forms that a snapshot's entry can have in the copy."""
    entry = listing.get(record.name_of(path) or b"")
    if entry is None:
        return

    file = listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
    if file is not None and file.kind is Kind.FILE:
        # Only its index row can vouch for a replica, but a link may stand for one.
        is_replica = file is entry and file.large and not record.is_writable(file.name)
        yield EntryState(None if is_replica else file.size_bytes, file.mtime_ns)

    if entry.kind is Kind.SYMLINK:
        yield EntryState(link_text=entry.target)
    elif entry.kind is Kind.HARD_LINK:  # as the further name of a replica on another disk
        yield EntryState(link_text=os.path.relpath(record.path_of(entry.target), parent_of(path)))

    yield EntryState(link_text=entry.real_path(record.root))  # it stands in during an update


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
        path = f"{DIRECTORY}/{record.snapshot_name}"
        with disk_errors("write the digests of small files"), self._open(path, os.O_WRONLY) as fd:
            write_all(fd, digests, record.digest_extents[index][0])

    def remove(self, *names: str) -> None:
        with disk_errors("remove the record of a directory"):
            for name in names:
                unlink_if_there(f"{DIRECTORY}/{name}", self._fd)

    def _names(self) -> list[str]:
        with suppress(FileNotFoundError), self._open(DIRECTORY) as fd:
            return os.listdir(fd)
        return []

    def _read(self, name: str, offset_bytes: int = 0, size_bytes: int | None = None) -> bytes:
        """Read a file or a range of it; empty if the file is missing."""
        path = f"{DIRECTORY}/{name}"
        with disk_errors(f"read {name}"), suppress(FileNotFoundError), self._open(path) as fd:
            size_bytes = os.fstat(fd).st_size if size_bytes is None else size_bytes
            return os.pread(fd, size_bytes, offset_bytes)
        return b""

    def _write(self, name: str, data: bytes) -> None:
        """Replace a file atomically and durably."""
        with disk_errors("write the record of a directory"), ExitStack() as stack:
            with suppress(FileExistsError):
                os.mkdir(DIRECTORY, 0o700, dir_fd=self._fd)
            path = f"{DIRECTORY}/{name}"
            stack.callback(unlink_if_there, f"{path}.new", self._fd)
            fd = stack.enter_context(self._open(f"{path}.new", _MAKE))
            write_all(fd, data, 0)
            self._durability.sync(fd)
            os.rename(f"{path}.new", path, src_dir_fd=self._fd, dst_dir_fd=self._fd)
            self._durability.sync(stack.enter_context(self._open(DIRECTORY)))

    def _open(self, path: str, flags: int = os.O_RDONLY) -> AbstractContextManager[int]:
        return closing_fd(os.open(path, flags, 0o600, dir_fd=self._fd))


def _snapshot_in(data: bytes, record: Record) -> bytes | None:
    """The snapshot at the start of its file; None if it is corrupt."""
    snapshot = data[: record.digest_extents[0][0]] if record.digest_extents else data
    return snapshot if blake3(snapshot).digest() == record.digest else None
