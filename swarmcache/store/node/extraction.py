"""Extractions: directories that a client fills once, from an archive. They have no snapshot.

Invariant: an extraction is never written after its commit. Each attempt gets a directory with a new
name, so a client that outlives its attempt cannot write into that of another. One that a job has
changed is superseded, not repaired: it stays as it is for the jobs that use it.

The user owns the files, so an edit cannot be prevented. It is noticed by the ctime, which no
program can set. The commit records a checksum of each entry's name and status, and lookups compare
those.
"""

from __future__ import annotations

import math
import os
import re
import secrets
import stat
import time
from array import array
from contextlib import ExitStack
from copy import copy
from weakref import WeakKeyDictionary

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import is_safe_name
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.building.admission import ReservedRoom, demand_for
from swarmcache.store.building.disk import Disk
from swarmcache.store.directories.extraction_checks import (
    outdate_extractions,
    set_outdated,
    verify_extraction,
)
from swarmcache.store.directories.status_checksums import entries_of, status_checksum
from swarmcache.store.eviction.directories import extraction_key
from swarmcache.store.files.user_files import is_directory
from swarmcache.store.node.directory_store import DirectoryStore
from swarmcache.store.records.record import CachedDirectory, Record, Scope
from swarmcache.store.room.disk_order import eviction_order
from swarmcache.values.locations import EXTRACTIONS_ROOT

NAME_MAX_BYTES = 255
_VERSION = re.compile(rb"-[0-9a-f]{32}\Z")  # ends the names that clients choose


class Extractions:
    """The extractions of a node. Thread-safe. All calls block and raise LocalError.

    A ``name`` is chosen by the client, and stands for one version of an archive.
    """

    def __init__(self, store: DirectoryStore) -> None:
        self._store = store
        # When the last check that found each extraction unchanged began, by the monotonic clock.
        self._checked_s: WeakKeyDictionary[CachedDirectory, float] = WeakKeyDictionary()

    def lookup(self, user: User, name: bytes, asked_s: float = math.inf) -> bytes | None:
        """The path of an unchanged extraction; counts as a use.

        A check that began after ``asked_s`` is not repeated, so the tasks of a job share one.
        """
        _check_name(name)
        for disk in self._store.disks():
            for cached in disk.table.within(user, EXTRACTIONS_ROOT):
                if _is_named(cached.record, user, name) and disk.note_used(cached):
                    if self._checked_s.get(cached, -math.inf) < asked_s:
                        began_s = time.monotonic()
                        if not verify_extraction(disk, cached):
                            continue
                        self._checked_s[cached] = began_s
                    if disk.note_used(cached):
                        set_outdated(disk, cached, is_outdated=False)
                        return disk.copy_path(cached.record)
        return None

    def begin(
        self,
        user: User,
        name: bytes,
        size_bytes: int,
        inodes: int,
        source: bytes = b"",
        changed_ns: int = 0,
    ) -> ExtractionBuild:
        """Reserve the room for a new directory that the user fills. Raises NoSpace.

        ``changed_ns``: when the ``source`` got the state that is unpacked.
        """
        _check_name(name)

        def is_earlier(record: Record) -> bool:
            is_of_source = (record.user, record.source) == (user, source)
            return is_of_source and record.source_changed_ns < changed_ns

        outdate_extractions(self._store.disks(), is_earlier)
        suffix = b"-" + secrets.token_hex(16).encode()
        stem = _VERSION.sub(b"", name)[: NAME_MAX_BYTES - len(suffix)]
        root = EXTRACTIONS_ROOT + b"/" + stem + suffix
        blank = Record(user, root, Scope.EXTRACTION, source=source, archive=name)
        blank.source_changed_ns = changed_ns

        refusal: NoSpace | None = None
        for may_evict in (False, True):
            places = self._store.places(blank)
            if may_evict:
                demand = demand_for(blank, size_bytes, inodes)
                places = eviction_order(dict.fromkeys(places, demand))
            for directory in places:
                cached = directory.registry.acquire(copy(blank))
                try:
                    with ExitStack() as stack, directory.gate.visit():
                        stack.callback(directory.registry.release, cached)
                        build = ExtractionBuild(
                            directory, cached, size_bytes, inodes, may_evict=may_evict
                        )
                        stack.pop_all()
                        return build
                except NoSpace as error:
                    refusal = error
        assert refusal is not None, "no disk was tried"
        raise refusal


class ExtractionBuild:
    """An extraction that a client is filling, until ``commit`` or ``abort``.

    ``path`` is an empty directory that the user can write. Methods raise LocalError.
    """

    def __init__(
        self,
        directory: Disk,
        cached: CachedDirectory,
        size_bytes: int,
        inodes: int,
        *,
        may_evict: bool,
    ) -> None:
        """Reserve the room and create the directory.

        Unless this raises, the build is responsible for releasing ``cached``, a new, busy copy.
        """
        self._directory = directory
        self._disk = disk = directory.registry
        self._cached = cached
        self._record = record = cached.record
        self._ended = False
        self.path = disk.copy_path(record)
        # The extractions of this source whose pins ``take_pins`` moves here.
        self.predecessors = [
            (other, pinned)
            for other in disk.holds.disks
            for pinned in other.table.within(record.user, EXTRACTIONS_ROOT)
            if (old := pinned.record).pinned_by and old.source and old.passes_pins_on
            if old.source == record.source
        ]
        self._reserved = ReservedRoom(directory, record, size_bytes, inodes, may_evict=may_evict)
        try:
            record.created_s = time.time()
            disk.invalidate(cached)
            with disk.visiting(record.user, f"create {os.fsdecode(self.path)}") as files:
                fd = files.directory(record.root, make=True)
                if os.geteuid() == 0:  # only its owner can give it the archive's time
                    os.fchown(fd, record.user.uid, -1)
        except BaseException:
            self._reserved.close()
            raise

    def grow(self, size_bytes: int, inodes: int) -> None:
        """Reserve this much more; the earlier reservation counts as written. Raises NoSpace."""
        self._record.stored_bytes += self._reserved.size_bytes
        self._record.inodes += self._reserved.inodes
        self._reserved.spend(self._reserved.size_bytes, self._reserved.inodes)
        disk, record = self._directory, self._record
        taken_bytes = demand_for(record, record.stored_bytes, record.inodes).size_bytes
        with disk.gate.visit():
            more = ReservedRoom(
                disk, record, size_bytes, inodes, may_evict=True, taken_bytes=taken_bytes
            )
        self._reserved.close()
        self._reserved = more

    def commit(self) -> bytes:
        """Charge what the user has written. Raises NoSpace if that exceeds the limits."""
        disk, record = self._disk, self._record
        shown = os.fsdecode(self.path)
        size_bytes = inodes = 0
        checksums: dict[bytes, bytes] = {}
        with disk.visiting(record.user, f"measure {shown}") as files:
            if not is_directory(files.status(record.root)):
                raise LocalError(f"{shown} was removed while it was written")

            pending = [b""]
            while pending:
                directory, found = pending.pop(), array("I")
                for base, status in entries_of(record, files, directory):
                    is_subdirectory = stat.S_ISDIR(status.st_mode)
                    size_bytes += (
                        512 * status.st_blocks // (1 if is_subdirectory else status.st_nlink or 1)
                    )
                    inodes += 1
                    found.append(status_checksum(base, status))
                    if is_subdirectory and base:
                        pending.append(os.path.join(directory, base))
                checksums[directory] = found.tobytes()

            excess_bytes = size_bytes - record.stored_bytes - self._reserved.size_bytes
            if excess_bytes > 0:
                self.grow(excess_bytes, 0)
            with disk.lock:
                record.stored_bytes = record.size_bytes = size_bytes
                record.inodes = record.files = inodes
                record.status_checksums, record.complete, record.used_s = (
                    checksums,
                    True,
                    time.time(),
                )
            # The time of use tells a restarted daemon that a job may have the path.
            disk.save(self._cached)
        disk.replicas.hooks.evictions.fetching([(extraction_key(record), size_bytes)])
        self._end()
        return self.path

    def take_pins(self) -> None:
        """Move the predecessors' pins here, after ``commit``. A crash may leave both pinned."""
        for disk, old in self.predecessors:
            with self._disk.lock:
                self._record.pinned_by = sorted({*self._record.pinned_by, *old.record.pinned_by})
            with self._disk.gate.visit():
                self._disk.save(self._cached)
            with disk.lock:
                old.record.pinned_by = []
            with disk.gate.visit():
                disk.save(old)

    def abort(self) -> None:
        """Remove the directory; does nothing after ``commit``."""
        if not self._ended:
            try:
                self._disk.remove(self._cached)
            finally:
                self._end()

    def _end(self) -> None:
        self._ended = True
        self._reserved.close()
        self._disk.release(self._cached)


def _is_named(record: Record, user: User, name: bytes) -> bool:
    return record.scope is Scope.EXTRACTION and (record.user, record.archive) == (user, name)


def _check_name(name: bytes) -> None:
    if b"/" in name or not is_safe_name(name) or len(name) > NAME_MAX_BYTES:
        raise LocalError(f"{os.fsdecode(name)!r} cannot be the name of a directory")
