"""Copies that a user fills, such as an unpacked archive. They have no snapshot and no checksums."""

from __future__ import annotations

import os
import time
import zlib
from contextlib import ExitStack
from copy import copy

from swarmcache.core.directories.snapshot import is_safe_name
from swarmcache.errors import LocalError, NoSpace
from swarmcache.storage.directories.admission import Allowance
from swarmcache.storage.directories.disk import Disk
from swarmcache.storage.directories.record import CachedDirectory, Record, Scope
from swarmcache.storage.directories.store import DirectoryStore
from swarmcache.storage.directories.user_files import UserFiles, is_directory
from swarmcache.storage.user_tree import User

EXTRACTIONS_ROOT = b"/.swarmcache-private"
NAME_MAX_BYTES = 255


def extraction_record(user: User, name: bytes, source: bytes = b"") -> Record:
    """Raises LocalError for a name that is not a single path component."""
    if b"/" in name or not is_safe_name(name) or len(name) > NAME_MAX_BYTES:
        raise LocalError(f"{os.fsdecode(name)!r} cannot be the name of a directory")
    return Record(user, EXTRACTIONS_ROOT + b"/" + name, Scope.EXTRACTION, source=source)


class ExtractionBuild:
    """``path`` is an empty directory that the user can write. Methods raise LocalError."""

    def __init__(
        self,
        directory: Disk,
        cached: CachedDirectory,
        size_bytes: int,
        inodes: int,
        *,
        may_evict: bool,
    ) -> None:
        """Takes over a busy copy unless it raises. Its former content is removed."""
        self._directory = directory
        self._disk = disk = directory.registry
        self._cached = cached
        self._record = record = cached.record
        self._ended = False
        self.path = disk.copy_path(record)
        self.directory_id = record.directory_id
        self._allowance = Allowance(directory, record, size_bytes, inodes, may_evict=may_evict)
        try:
            record.created_s = time.time()
            disk.invalidate(cached)
            with disk.visiting(record.user, f"create {os.fsdecode(self.path)}") as files:
                disk.remover.erase(files, record.user, record.root)
                record.stored_bytes = record.inodes = 0
                files.directory(record.root, make=True)
        except BaseException:
            self._allowance.close()
            raise

    def grow(self, size_bytes: int, inodes: int) -> None:
        """Reserve this much more; the earlier allowance counts as written. Raises NoSpace."""
        self._record.stored_bytes += self._allowance.size_bytes
        self._record.inodes += self._allowance.inodes
        self._allowance.spend(self._allowance.size_bytes, self._allowance.inodes)
        with self._directory.gate.visit():
            more = Allowance(self._directory, self._record, size_bytes, inodes, may_evict=True)
        self._allowance.close()
        self._allowance = more

    def commit(self) -> bytes:
        """Charge what the user has written. Raises NoSpace if that exceeds the limits."""
        disk, record = self._disk, self._record
        stamps, size_bytes, inodes = {b"": 0}, 0, 1
        contents: dict[bytes, list[int]] = {}
        with disk.visiting(record.user, f"measure {os.fsdecode(self.path)}") as files:
            for path, is_dir in files.walk(record.root, lambda _: True):
                if (status := files.status(path)) is not None:
                    size_bytes += 512 * status.st_blocks // (1 if is_dir else status.st_nlink)
                    inodes += 1
                    name = path[len(record.root) + 1 :]
                    parent, _, base = name.rpartition(b"/")
                    contents.setdefault(parent, []).append(zlib.crc32(base))
                    if is_dir:
                        stamps[name] = 0
            excess_bytes = size_bytes - record.stored_bytes - self._allowance.size_bytes
            if excess_bytes > 0:
                self.grow(excess_bytes, 0)
            record.stamps, record.contents = stamps, contents
            if not _has_all_names(record, files):
                raise LocalError(f"{os.fsdecode(self.path)} was removed while it was written")
        with disk.lock:
            record.stored_bytes = record.size_bytes = size_bytes
            record.inodes = record.files = inodes
            record.complete, record.used_s = True, time.time()
        self._end()
        return self.path

    def abort(self) -> None:
        """Remove the directory; does nothing after ``commit``."""
        if not self._ended:
            try:
                self._disk.remove(self._cached)
            finally:
                self._end()

    def _end(self) -> None:
        self._ended = True
        self._allowance.close()
        self._disk.release(self._cached)


def _has_all_names(record: Record, files: UserFiles) -> bool:
    for name in record.stamps:
        path = record.path_of(name)
        present = {
            zlib.crc32(os.path.basename(each)) for each, _ in files.walk(path, lambda _: False)
        }
        if not is_directory(files.status(path)) or set(record.contents.get(name, ())) - present:
            return False
    return True


class Extractions:
    """The extractions of a node. Thread-safe. All calls block and raise LocalError."""

    def __init__(self, store: DirectoryStore) -> None:
        self._store = store

    def lookup(self, user: User, name: bytes) -> bytes | None:
        """The path of a committed extraction; counts as a use."""
        found = self._store.find(extraction_record(user, name).directory_id)
        if found is None or not found[0].note_used(found[1]):
            return None
        disk, record = found[0], found[1].record
        with disk.visiting(user, f"check {os.fsdecode(record.root)}") as files:
            disk.replicas.root.check_mounted()
            intact = _has_all_names(record, files)
        return disk.copy_path(record) if intact and disk.note_used(found[1]) else None

    def begin(
        self, user: User, name: bytes, size_bytes: int, inodes: int, source: bytes = b""
    ) -> ExtractionBuild:
        """Reserve the room for a directory that the user fills. Raises NoSpace.

        Waits for another build of the same name, and replaces its result.
        """
        blank = extraction_record(user, name, source)
        refusal: NoSpace | None = None
        for may_evict in (False, True):
            for directory in self._store.places(blank):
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
