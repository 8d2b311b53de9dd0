"""One view: what it takes of the disk, and the removal of its entries."""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from itertools import islice

from swarmcache.directories.logic.overlaps import NOTHING, Size
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.charges import Totals
from swarmcache.store.records.given import PagedLedger
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.views.charge import ViewCharge
from swarmcache.store.views.relinking import (
    CopyChanged,
    relinking_extraction,
    relinking_segment,
)
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.values.ids import DirectoryId, VersionId
from swarmcache.values.locations import EXTRACTIONS_ROOT, KILLED_PREFIX
from swarmcache.values.views import behind_view, view_of

_PROGRESS_ENTRIES = 512
_LISTED_MAX = 64  # the directories whose listings a removal keeps, since it returns to parents


class View:
    """The daemon's state of a view. ``top`` is relative to the user's directory, like all paths.

    Methods need ``lock``, and raise OSError and LocalError. A restart loses the state. The
    ``charge`` is then measured again, and the removal of the view makes the daemon read its files.
    """

    def __init__(self, disk: Registry, user: User, top: bytes, totals: Totals) -> None:
        self.user, self.top = user, top
        self.lock = threading.Lock()
        self.charge = ViewCharge(partial(totals.set, (user, top), user.name))
        self.given = PagedLedger()
        self.measure_at_s = 0.0
        self.replicas: dict[int, VersionId] = {}  # those that it has links to, by inode
        self.trees: set[DirectoryId] = set()  # the cached directories that it has links into
        self._disk = disk

    # --- removal ------------------------------------------------------------------------------

    def empty(
        self, files: UserFiles, on_progress: Callable[[], None], kept: Container[bytes] = ()
    ) -> None:
        """Remove everything in the view but the ``kept`` paths. The view itself stays."""
        with self._disk.files(self.user) as shared:
            for cached in self._disk.table.within(self.user, EXTRACTIONS_ROOT):
                top = self.top + cached.record.root
                if cached.record.complete and is_directory(files.status(top)):
                    with suppress(CopyChanged), relinking_extraction(cached, shared):
                        self.empty_directory(files, top, on_progress, kept)
            for cached in filter(None, map(self._disk.get, sorted(self.trees))):
                self._unlink_small_files(cached, files, shared, on_progress, kept)

        self.empty_directory(files, self.top, on_progress, kept)
        self.replicas, self.trees, self.given = {}, set(), PagedLedger()

    def _unlink_small_files(
        self,
        cached: CachedDirectory,
        files: UserFiles,
        shared: UserFiles,
        on_progress: Callable[[], None],
        kept: Container[bytes],
    ) -> None:
        record, listing = cached.record, cached.listing
        inodes_in = lru_cache(_LISTED_MAX)(partial(_inodes_in, files))
        for index in range(len(listing.firsts)):
            on_progress()
            entries = listing.segment(index).values()
            with relinking_segment(self._disk, cached, record, index, entries, shared) as small:
                top = self.top + record.root + b"/"
                for entry, status in small:
                    parent, _, name = (path := top + entry.name).rpartition(b"/")
                    # Any other file may be a replica that the shared copy no longer has.
                    is_shared = status and inodes_in(parent).get(name) == status.st_ino
                    if is_shared and path not in kept:
                        files.unlink(path)

    def empty_directory(
        self,
        files: UserFiles,
        top: bytes,
        on_progress: Callable[[], None],
        kept: Container[bytes] = (),
    ) -> None:
        def unlink(path: bytes) -> None:
            with self.unlinking(files, path):
                files.unlink(path)

        steps = files.removing(
            top, unlink, lambda path: path == top or path in kept, lambda path: path not in kept
        )
        for _ in islice(steps, 0, None, _PROGRESS_ENTRIES):
            on_progress()

    @contextmanager
    def unlinking(self, files: UserFiles, path: bytes) -> Iterator[None]:
        """Let the block remove or replace the entry at a path, which may be a replica."""
        with self._disk.replicas.lock:
            version_id = self._replica_at(path, files.status(path))
            if version_id is None:
                yield
            else:
                with self._disk.editor.links.restamping(version_id):
                    yield

    def _replica_at(self, path: bytes, status: os.stat_result | None) -> VersionId | None:
        if status is None or status.st_nlink == 1 or not stat.S_ISREG(status.st_mode):
            return None
        known = self.replicas.get(status.st_ino)
        known = known or self._disk.editor.replica_at(behind_view(path), status)
        if known or status.st_size <= PACKED_FILE_MAX_BYTES:
            return known
        # A restart has lost ``replicas``, and this may be a further name of one.
        return self._disk.replicas.index.version_with(Stamp.of(status))

    # --- measuring ----------------------------------------------------------------------------

    def measure(self, files: UserFiles) -> None:
        """Set the ``charge``: the directories, and the files that the shared copies do not have.

        Those are real copies, the job's results, and versions that an update has replaced.
        """
        total = linked = NOTHING
        began = self.charge.begin_measurement()
        pending = [self.top]
        with self._disk.files(self.user, chmod=False) as shared:
            while pending:
                directory = pending.pop()
                shared_entries = _inodes_in(shared, directory.removeprefix(self.top)).items()
                for name, _ in _inodes_in(files, directory).items() - shared_entries:
                    path = directory + b"/" + name
                    if (status := files.status(path)) is None:
                        continue
                    size = self._size_of(path, status)
                    total += size
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(path)
                    elif status.st_nlink > 1:
                        linked += size
        self.charge.end_measurement(began, total, linked)

    def _size_of(self, path: bytes, status: os.stat_result) -> Size:
        version_id = self._replica_at(path, status)
        objects = self._disk.replicas.objects
        if version_id is not None and objects.inode(version_id) == Stamp.of(status).inode:
            self.replicas[status.st_ino] = version_id  # a restart has lost it
            return NOTHING

        names = 1 if stat.S_ISDIR(status.st_mode) else status.st_nlink or 1
        return Size(512 * status.st_blocks // names, 1)


def tops_of_views(files: UserFiles) -> list[bytes]:
    """A user's views, also those with the hidden name that releases up to 0.14.0 gave them."""
    paths = {b"/" + name: b"/" + name.removeprefix(b".") for name in files.names(b"")}
    return [path for path, unhidden in paths.items() if view_of(unhidden) == unhidden]


def tops_of_killed(files: UserFiles) -> list[bytes]:
    """A user's directories with the files of killed jobs."""
    tops = (b"/" + name for name in files.names(b"") if name.startswith(KILLED_PREFIX))
    return sorted(top for top in tops if is_directory(files.status(top)))


def _inodes_in(files: UserFiles, directory: bytes) -> dict[bytes, int]:
    """The inode of each entry by name, which costs no call per file; none if it is unreachable."""
    with suppress(OSError), os.scandir(files.directory(directory)) as entries:
        inodes = {entry.name: entry.inode() for entry in entries}
        names = os.fsencode("/".join(inodes)).split(b"/")  # in one call
        return dict(zip(names, inodes.values(), strict=False))
    return {}
