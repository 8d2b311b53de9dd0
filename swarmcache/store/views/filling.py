"""Puts shared copies into a view: single files, cached directories and extractions.

A directory's tree is made from its snapshot, and an extraction's from its status checksums. So it
has nothing that other jobs have added to the shared copy.

Invariant: all files of a tree that one request has made belong to one snapshot.
"""

from __future__ import annotations

import os
import stat
import zlib
from collections.abc import Sequence

from msgspec import Struct

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.directories.logic.provenance import has_mtime
from swarmcache.directories.logic.views import EntryVersion
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.building.disk import Disk
from swarmcache.store.files.user_files import UserFiles, is_directory, is_writable
from swarmcache.store.records.record import (
    CachedDirectory,
    LargeFile,
    Listing,
    Record,
    Scope,
    directory_id,
)
from swarmcache.store.views.merging import (
    EntryMaker,
    FillOptions,
    Merge,
    NewLink,
    SharedEntry,
)
from swarmcache.store.views.relinking import (
    CopyChanged,
    Found,
    relinking_extraction,
    relinking_segment,
)
from swarmcache.store.views.view import View
from swarmcache.system.files.disk_calls import counts_links_as_inodes
from swarmcache.values.batches import batches
from swarmcache.values.globs import Globs
from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.values.paths import is_below, parent_of, with_ancestors

# Of a name in its directory, and in the view's ledger.
_NAME_BYTES = 192
_BATCH_ENTRIES = 512


class FillResult(Struct):
    """The result of a request.

    ``elsewhere``: the symbolic links that stand for a large file, each with its size and mtime.
    ``has_conflict``: the job has removed an entry, or hides a newer original.
    """

    elsewhere: list[tuple[bytes, int, int]]
    has_conflict: bool


class ViewFiller:
    """Carries out one request. Methods raise OSError and LocalError."""

    def __init__(
        self, directory: Disk, view: View, files: UserFiles, shared: UserFiles, options: FillOptions
    ) -> None:
        self._disk = directory.registry
        self._view = view
        self._shared = shared
        self._on_progress = options.on_progress
        self._writable = Globs(options.writable)
        self._maker = EntryMaker(directory, view, files, shared, options)
        self._merge = Merge(view, files, shared, self._maker)
        self._user_directory = self._disk.replicas.tree.directory(view.user)
        self._elsewhere: list[tuple[bytes, int, int]] = []

    def fill(self, paths: Sequence[bytes]) -> FillResult:
        """Raises NoSpace, CopyChanged."""
        with self._merge.changing():
            for path in paths:
                self._on_progress()
                self._add(path)
        return FillResult(self._elsewhere, self._merge.has_conflict)

    def _add(self, path: bytes) -> None:
        status = self._shared.status(path)
        if status is None or stat.S_ISLNK(status.st_mode):
            raise CopyChanged(path)
        for directory in sorted(filter(None, with_ancestors(parent_of(path)))):
            self._add_directory(directory)

        if not is_directory(status):
            self._add_single_file(path, status)
            return

        cached = self._disk.get(directory_id(self._view.user, path))
        if cached is None or not cached.record.complete or cached.record.writable:
            raise CopyChanged(path)
        self._view.trees.add(cached.record.directory_id)
        with self._maker.room(self._size_of_tree(cached.record)):
            if cached.record.scope is Scope.EXTRACTION:
                self._add_extraction(cached)
                return
            try:
                self._add_tree(cached)
            except CopyChanged:
                cached.last_full_check = None  # so that the job's next request finds the change
                raise

    def _size_of_tree(self, record: Record) -> Size:
        """The room for a new tree, without its real copies."""
        if self._merge.has_given(record.root):
            return NOTHING
        directories = len(
            record.status_checksums if record.scope is Scope.EXTRACTION else record.directory_hashes
        )
        size_bytes = directories * self._disk.charges.block_bytes + record.inodes * _NAME_BYTES
        has_costly_links = counts_links_as_inodes(self._disk.replicas.root.fd)
        return Size(size_bytes, max(directories, record.inodes * has_costly_links))

    def _is_copied(self, name: bytes, status: os.stat_result) -> bool:
        """Whether a file needs a real copy. In the cache of one job, a writable one does not."""
        is_writable_in_place = self._shared.modes.editable and is_writable(status)
        return not is_writable_in_place and self._writable.match_name(name)

    def _add_directory(self, path: bytes) -> None:
        status = self._shared.status(path)
        if status is None or not is_directory(status):
            raise CopyChanged(path)
        self._merge.add_directory(path, status)

    def _add_single_file(self, path: bytes, status: os.stat_result) -> None:
        if self._disk.editor.is_of_job(self._shared, path, status):
            raise CopyChanged(path)

        version_id = self._disk.editor.replica_at(path, status)
        is_copied = self._is_copied(os.path.basename(path), status)
        self._merge.add(path, SharedEntry(path, status, version_id, is_copied=is_copied))

    # --- cached directories -------------------------------------------------------------------

    def _add_tree(self, cached: CachedDirectory) -> None:
        with self._disk.lock:
            record, listing = cached.record, cached.listing

        for path in self._merge.given_below(record.root):
            if listing.get(record.name_of(path) or b"") is None:
                self._merge.remove(path)

        self._add_directory(record.root)
        for index in range(len(listing.firsts)):
            self._on_progress()
            self._add_segment(cached, record, listing, index)
        if listing.lost:
            raise CopyChanged(record.root)

    def _add_segment(
        self, cached: CachedDirectory, record: Record, listing: Listing, index: int
    ) -> None:
        entries = listing.segment(index).values()
        for entry in entries:
            if entry.kind is Kind.DIRECTORY:
                self._add_directory(record.path_of(entry.name))

        with relinking_segment(self._disk, cached, record, index, entries, self._shared) as small:
            sources = [_verified(record.root, entry, status) for entry, status in small]
            rest = self._link_quickly(record.root, sources)

        linked = {entry.name for entry, _ in small} - {record.name_of(path) for path, _ in rest}
        for entry in entries:
            if entry.name not in linked and entry.kind is not Kind.DIRECTORY:
                self._add_entry(record, listing, entry)

    def _link_quickly(self, root: bytes, sources: list[Found]) -> list[Found]:
        """Hard-link the usual ones among the entries below ``root``, and return the others."""
        if not self._writable.globs:
            return self._merge.link_in_new_directories(sources)

        linked: list[Found] = []
        copied: list[Found] = []
        for path, status in sources:
            is_copied = self._is_copied(path[len(root) + 1 :], status)
            (copied if is_copied else linked).append((path, status))
        return self._merge.link_in_new_directories(linked) + copied

    def _add_entry(self, record: Record, listing: Listing, entry: Entry) -> None:
        path = record.path_of(entry.name)
        if entry.kind in (Kind.SYMLINK, Kind.ORIGINAL):
            self._merge.add(path, self._link_for(record, entry))
            return

        file = listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
        if file is None:
            raise CopyChanged(path)

        large = record.large_files.get(file.name)
        if large is not None and self._stays_a_link(record, entry, file, large):
            version = EntryVersion(zlib.crc32(large.version_id), file.size_bytes, file.mtime_ns)
            self._merge.add(path, NewLink(large.copy, LINK_MTIME_NS, version))
            self._elsewhere.append((path, file.size_bytes, file.mtime_ns))
            return

        stored_at = large.copy.removeprefix(self._user_directory) if large else path
        status = self._shared.status(stored_at)
        is_lock = record.is_writable(file.name)  # which a job may have written to
        if status is None or not (stat.S_ISREG(status.st_mode) and is_lock):
            _, status = _verified(record.root, file, status)

        version_id = self._disk.editor.replica_at(stored_at, status)
        if large is not None and version_id != large.version_id:
            raise CopyChanged(path)
        is_copied = is_lock or any(self._is_copied(it, status) for it in {entry.name, file.name})
        rights = file.rights if file.mode else None
        self._merge.add(path, SharedEntry(stored_at, status, version_id, rights, is_copied))

    def _stays_a_link(self, record: Record, entry: Entry, file: Entry, large: LargeFile) -> bool:
        """Whether a large file is a symbolic link in the tree, as it is in the shared copy.

        Its replica is then on another disk, or at the path that the original's link leads to.
        """
        if not is_below(large.copy, self._user_directory):
            return True
        if large.copy == self._user_directory + record.path_of(file.name):
            return False

        status = self._shared.status(large.copy.removeprefix(self._user_directory))
        return status is not None and not self._is_copied(entry.name, status)

    def _link_for(self, record: Record, entry: Entry) -> SharedEntry | NewLink:
        """The link for an entry. An overlapping copy may have put something else in its place."""
        path = record.path_of(entry.name)
        text = entry.target if entry.kind is Kind.SYMLINK else entry.real_path(record.root)
        status = self._shared.status(path)
        if status is not None and self._shared.link_text(path) == text:
            return SharedEntry(path, status)
        return NewLink(text, entry.mtime_ns or LINK_MTIME_NS)

    # --- extractions --------------------------------------------------------------------------

    def _add_extraction(self, cached: CachedDirectory) -> None:
        root = cached.record.root
        # A daemon under a third account may not link the user's files.
        can_link = os.geteuid() in (0, self._view.user.uid)

        with relinking_extraction(cached, self._shared) as unpacked:
            rest = []
            for batch in batches(unpacked, _BATCH_ENTRIES):
                self._on_progress()
                files = []
                for path, status in batch:
                    if is_directory(status):
                        self._merge.add_directory(path, status)
                    else:
                        files.append((path, status))
                rest += self._link_quickly(root, files) if can_link else files

        for path, status in rest:
            if stat.S_ISLNK(status.st_mode):
                text = self._shared.link_text(path) or b""
                self._merge.add(path, NewLink(text, status.st_mtime_ns))
            else:
                is_copied = not can_link or self._is_copied(path[len(root) + 1 :], status)
                self._merge.add(path, SharedEntry(path, status, is_copied=is_copied))


def _verified(root: bytes, entry: Entry, status: os.stat_result | None) -> Found:
    """The path of an entry, and its status if that is the entry's. Raises CopyChanged."""
    path = root + b"/" + entry.name
    if status is None or status.st_size != entry.size_bytes or not stat.S_ISREG(status.st_mode):
        raise CopyChanged(path)
    if status.st_mtime_ns != entry.mtime_ns and not has_mtime(status.st_mtime_ns, entry.mtime_ns):
        raise CopyChanged(path)
    return path, status
