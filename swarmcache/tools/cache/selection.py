"""Finds what a path of a request stands for: first the directories, then the single files.

The large files of a directory count as single files, unless the directory has replied for them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

from swarmcache.directories.store.catalog import Selected, select
from swarmcache.directories.store.mounted import MountedCopy, mounted_copies
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.ipc import is_admin
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.index.rows import Entry
from swarmcache.engine.wire.local import AboutCache, Ls, Rm
from swarmcache.engine.wire.snapshot import is_synthetic
from swarmcache.tools.cache.stored import FilePage, Page, StoredDirectory, StoredFile, Verifier
from swarmcache.values.ids import CopyId, VersionId
from swarmcache.values.paths import is_within


class Selection:
    """The stored items that one path of a request selects. Methods raise LocalError."""

    def __init__(
        self, context: Context, verifier: Verifier, user: User, request: AboutCache, path: bytes
    ) -> None:
        self._context = context
        self._cache = context.cache
        self._verifier = verifier
        self._request = request
        self._path = path
        # Set if a client removes its user's copies because access to the source was denied.
        self._denied = (request.denied or "") if isinstance(request, Rm) else ""
        # The user whose copies the request is about; None for all.
        self._visible_to = None if is_admin(user) and not self._denied else user
        self._selected: list[Selected] = []
        self._answered: set[VersionId] = set()  # large files that need no further reply
        self._outside: dict[bytes, bytes] = {}  # copies of large files that the path does not cover
        self._pins: dict[CopyId, set[int]] = {}  # of directories, and through them of large files
        self._in_use: set[CopyId] = set()
        self._found_mounted: list[MountedCopy] | None = None

    async def pages(self) -> AsyncIterator[Page]:
        """Yield the items in pages, which may be empty. Handle each before taking the next."""
        context = self._context
        await context.on_disk(self._select)
        mounted = await context.on_disk(self._mounted) if self._selected else []

        for position, selected in enumerate(self._selected):
            key = selected.record.directory_id
            earlier = self._selected[:position]
            pins = sorted(self._pins.get(key, ()))
            yield StoredDirectory(
                context, selected, earlier, self._answered, pins, key in self._in_use, mounted
            )

        files = self._files()
        while (page := await context.on_disk(next, files, None)) is not None:
            yield page

    def _select(self) -> None:
        """Find the cached directories that the path selects, and their large files."""
        usable = self._cache.trees.disks()
        disks = [disk for disk in self._cache.disks.all if disk.registry in usable]
        found = select(disks, self._path, self._visible_to)
        self._selected = [selected for selected in found if self._covers(selected.path)]

        if isinstance(self._request, Ls | Rm):
            self._find_uses_and_pins()

        for selected in self._selected:
            pins = self._pins.get(selected.record.directory_id, set())
            # Its guests include a large file that was checked after its request was cancelled.
            for version_id in list(selected.record.guests):
                self._pins.setdefault(version_id, set()).update(pins)

            for path, large in selected.large_files().items():
                self._pins.setdefault(large.version_id, set()).update(pins)
                if not (is_within(path, self._path) or is_within(large.copy, self._path)):
                    self._outside[large.version_id] = large.copy

    def _find_uses_and_pins(self) -> None:
        # A client that was given the path of a copy names it, which is no use of it.
        as_eviction = isinstance(self._request, Ls) and not self._cache.contains(self._path + b"/")

        ids = [selected.record.directory_id for selected in self._selected]
        for disk in {selected.directory for selected in self._selected}:
            with disk.gate.visit():
                self._in_use |= disk.registry.in_use(ids, to_evict=as_eviction)
                self._pins.update(disk.registry.protection.pins().items())

    def _covers(self, source: bytes) -> bool:
        """Whether the request applies to a source at or below its path.

        It always does, except that ``Rm.denied == "entry"`` is about the path itself only.
        """
        return self._denied != "entry" or source == self._path

    def _files(self) -> Iterator[FilePage]:
        """The replicas at or below the path, and then the directories' large files elsewhere."""
        for entries in self._cache.entries(self._path, self._visible_to):
            yield self._page(self._path, entries)

        kept = self._cache.trees.holds.counts if isinstance(self._request, Rm) else ()
        for version_id, copy in self._outside.items():
            if version_id in kept:
                continue
            for entries in self._cache.entries(copy, self._visible_to):
                of_version = [entry for entry in entries if entry.replica.version_id == version_id]
                yield self._page(copy, of_version)

    def _page(self, named: bytes, entries: list[Entry]) -> FilePage:
        """Make a page of files. The path of a copy stands only for its user's link."""
        is_copy = self._cache.contains(named)
        selected = {directory.cached for directory in self._selected}

        files = []
        for entry in map(self._with_pins, filter(self._remains, entries)):
            owners = entry.links if is_copy and entry.links else [self._visible_to]
            mounted = self._mounted_with(entry.replica.version_id)
            is_announced = any(copy.cached in selected for copy in mounted)
            files.append(
                StoredFile(self._context, self._verifier, entry, owners, mounted, is_announced)
            )
        return FilePage(self._context, files)

    def _mounted_with(self, version_id: VersionId) -> list[MountedCopy]:
        """The mounted copies that hold a replica, and so postpone its removal."""
        if version_id not in self._cache.trees.holds.counts:
            return []
        return [copy for copy in self._mounted() if version_id in copy.cached.kept]

    def _mounted(self) -> list[MountedCopy]:
        """The copies that the request may not remove yet. The first call blocks."""
        request = self._request
        # A loss of access overrides pins with ``force``, but it may be brief.
        spares_mounts = isinstance(request, Rm) and (self._denied or not request.force)
        if self._found_mounted is None:
            self._found_mounted = mounted_copies(self._cache.trees.disks()) if spares_mounts else []
        return self._found_mounted

    def _remains(self, entry: Entry) -> bool:
        """Whether a replica needs a reply of its own, after those for the directories."""
        replica = entry.replica
        if not self._covers(replica.path):
            return False

        # Snapshots and packs are hidden, but ``rm`` removes those that belong to no directory.
        if is_synthetic(replica.path) and not entry.links:
            kept = replica.version_id in self._cache.trees.holds.counts
            return isinstance(self._request, Rm) and not (kept or self._selected)

        # A user's version without a link is mostly outdated, and not worth a pin or a checksum.
        of_one_user = self._visible_to is not None or self._cache.contains(self._path)
        if of_one_user and not entry.links and not isinstance(self._request, Ls | Rm):
            return False
        return replica.version_id not in self._answered

    def _with_pins(self, entry: Entry) -> Entry:
        """For ``ls``, add to a large file the pins of the directories that hold it."""
        pins = self._pins.get(entry.replica.version_id)
        if not (pins and isinstance(self._request, Ls)):
            return entry
        return replace(entry, pinned_by=tuple(sorted({*pins, *entry.pinned_by})))
