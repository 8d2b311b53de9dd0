"""Cached directories for the commands that list, pin, verify and remove.

A path selects the units at or below it as a whole, and its own part of a unit above it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.snapshots import Entry
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.cache_index import Surveyed
from swarmcache.storage.cache_listing import YOUNG_HINT, Forgotten
from swarmcache.storage.units.checks import CopyCheck
from swarmcache.storage.units.record import Member, Record, Scope, Unit, is_within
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
    """A unit, or its entries at or below the name ``part``. Methods raise LocalError."""

    directory: CacheDir
    unit: Unit
    part: bytes = b""

    @property
    def record(self) -> Record:
        return self.unit.record

    @property
    def path(self) -> bytes:
        return self.record.path_of(self.part)

    @property
    def sources(self) -> list[bytes]:
        """The real paths that a user must be able to read to get this."""
        if self.record.scope is Scope.PRIVATE:
            return [self.record.source] if self.record.source else []
        return list(dict.fromkeys([self.record.root, self.path]))

    @property
    def copy_path(self) -> bytes:
        return self.directory.units.copy_path(self.record)

    def _selects(self, name: bytes) -> bool:
        return not self.part or is_within(name, self.part)

    def members(self) -> dict[bytes, Member]:
        """By source path, which may lie outside the directory."""
        user_bytes = len(os.fsencode(self.record.user.name)) + 1
        roots = [disk.replicas.root.path for disk in self.directory.units.holds.disks]
        return {
            member.copy[len(root) + user_bytes :]: member
            for name, member in list(self.record.members.items())
            for root in roots
            if self._selects(name) and is_within(member.copy, root)
        }

    def pages(self, earlier: Sequence[Selected] = ()) -> Iterator[SmallFiles]:
        """The small files that are written, except those that an ``earlier`` selection has."""
        record, listing = self.record, self.unit.listing
        others = [each for each in earlier if each._overlaps(self)]
        if record.scope is Scope.PRIVATE:
            yield SmallFiles(0, record.unit_id, [(record.root, record.size_bytes)])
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
        return own and entry.name not in self.record.members and self._selects(entry.name)

    def _has(self, path: bytes) -> bool:
        entry = self.unit.entry_at(path)
        return entry is not None and self._is_small(entry)

    def _overlaps(self, other: Selected) -> bool:
        ours, theirs = self.copy_path, other.copy_path
        return is_within(ours, theirs) or is_within(theirs, ours)

    def set_pins(self, change: Callable[[set[int]], set[int]]) -> bool:
        """Change the uids that have pinned the whole unit; False if it is gone."""
        disk = self.directory.units
        with disk.lock:
            if disk.get(self.record.unit_id) is not self.unit:
                return False
            self.record.pinned_by = sorted(change(set(self.record.pinned_by)))
        with disk.gate.visit():
            disk.save(self.unit)
        return True

    def verify(self, page: SmallFiles) -> bool:
        """Hash the files of a segment. If one is corrupt, the next ``get`` rewrites them."""
        disk, record = self.directory.units, self.record
        with disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
            if CopyCheck(disk, record, self.unit.listing, files).has_checksum(page.segment):
                return True
            if self.unit.record is record:
                disk.invalidate(self.unit, [page.segment])
        return False

    def remove(self) -> bool:
        """Remove the small files; the members stay replicas. False if it is being built."""
        disk, unit, record = self.directory.units, self.unit, self.record
        with disk.lock:
            if unit.busy:
                return False
            if disk.get(record.unit_id) is not unit:
                return True
            unit.busy = True
        try:
            with disk.visiting(record.user, f"remove {os.fsdecode(record.root)}") as files:
                if self.part:
                    disk.invalidate(unit, unit.listing.indexes_below(self.part))
                    top = record.path_of(self.part)
                    disk.erase(files, record.user, top, lambda path: disk.is_link(files, path))
                else:
                    disk.remove(unit)
                    parts = filter(None, [*record.pack_ids, record.snapshot_id])  # none if private
                    self.directory.evictor.take_away(parts, float("inf"), time.time())
        finally:
            disk.release(unit)
        return True


def select(
    directories: Sequence[CacheDir], path: bytes, user: User | None, *, derived: bool = False
) -> list[Selected]:
    """What a source path or the path of a copy stands for, innermost first.

    With ``user``, only that user's units. ``derived``: also private units made from such sources.
    """
    found: list[Selected] = []
    for directory in directories:
        for unit in directory.units.all():
            record = unit.record
            if user not in (None, record.user) or not record.created_s:
                continue
            in_cache = is_within(path, directory.root.path)
            top = directory.units.copy_path(record) if in_cache else record.root
            if is_within(top, path) or (derived and is_within(record.source, path)):
                found.append(Selected(directory, unit))
            elif is_within(path, top):
                with directory.gate.visit():
                    if unit.listing.get(part := path[len(top) + 1 :]) is not None:
                        found.append(Selected(directory, unit, part))
    return sorted(found, key=lambda each: each.record.root, reverse=True)


def survey(
    directories: Sequence[CacheDir], wanted: Callable[[bytes], bool]
) -> Iterator[list[Surveyed]]:
    """``CacheListing.survey`` for the small files of all units."""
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
    """``CacheListing.forget`` for the units whose root is wanted."""
    for each in select(directories, b"/", None):
        record, directory = each.record, each.directory
        if not wanted(record.root):
            continue
        min_age_s = directory.account.limits.min_age_s
        newest_s = time.time() - (min_age_s if unused_s is None else unused_s)
        size_bytes, pinned = record.size_bytes, bool(record.pinned_by) and not force
        whole = Surveyed(record.unit_id, record.root, size_bytes, record.used_s, pinned)
        if record.used_s > newest_s:
            young = f"it was used within cache.min_age ({YOUNG_HINT})"
            yield Forgotten(0, 0, [(whole, young)] if unused_s is None else [])
            continue
        with directory.gate.visit():
            gone = not pinned and directory.evictor.take_units_away(
                [record.unit_id], newest_s, even_pinned=force
            )
            if gone:
                directory.evictor.take_away(record.pack_ids, float("inf"), time.time())
        why = "it is pinned" if pinned else "it is in use"
        yield Forgotten(record.files, size_bytes, []) if gone else Forgotten(0, 0, [(whole, why)])


def _surveyed(record: Record, page: SmallFiles, path: bytes, size_bytes: int) -> Surveyed:
    return Surveyed(page.file_id(path), path, size_bytes, record.used_s, bool(record.pinned_by))
