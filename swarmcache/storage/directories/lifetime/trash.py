"""Evicted directories that are renamed aside and wait for their removal.

A request that needs room removes only as much of them as it needs; the rest goes in the background.
Each has the record of an unfinished extraction, which older releases remove too.

Invariant: a bin has a record on the disk before it has files, and until they are removed. It is
charged to its user for at least what is left in it.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Iterator
from itertools import islice

from swarmcache.core.directories.overlaps import Size
from swarmcache.errors import NoSpace
from swarmcache.storage.directories.records.record import Record, Scope, copies_for
from swarmcache.storage.directories.records.record_files import RecordFiles
from swarmcache.storage.directories.user_files import UserFiles
from swarmcache.storage.fs.disk_calls import disk_errors
from swarmcache.storage.fs.user_tree import User
from swarmcache.storage.replicas.replica_store import ReplicaStore
from swarmcache.storage.space import Measure

BIN_PREFIX = b"/.swarmcache-evicted-"
# Fewer entries are removed in less time than the record of a bin takes to reach the disk.
INODES_MIN = 256
# Entries that are removed between two looks at the room that is still needed.
STEP_ENTRIES = 32


class Bin:
    """What is left of one evicted copy. For one thread at a time."""

    def __init__(self, replicas: ReplicaStore, records: RecordFiles, record: Record) -> None:
        self.record = record
        self.left = Size(record.stored_bytes, record.inodes)
        self.files = UserFiles(replicas.root, replicas.tree, record.user)
        self.removals: Iterator[Size] | None = None
        self.exists = bool(record.created_s)
        self._records = records
        self._refused = False

    def open(self) -> bool:
        """Write the record; False if the disk has no room for it. Raises LocalError."""
        if not (self.exists or self._refused):
            self.record.created_s, self.exists = time.time(), True
            try:
                self._records.save(self.record)
            except NoSpace:
                self._refused = True
        return not self._refused

    def take(self, files: UserFiles, path: bytes) -> bool:
        """Move a directory into the open bin; whether that was possible. Raises OSError."""
        return files.move(path, self.record.root + b"/" + secrets.token_hex(8).encode())

    def remove_all(self) -> Iterator[Size]:
        """Yield what the removal of each entry has freed. Raises OSError."""
        files, directories = self.files, [self.record.root]
        for path, is_directory in files.walk(self.record.root, lambda _: True):
            if is_directory:
                directories.append(path)
            elif (status := files.status(path)) is not None:
                files.unlink(path)
                yield Size(512 * status.st_blocks if status.st_nlink == 1 else 0, 1)
        for path in reversed(directories):
            yield Size(inodes=int(files.rmdir(path)))


class Trash:
    """The bins of one cache directory. Thread-safe. Methods that remove raise LocalError.

    With ``user``, only the bins of that user count.
    """

    def __init__(self, replicas: ReplicaStore, records: RecordFiles) -> None:
        self._replicas = replicas
        self._records = records
        self._bins: list[Bin] = []
        self._removing = threading.Lock()

    def new_bin(self, user: User, size: Size) -> Bin:
        """It counts from ``add`` on."""
        record = Record(user, BIN_PREFIX + secrets.token_hex(16).encode(), Scope.EXTRACTION)
        record.evicted, record.stored_bytes, record.inodes = True, size.size_bytes, size.inodes
        return Bin(self._replicas, self._records, record)

    def restore(self, record: Record) -> None:
        self.add(Bin(self._replicas, self._records, record))

    def add(self, filled: Bin) -> None:
        if filled.exists:
            self._bins.append(filled)

    def bins(self, user: str = "") -> list[Bin]:
        return [each for each in list(self._bins) if user in ("", each.record.user.name)]

    def amount(self, measure: Measure, user: str = "") -> int:
        sizes = (each.left for each in self.bins(user))
        return sum(measure.of(each.size_bytes, copies_for(each.inodes)) for each in sizes)

    def shrink_to(self, amount: int, measure: Measure, user: str = "") -> None:
        while self.amount(measure, user) > amount:
            self.remove_some(STEP_ENTRIES, user)

    def empty(self) -> None:
        """Remove the bins that exist now."""
        for each in self.bins():
            while each in self._bins:
                self.remove_some(STEP_ENTRIES)

    def remove_some(self, count: int, user: str = "") -> None:
        """Remove up to ``count`` entries of the oldest bin."""
        with self._removing, self._replicas.partials.gate.visit():
            for oldest in self.bins(user)[:1]:
                # After an error the next call starts again.
                removals, oldest.removals = oldest.removals or oldest.remove_all(), None
                with disk_errors(f"remove {os.fsdecode(oldest.record.root)}"), oldest.files:
                    for freed in islice(removals, count):
                        oldest.left, count = oldest.left - freed, count - 1
                if count:
                    self._records.remove(oldest.record.directory_id.hex())
                    self._bins.remove(oldest)
                else:
                    oldest.removals = removals
