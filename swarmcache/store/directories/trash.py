"""Directories that are renamed out of the way, after an eviction or a swap, and await removal.

An evicted copy is renamed into the trash. A request that needs room deletes only as much of the
trash as it needs; the rest goes in the background. Each such copy has the record of an unfinished
extraction.

Invariant: a copy in the trash has a record on the disk before it has files, and until they are
removed. It is charged to its user for at least what is left in it.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import NoSpace
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import Record, Scope, copies_for
from swarmcache.store.records.table import RecordFiles
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.store.room.space import Measure
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.values.locations import ASIDE_PREFIX

TRASH_PREFIX = b"/.swarmcache-evicted-"
# Fewer entries are removed in less time than a record takes to reach the disk.
INODES_MIN = 256
# Entries that are removed between two looks at the room that is still needed.
STEP_ENTRIES = 32

# A path lookup that was within a directory when that was replaced goes on in the old one, so the
# old one stays this long. It takes microseconds, unless its process is waiting for a CPU.
REPLACED_KEPT_S = 3.0


class TrashedCopy:
    """What is left of one evicted copy. For one thread at a time."""

    def __init__(self, replicas: ReplicaStore, records: RecordFiles, record: Record) -> None:
        self.record = record
        self.left = Size(record.stored_bytes, record.inodes)
        self.files = UserFiles(replicas.root, replicas.tree, record.user)
        self.exists = bool(record.created_s)
        self._removals: Iterator[bool] | None = None  # where the last removal stopped
        self._records = records
        self._refused = False

    def open(self) -> bool:
        """Write the record; False if the disk has no room for it. Raises LocalError."""
        if not (self.exists or self._refused):
            self.record.created_s = time.time()
            self.exists = True
            try:
                self._records.save(self.record)
            except NoSpace:
                self._refused = True
        return not self._refused

    def take(self, files: UserFiles, path: bytes) -> bool:
        """Move a directory here, after ``open``; whether that was possible. Raises OSError."""
        return files.move(path, self.record.root + b"/" + secrets.token_hex(8).encode())

    def remove_entries(self, count: int) -> int:
        """Remove up to ``count`` entries, and return how many there were. Raises LocalError."""
        removals = self._removals or self.files.removing(self.record.root, self._unlink)
        self._removals = None  # after an error, the next call starts a new walk

        removed = 0
        with disk_errors(f"remove {os.fsdecode(self.record.root)}"), self.files:
            for was_directory in islice(removals, count):
                self.left -= Size(inodes=int(was_directory))
                removed += 1

        if removed == count:
            self._removals = removals
        return removed

    def _unlink(self, path: bytes) -> None:
        if (status := self.files.status(path)) is not None:
            self.files.unlink(path)
            freed_bytes = 512 * status.st_blocks if status.st_nlink == 1 else 0
            self.left -= Size(freed_bytes, inodes=1)


class Trash:
    """The evicted copies of one cache directory. Thread-safe. Methods that remove raise LocalError.

    With ``user``, only those of that user count.
    """

    def __init__(self, replicas: ReplicaStore, records: RecordFiles) -> None:
        self._replicas = replicas
        self._records = records
        self._copies: list[TrashedCopy] = []
        self._removing = threading.Lock()

    def new_copy(self, user: User, size: Size) -> TrashedCopy:
        """Make a place for a copy of this size. It is not part of the trash until ``add``."""
        record = Record(user, TRASH_PREFIX + secrets.token_hex(16).encode(), Scope.EXTRACTION)
        record.evicted = True
        record.stored_bytes = size.size_bytes
        record.inodes = size.inodes
        return TrashedCopy(self._replicas, self._records, record)

    def restore(self, record: Record) -> None:
        """Add a copy that an earlier daemon has left."""
        self.add(TrashedCopy(self._replicas, self._records, record))

    def add(self, filled: TrashedCopy) -> None:
        """Queue a copy for removal, unless it was never opened."""
        if filled.exists:
            self._copies.append(filled)

    def copies(self, user: str = "") -> list[TrashedCopy]:
        """The copies in the trash, oldest first."""
        return [each for each in list(self._copies) if user in ("", each.record.user.name)]

    def amount(self, measure: Measure, user: str = "") -> int:
        """How much the emptying of the trash would free."""
        sizes = (trashed.left for trashed in self.copies(user))
        return sum(measure.of(size.size_bytes, copies_for(size.inodes)) for size in sizes)

    def shrink_to(self, amount: int, measure: Measure, user: str = "") -> None:
        """Remove entries until the trash takes at most ``amount``, in the unit of ``measure``."""
        while self.amount(measure, user) > amount:
            self.remove_some(STEP_ENTRIES, user)

    def empty(self) -> None:
        """Remove what is in the trash now."""
        for trashed in self.copies():
            while trashed in self._copies:
                self.remove_some(STEP_ENTRIES)

    def remove_some(self, count: int, user: str = "") -> None:
        """Remove up to ``count`` entries of the oldest copy."""
        with self._removing, self._replicas.partials.gate.visit():
            copies = self.copies(user)
            if not copies:
                return

            oldest = copies[0]
            if oldest.remove_entries(count) < count:
                self._records.remove(oldest.record.directory_id.hex())
                self._copies.remove(oldest)


class SwapPaths:
    """The hidden paths through which directories are swapped into and out of copies. Thread-safe.

    A directory is replaced by an atomic exchange. Its replacement is prepared below a hidden path
    of the copy's user. The old directory ends up there, and is removed a little later.
    """

    def __init__(self) -> None:
        # Below each ``swap_directory`` that may exist: the paths that a job may still be looking
        # at,
        # with the monotonic time since which they are out of its way; None until they are.
        self._since_s: dict[tuple[User, bytes], dict[bytes, float | None]] = {}
        self._lock = threading.Lock()

    @contextmanager
    def new(self, record: Record) -> Iterator[bytes]:
        """Yield an unused hidden path. What is left there becomes ``due``."""
        top = swap_directory(record)
        hidden_path = top + b"/" + secrets.token_hex(8).encode()
        with self._lock:
            paths = self._since_s.setdefault((record.user, top), {})
            paths[hidden_path] = None
        try:
            yield hidden_path
        finally:
            with self._lock:
                paths[hidden_path] = time.monotonic()

    def expect(self, record: Record) -> None:
        """Add a copy to ``tops``, since an earlier daemon may have left hidden paths for it."""
        with self._lock:
            self._since_s.setdefault((record.user, swap_directory(record)), {})

    def tops(self) -> list[tuple[User, bytes]]:
        """The directories in which paths may be ``due``. Does not block."""
        return list(self._since_s)

    def due(self, files: UserFiles, top: bytes) -> list[bytes]:
        """The paths in one of the ``tops`` that may be removed now. Raises OSError."""
        found = [path for path, _ in files.walk(top, lambda _: False)]
        with self._lock:
            paths = self._since_s.get((files.user, top), {})
            for path, since_s in list(paths.items()):
                if since_s is not None and time.monotonic() >= since_s + REPLACED_KEPT_S:
                    del paths[path]
            return [path for path in found if path not in paths]

    def remove_if_unused(self, files: UserFiles, top: bytes) -> None:
        """Remove one of the ``tops``, unless it has paths that are not due yet. Raises OSError."""
        with self._lock:  # so that no new path is being made in it
            if not self._since_s.get((files.user, top)):
                files.rmdir(top)
                self._since_s.pop((files.user, top), None)


def swap_directory(record: Record) -> bytes:
    """The hidden directory, within the user's, for what is swapped into or out of a copy."""
    return f"/{ASIDE_PREFIX}{record.directory_id.hex()[:32]}".encode()
