"""Cached directories for the commands that list, pin, verify and remove.

A path selects the copies at or below it as a whole, and its own part of a copy above it. An
extraction goes by the path of its archive.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.layers import LAYER_NAME
from swarmcache.engine.wire.snapshot import Entry
from swarmcache.errors import DiskFailed
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import Forgotten, forget_among
from swarmcache.store.directories.extraction_checks import verify_extraction
from swarmcache.store.directories.scrub import Verdict, verify_segment
from swarmcache.store.index.rows import Surveyed
from swarmcache.store.records.record import CachedDirectory, LargeFile, Record, Scope
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import CopyId, DirectoryId, VersionId
from swarmcache.values.paths import is_within, overlap


class SmallFiles(Struct, frozen=True):
    """The files of one segment that are not replicas: their source paths and sizes.

    ``pack_id`` is the version id under which the tracker knows their holders.
    """

    segment: int
    pack_id: VersionId
    files: list[tuple[bytes, int]]

    def file_id(self, path: bytes) -> VersionId:
        """Takes the place of a version id in listings; it is the same on all nodes."""
        return VersionId(blake3(self.pack_id + path).digest())


class Selected(Struct, frozen=True):
    """A copy, or its entries at or below the name ``part``. Methods raise LocalError."""

    directory: CacheDir
    cached: CachedDirectory
    part: bytes = b""

    @property
    def record(self) -> Record:
        return self.cached.record

    @property
    def path(self) -> bytes:
        """The source path that listings show; for an extraction, the path of its archive."""
        return self.record.source or self.record.path_of(self.part)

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

    def has_path(self, source: bytes) -> bool:
        return is_within(source, self.record.path_of(self.part))

    def large_files(self) -> dict[bytes, LargeFile]:
        """The selected large files by source path, which may lie outside the directory. Blocks."""
        return self._prefetched_files() | self._linked_files()

    def _prefetched_files(self) -> dict[bytes, LargeFile]:
        """The large files of a staged copy, which it holds without a link."""
        record, files = self.record, {}
        if not record.staged:
            return {}

        for disk in self.directory.registry.holds.disks:
            with suppress(DiskFailed), disk.gate.visit():
                for replica in filter(
                    None, map(disk.replicas.index.find, list(record.extra_replicas))
                ):
                    if self._selects(record.name_of(replica.path) or b""):
                        copy = disk.replicas.tree.path(record.user, replica.path)
                        size_bytes = replica.stamp.size_bytes
                        files[replica.path] = LargeFile(replica.version_id, copy, size_bytes)
        return files

    def separate_files(self) -> dict[bytes, LargeFile]:
        """The selected large files that the user has prefetched beside a staged copy. Blocks.

        The copy holds none of them before its first ``get``, so each is evicted by itself.
        """
        record, files = self.record, {}
        if record.complete or not record.staged:
            return {}

        with self.directory.gate.visit():
            entries = {
                entry.real_path(record.root): entry
                for number in self.cached.listing.indexes_below(self.part)
                for entry in self.cached.listing.segment(number).values()
                if entry.large and self._selects(entry.name) and not record.is_writable(entry.name)
            }
        for disk in self.directory.registry.holds.disks:
            with suppress(DiskFailed), disk.gate.visit():
                index = disk.replicas.index
                ids = [key for path in entries for key in index.versions_of(path)]
                users = index.users_of(ids)
                for key, replica in index.find_all(ids).items():
                    entry, stamp = entries[replica.path], replica.stamp
                    is_same = entry.fingerprint[:2] == (stamp.size_bytes, stamp.mtime_ns)
                    is_users = record.user.name in users.get(key, ())
                    if is_same and is_users and key not in self.cached.kept:
                        copy = disk.replicas.tree.path(record.user, replica.path)
                        files[replica.path] = LargeFile(key, copy, stamp.size_bytes)
        return files

    def counted(self, large_files: Iterable[LargeFile]) -> tuple[int, int]:
        """The number and the size of the selected small files and these large ones. Blocks."""
        sizes = [size_bytes for page in self.pages() for _, size_bytes in page.files]
        sizes += [large.size_bytes for large in large_files]
        return len(sizes), sum(sizes)

    def _linked_files(self) -> dict[bytes, LargeFile]:
        # The source path follows <cache.dir>/<user> in the path of the copy.
        user_bytes = len(os.fsencode(self.record.user.name)) + 1
        roots = [disk.replicas.root.path for disk in self.directory.registry.holds.disks]
        return {
            large.copy[len(root) + user_bytes :]: large
            for name, large in list(self.record.large_files.items())
            for root in roots
            if self._selects(name) and is_within(large.copy, root)
        }

    def pages(self, earlier: Sequence[Selected] = ()) -> Iterator[SmallFiles]:
        """The small files that are written, except those that an ``earlier`` selection has."""
        record, listing = self.record, self.cached.listing
        others = [other for other in earlier if overlap(other.copy_path, self.copy_path)]
        if record.scope is Scope.EXTRACTION:
            yield SmallFiles(0, VersionId(record.directory_id), [(record.root, record.size_bytes)])
        for index in listing.indexes_below(self.part):
            if index not in record.checksums:
                continue
            with self.directory.gate.visit():
                files = [
                    (path, entry.size_bytes)
                    for entry in listing.segment(index).values()
                    if self._is_small(entry) and (path := record.path_of(entry.name))
                    if not any(other._has(path) for other in others)
                ]
            yield SmallFiles(index, record.packs[index], files)

    def unlisted_bytes(self) -> int:
        """The most that the small files of an unfinished copy take beyond those in ``pages``.

        After a restart, its record does not say which files the build had written.
        """
        record = self.record
        if record.is_finished or self.cached.busy:
            return 0

        sizes = record.pack_sizes
        listed_bytes = sum(sizes[index] for index in sizes if index in record.checksums)
        return min(sum(sizes.values()), record.stored_bytes) - listed_bytes

    def _is_small(self, entry: Entry) -> bool:
        """Whether an entry is a selected file that the copy stores itself, not as a replica."""
        own = entry.packed or (entry.large and self.record.is_writable(entry.name))
        return own and entry.name not in self.record.large_files and self._selects(entry.name)

    def _has(self, path: bytes) -> bool:
        entry = self.cached.entry_at(path)
        return entry is not None and self._is_small(entry)

    def unpinned_bytes(self) -> int:
        """The size of the whole copy and of those that it links to, unless they are pinned."""
        protection = self.directory.registry.protection
        copies = [self.cached, *protection.linked(self.cached)]
        pins, records = protection.pins(copies), [copy.record for copy in copies]
        return sum(
            record.stored_bytes + record.large_bytes
            for record in records
            if record.directory_id not in pins
        )

    def set_pins(self, change: Callable[[set[int]], set[int]]) -> bool:
        """Change the uids that have pinned the whole copy; False if it is gone."""
        disk = self.directory.registry
        with disk.lock:
            if disk.get(self.record.directory_id) is not self.cached:
                return False
            self.record.pinned_by = sorted(change(set(self.record.pinned_by)))
            if self.record.pinned_by:
                self.cached.cancel_removal()
        with disk.gate.visit():
            disk.save(self.cached)
        return True

    def verify(self, page: SmallFiles) -> dict[bytes, Verdict]:
        """Hash the files of a page, and return those that are not intact, by path."""
        disk, record = self.directory.registry, self.record
        if record.scope is Scope.EXTRACTION:
            return {} if verify_extraction(disk, self.cached) else {self.path: Verdict.CORRUPT}
        return verify_segment(disk, self.cached, page.segment)

    def remove(self, is_needed: Callable[[], bool] = lambda: False) -> bool:
        """Remove the small files; the large ones stay replicas. Returns whether they are gone.

        They stay if the copy is being built, or ``is_needed`` once no request can get it any more.
        """
        disk, cached, record = self.directory.registry, self.cached, self.record
        with disk.lock:
            if cached.busy:
                return False
            if disk.get(record.directory_id) is not cached:
                return True
            cached.busy = True
        try:
            if is_needed():
                return False
            with disk.gate.visit():
                if record.scope is Scope.DIRECTORY:
                    disk.editor.rescue_all(record.user, self.path)
                if self.part:
                    jobs = disk.claims.jobs_on([record.user.uid], record.claim_key)
                    disk.release_part(cached, self.path, jobs)
                    ids = self.directory.remover.directories.remove_parts([cached], [self.path])
                else:
                    disk.remove(cached)
                    ids = list(filter(None, [*record.pack_ids, record.snapshot_id]))
                self.directory.remover.take_away(ids, math.inf, time.time())
        finally:
            disk.release(cached)
        return True


def select(directories: Sequence[CacheDir], path: bytes, user: User | None) -> list[Selected]:
    """What a source path or the path of a copy stands for: innermost first, then newest first.

    With ``user``, only that user's copies.
    """
    found: list[Selected] = []
    for directory in directories:
        for cached in directory.registry.all():
            record = cached.record
            if user not in (None, record.user) or not record.created_s:
                continue
            in_cache = is_within(path, directory.root.path)
            top = directory.registry.copy_path(record) if in_cache else record.root
            is_layer = in_cache and path == top + b"/" + LAYER_NAME  # as ``env`` prints it
            if is_layer or is_within(top, path) or is_within(record.source, path):
                found.append(Selected(directory, cached))
            elif is_within(path, top):
                with directory.gate.visit():
                    if cached.listing.get(part := path[len(top) + 1 :]) is not None:
                        found.append(Selected(directory, cached, part))
    return sorted(found, key=lambda item: (item.record.root, item.record.scanned_s), reverse=True)


def is_wanted(record: Record, wanted: Callable[[bytes], bool]) -> bool:
    """Whether ``replicas`` and ``forget`` select a copy as a whole."""
    return any(map(wanted, filter(None, [record.root, record.source])))


def forget(
    directories: Sequence[CacheDir],
    wanted: Callable[[bytes], bool],
    unused_s: float | None,
    *,
    force: bool,
    user: User | None,
) -> Iterator[Forgotten]:
    """Remove the unused copies that are ``wanted``, and then the wanted parts of other copies.

    ``forget_among`` explains ``unused_s`` and ``force``. With ``user``, only that user's copies
    go, and none that another user has pinned.
    """
    for directory in directories:
        directory.registry.trash.empty()
        directory.evictor.count_additions()
        forgetting = _Forgetting(directory, wanted, force, user)
        among = partial(forget_among, force=force, user=user, files_of=forgetting.files_of)
        for pages, take_away in (
            (forgetting.copies(), forgetting.take_copies_away),
            (forgetting.parts(), forgetting.take_parts_away),
        ):
            for page in among(directory.registry, pages, take_away, unused_s):
                separate = forgetting.separate_files_of(page.staying)
                yield replace(page, staying=[*page.staying, *separate])


def unpin_for_others(
    directory: CacheDir, wanted: Callable[[bytes], bool], newest_s: float, user: User
) -> None:
    """Remove a user's pins from the ``wanted`` copies of others, last used by ``newest_s``."""
    for found in select([directory], b"/", None):
        record = found.record
        is_selected = record.used_s <= newest_s and wanted(found.path)
        if record.user.name != user.name and user.uid in record.pinned_by and is_selected:
            found.set_pins(lambda uids: uids - {user.uid})


class _Forgetting:
    """Lists and evicts the directories of one disk, as ``forget_among`` needs it."""

    def __init__(
        self, directory: CacheDir, wanted: Callable[[bytes], bool], force: bool, user: User | None
    ) -> None:
        self._directory = directory
        self._remover = directory.remover
        self._wanted = wanted
        self._force = force
        self._user = user
        self._copies = {
            found.record.directory_id: found.cached
            for found in select([directory], b"/", None)
            if user is None or found.record.user.name == user.name
        }
        with directory.gate.visit():
            self._pins = directory.registry.protection.pins()
        self._parts: dict[DirectoryId, tuple[list[bytes], int, int]] = {}  # paths, files and bytes

    def _surveyed(self, key: DirectoryId, path: bytes, size_bytes: int) -> Surveyed:
        return Surveyed(key, path, size_bytes, self._copies[key].record.used_s, key in self._pins)

    def copies(self) -> Iterator[list[Surveyed]]:
        """Pages of the copies that are wanted as a whole."""
        records = [
            copy.record for copy in self._copies.values() if is_wanted(copy.record, self._wanted)
        ]
        surveyed = (
            self._surveyed(record.directory_id, record.source or record.root, record.size_bytes)
            for record in records
        )
        return batches(surveyed, FILES_MAX)

    def _selected(self, key: CopyId) -> Selected:
        return Selected(self._directory, self._copies[DirectoryId(key)])

    def separate_files_of(self, keys: Iterable[CopyId]) -> list[VersionId]:
        """The version ids of the ``Selected.separate_files`` of these copies."""
        copies = map(self._selected, keys)
        return [large.version_id for copy in copies for large in copy.separate_files().values()]

    def files_of(self, key: CopyId) -> int:
        """The number of wanted files of a copy. Without any, the copy itself counts as one."""
        copy = self._selected(key)
        if is_wanted(copy.record, self._wanted):
            files = self._size_of(copy)[0] + len(copy.separate_files())
        else:
            large_paths = copy.large_files() | copy.separate_files()
            files = self._parts[DirectoryId(key)][1] + sum(map(self._wanted, large_paths))
        return max(files, 1)

    def _size_of(self, copy: Selected) -> tuple[int, int]:
        """The number and the size of the cached files that go with a whole copy."""
        record = copy.record
        if record.staged and not record.complete:
            return copy.counted(copy.large_files().values())
        return record.files, record.size_bytes

    def _pinned_by_others(self) -> set[DirectoryId]:
        """The copies that stay even with ``force``, since their pins are not the user's."""
        if self._user is None:
            return set()
        pins = self._directory.registry.protection.pins()
        return {key for key, uids in pins.items() if uids - {self._user.uid}}

    def take_copies_away(
        self, ids: Iterable[CopyId], newest_s: float
    ) -> dict[CopyId, tuple[int, int]]:
        """Evict copies unused since ``newest_s``; return the file count and bytes of each."""
        sizes = {key: self._size_of(self._selected(key)) for key in ids}
        with self._directory.gate.visit():
            spared = self._pinned_by_others()
            directory_ids = [DirectoryId(key) for key in sizes if key not in spared]
            gone = self._remover.take_directories_away(
                directory_ids, newest_s, force=self._force, own_only=self._user is not None
            )
            records = [self._copies[key].record for key in gone]
            packs = [pack_id for record in records for pack_id in record.pack_ids]
            self._remover.take_away(packs, math.inf, time.time())
        return {key: (sizes[key][0], sizes[key][1] + self._added_and_gone(key)) for key in gone}

    def _added_and_gone(self, key: DirectoryId) -> int:
        """The bytes that jobs had added to an evicted copy, unless they stay for a running job."""
        remains = self._directory.registry.get(key)
        staying_bytes = remains.record.added_bytes if remains else 0
        return max(self._copies[key].record.added_bytes - staying_bytes, 0)

    def parts(self) -> Iterator[list[Surveyed]]:
        """A page for each other copy that has wanted entries, named after the first of them."""
        for key, cached in self._copies.items():
            if is_wanted(cached.record, self._wanted):
                continue

            paths, files, size_bytes = self._wanted_part(cached)
            if paths:
                self._parts[key] = (paths, files, size_bytes)
                yield [self._surveyed(key, paths[0], size_bytes)]

    def _wanted_part(self, cached: CachedDirectory) -> tuple[list[bytes], int, int]:
        """The topmost wanted paths in a copy, and the number and size of the small files there."""
        record, tops, sizes = cached.record, [], []
        with self._directory.registry.visiting(record.user, "examine a copy") as files:
            for entry in cached.listing:
                path = record.path_of(entry.name)
                if self._wanted(path) and files.status(path) is not None:
                    if not self._wanted(os.path.dirname(path)):
                        tops.append(path)
                    if entry.packed:
                        sizes.append(entry.size_bytes)
        return tops, len(sizes), sum(sizes)

    def take_parts_away(
        self, ids: Iterable[CopyId], newest_s: float
    ) -> dict[CopyId, tuple[int, int]]:
        """Evict what ``parts`` found in these copies; return the file count and bytes of each."""
        gone: dict[CopyId, tuple[int, int]] = {}
        for key in map(DirectoryId, ids):
            paths, files, size_bytes = self._parts[key]
            with self._directory.gate.visit():
                cached, spared = self._copies[key], self._pinned_by_others()
                sharing = [cached, *self._directory.registry.overlapping(cached)]
                if any(copy.record.directory_id in spared for copy in sharing):
                    continue
                packs = self._remover.directories.evict_parts(
                    cached, paths, newest_s, force=self._force
                )
                if packs is not None:
                    self._remover.take_away(packs, math.inf, time.time())
                    gone[key] = files, size_bytes
        return gone
