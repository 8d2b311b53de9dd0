"""Cached directories for the commands that list, pin, verify and remove.

A path selects the copies at or below it as a whole, and its own part of a copy above it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.core.directories.snapshot import Entry
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.cache_index import Surveyed
from swarmcache.storage.cache_listing import YOUNG_HINT, Forgotten
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.extraction import verify_extraction
from swarmcache.storage.directories.record import (
    CachedDirectory,
    LargeFile,
    Record,
    Scope,
    is_within,
)
from swarmcache.storage.user_tree import User


@dataclass(frozen=True, slots=True)
class SmallFiles:
    """The files of one segment that are not replicas: their source paths and sizes.

    ``pack_id`` is the version id under which the tracker knows their holders.
    """

    segment: int
    pack_id: bytes
    files: list[tuple[bytes, int]]

    def file_id(self, path: bytes) -> bytes:
        """Takes the place of a version id in listings; it is the same on all nodes."""
        return blake3(self.pack_id + path).digest()


@dataclass(frozen=True)
class Selected:
    """A copy, or its entries at or below the name ``part``. Methods raise LocalError."""

    directory: CacheDir
    cached: CachedDirectory
    part: bytes = b""

    @property
    def record(self) -> Record:
        return self.cached.record

    @property
    def path(self) -> bytes:
        return self.record.path_of(self.part)

    @property
    def sources(self) -> list[bytes]:
        """The real paths that a user must be able to read to get this."""
        if self.record.scope is Scope.EXTRACTION:
            return [self.record.source] if self.record.source else []
        return list(dict.fromkeys([self.record.root, self.path]))

    @property
    def copy_path(self) -> bytes:
        return self.directory.registry.copy_path(self.record)

    def _selects(self, name: bytes) -> bool:
        return not self.part or is_within(name, self.part)

    def members(self) -> dict[bytes, LargeFile]:
        """By source path, which may lie outside the directory."""
        user_bytes = len(os.fsencode(self.record.user.name)) + 1
        roots = [disk.replicas.root.path for disk in self.directory.registry.holds.disks]
        return {
            member.copy[len(root) + user_bytes :]: member
            for name, member in list(self.record.large_files.items())
            for root in roots
            if self._selects(name) and is_within(member.copy, root)
        }

    def pages(self, earlier: Sequence[Selected] = ()) -> Iterator[SmallFiles]:
        """The small files that are written, except those that an ``earlier`` selection has."""
        record, listing = self.record, self.cached.listing
        others = [each for each in earlier if each._overlaps(self)]
        if record.scope is Scope.EXTRACTION:
            yield SmallFiles(0, record.directory_id, [(record.root, record.size_bytes)])
        for index in listing.indexes_below(self.part):
            if index not in record.checksums:
                continue
            with self.directory.gate.visit():
                files = [
                    (path, entry.size_bytes)
                    for entry in listing.segment(index).values()
                    if self._is_small(entry) and (path := record.path_of(entry.name))
                    if not any(each._has(path) for each in others)
                ]
            yield SmallFiles(index, record.packs[index], files)

    def _is_small(self, entry: Entry) -> bool:
        own = entry.packed or (entry.large and self.record.is_writable(entry.name))
        return own and entry.name not in self.record.large_files and self._selects(entry.name)

    def _has(self, path: bytes) -> bool:
        entry = self.cached.entry_at(path)
        return entry is not None and self._is_small(entry)

    def _overlaps(self, other: Selected) -> bool:
        ours, theirs = self.copy_path, other.copy_path
        return is_within(ours, theirs) or is_within(theirs, ours)

    def set_pins(self, change: Callable[[set[int]], set[int]]) -> bool:
        """Change the uids that have pinned the whole copy; False if it is gone."""
        disk = self.directory.registry
        with disk.lock:
            if disk.get(self.record.directory_id) is not self.cached:
                return False
            self.record.pinned_by = sorted(change(set(self.record.pinned_by)))
        with disk.gate.visit():
            disk.save(self.cached)
        return True

    def verify(self, page: SmallFiles) -> bool:
        """Hash the files of a segment. If one is corrupt, the next ``get`` rewrites them."""
        disk, record = self.directory.registry, self.record
        if record.scope is Scope.EXTRACTION:
            return verify_extraction(disk, self.cached)
        with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
            if CopyCheck(disk, record, self.cached.listing, files).has_checksum(page.segment):
                return True
            if self.cached.record is record:
                disk.invalidate(self.cached, [page.segment])
        return False

    def remove(self) -> bool:
        """Remove the small files; the members stay replicas. False if it is being built."""
        disk, cached, record = self.directory.registry, self.cached, self.record
        with disk.lock:
            if cached.busy:
                return False
            if disk.get(record.directory_id) is not cached:
                return True
            cached.busy = True
        try:
            with disk.visiting(record.user, f"remove {os.fsdecode(record.root)}") as files:
                if self.part:
                    disk.invalidate(cached, cached.listing.indexes_below(self.part))
                    top = record.path_of(self.part)
                    disk.remover.erase(
                        files, record.user, top, lambda path: disk.remover.is_link(files, path)
                    )
                else:
                    disk.remove(cached)
                    parts = filter(None, [*record.pack_ids, record.snapshot_id])
                    self.directory.evictor.take_away(parts, float("inf"), time.time())
        finally:
            disk.release(cached)
        return True


def select(
    directories: Sequence[CacheDir], path: bytes, user: User | None, *, derived: bool = False
) -> list[Selected]:
    """What a source path or the path of a copy stands for, innermost first.

    With ``user``, only that user's copies. ``derived``: also extractions made from such sources.
    """
    found: list[Selected] = []
    for directory in directories:
        for cached in directory.registry.all():
            record = cached.record
            if user not in (None, record.user) or not record.created_s:
                continue
            in_cache = is_within(path, directory.root.path)
            top = directory.registry.copy_path(record) if in_cache else record.root
            if is_within(top, path) or (derived and is_within(record.source, path)):
                found.append(Selected(directory, cached))
            elif is_within(path, top):
                with directory.gate.visit():
                    if cached.listing.get(part := path[len(top) + 1 :]) is not None:
                        found.append(Selected(directory, cached, part))
    return sorted(found, key=lambda each: each.record.root, reverse=True)


def survey(
    directories: Sequence[CacheDir], wanted: Callable[[bytes], bool]
) -> Iterator[list[Surveyed]]:
    """``CacheListing.survey`` for the small files of all copies."""
    selected = select(directories, b"/", None)
    for number, each in enumerate(selected):
        for page in each.pages(selected[:number]):
            yield [_surveyed(each.record, page, *file) for file in page.files if wanted(file[0])]


def forget(
    directories: Sequence[CacheDir],
    wanted: Callable[[bytes], bool],
    unused_s: float | None,
    *,
    force: bool,
) -> Iterator[Forgotten]:
    """``CacheListing.forget`` for the copies whose root is wanted."""
    for each in select(directories, b"/", None):
        record, directory = each.record, each.directory
        if not wanted(record.root):
            continue
        min_age_s = directory.account.limits.min_age_s
        newest_s = time.time() - (min_age_s if unused_s is None else unused_s)
        size_bytes, pinned = record.size_bytes, bool(record.pinned_by) and not force
        whole = Surveyed(record.directory_id, record.root, size_bytes, record.used_s, pinned)
        if record.used_s > newest_s:
            young = f"it was used within cache.min_age ({YOUNG_HINT})"
            yield Forgotten(0, 0, [(whole, young)] if unused_s is None else [])
            continue
        with directory.gate.visit():
            gone = not pinned and directory.evictor.take_directories_away(
                [record.directory_id], newest_s, even_pinned=force
            )
            if gone:
                directory.evictor.take_away(record.pack_ids, float("inf"), time.time())
        why = "it is pinned" if pinned else "it is in use"
        yield Forgotten(record.files, size_bytes, []) if gone else Forgotten(0, 0, [(whole, why)])


def _surveyed(record: Record, page: SmallFiles, path: bytes, size_bytes: int) -> Surveyed:
    return Surveyed(page.file_id(path), path, size_bytes, record.used_s, bool(record.pinned_by))
