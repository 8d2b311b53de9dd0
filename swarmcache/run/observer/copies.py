"""Notes which files of the inputs' copies the job opens.

Each input has an ``Inventory``, which lists its files as the inotify events that their opens would
cause. An event that arrives is struck off ``_unopened``. The *head* of an event is its watch and
its mask.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import chain

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.errors import SwarmcacheError
from swarmcache.run.inotify_events import HEAD, IN_OPEN, OVERFLOW, heads_of, watch_of
from swarmcache.run.logic.observations import InputUse
from swarmcache.run.logic.protocol import Cached, Fetch, Kind, Mount
from swarmcache.run.observer.inotify import Inotify
from swarmcache.run.observer.inventory import Inventory
from swarmcache.run.watch.journal import Journal
from swarmcache.system.copies import user_directory_of
from swarmcache.values.paths import with_ancestors
from swarmcache.values.views import behind_view

# Of all inputs together. A listed file takes about 150 bytes, and a bit in the node's result.
LISTED_MAX = 100_000


class Copies:
    """The copies of one node. Only the constructor accesses the file server."""

    def __init__(self, order: Fetch, inotify: Inotify) -> None:
        self._inputs = order.options.inputs
        self.mount_points: set[bytes] = set()
        self._journal = Journal(order.directories) if order.directories else None
        self._inventories = [Inventory(inotify) for _ in self._inputs]
        self._is_watching = False

        self._mounted_by_path: dict[bytes, set[int]] = defaultdict(set)  # the inputs' indexes
        self._patterns: list[tuple[bytes, int]] = []
        self._added: set[tuple[int, bytes]] = set()

        self._inotify = inotify
        self._unopened: set[bytes] = set()  # the events that have not occurred
        self._heads: set[bytes] = set()  # of the events that have occurred
        self._unwatched: set[int] = set()

        members = [_members_of(it.path) if it.kind is Kind.MOUNT else [] for it in self._inputs]
        paths = [given.path for given in self._inputs]
        real_paths, missing = _resolve(order, {*paths, *chain(*members)})
        self.input_paths = [real_paths[path] for path in paths]

        for index, given in enumerate(self._inputs):
            self._inventories[index].has_gaps = not order.options.awaits(given)
            for path in members[index]:
                self._expect_mounts(index, path, None if path in missing else real_paths[path])

    def _expect_mounts(self, index: int, path: bytes, real_path: bytes | None) -> None:
        """Record that the mounts at a path belong to the input ``index``.

        A path that does not exist is taken as a pattern or prefix.
        """
        if real_path:
            self._mounted_by_path[path].add(index)
            self._mounted_by_path[real_path].add(index)
        else:
            self._patterns += [(path + ending, index) for ending in (b"", b"/*", b"[._]*")]

    # --- listing ----------------------------------------------------------------------------------

    def add(self, copies: Iterable[Cached]) -> list[Mount]:
        """Watch these copies and the mounts since the last call, and return those mounts.

        Later calls bring late ones.
        """
        changed = {index for copy in copies for index in self._add_copy(copy)}
        switches = self._journal.read_new() if self._journal else []
        mounts = [switch for switch in switches if isinstance(switch, Mount)]
        for mount in mounts:
            changed.update(self._add_mount(mount))

        for index in changed if self._is_watching else ():
            self._inventories[index].has_gaps = True
        if changed:
            self._update_events()
        self._is_watching = True
        return mounts

    def _add_copy(self, copy: Cached) -> Iterator[int]:
        """List a linked copy and yield its input's index. Mounts come from the journal."""
        disk = user_directory_of(os.path.dirname(behind_view(copy.path)))
        if disk and self._inputs[copy.index].kind is not Kind.MOUNT:
            self._list(copy.index, os.path.realpath(copy.path), disk)
            yield copy.index

    def _add_mount(self, mount: Mount) -> set[int]:
        """List a mount's files for each input that covers it, and return those inputs' indexes."""
        self.mount_points.add(mount.point)

        indexes = {index for pattern, index in self._patterns if fnmatchcase(mount.source, pattern)}
        for above in with_ancestors(mount.source):
            indexes.update(self._mounted_by_path.get(above, ()))

        for index in indexes:
            if mount.is_whole:
                self._list(index, mount.copy, mount.disk, mount.overlay)
            else:
                self._inventories[index].add_file(mount.copy, mount.disk)
        return indexes

    def _list(self, index: int, copy: bytes, disk: bytes, overlay: bytes = b"") -> None:
        if (index, copy) in self._added:
            return

        self._added.add((index, copy))
        if os.path.isdir(copy):
            self._inventories[index].add_tree(copy, disk, LISTED_MAX, overlay)
        else:
            self._inventories[index].add_file(copy, disk)

    def _update_events(self) -> None:
        """Thin the largest inventories to fit the limit, and expect the newly listed events."""
        while sum(len(inventory.events) for inventory in self._inventories) > LISTED_MAX:
            max(self._inventories, key=lambda inventory: len(inventory.events)).thin()

        for inventory in self._inventories:
            self._unopened.update(inventory.take_new_events())

    # --- events -----------------------------------------------------------------------------------

    def note_events(self, events: list[bytes], heads: set[bytes]) -> None:
        """Mark the files of these events as opened. Events of other watches may be among them."""
        self._unopened.difference_update(events)
        self._heads |= heads

    def unwatch_finished(self) -> None:
        """Stop the events of the directories whose listed files have all been opened."""
        watches = {watch for inventory in self._inventories for watch in inventory.watches}
        needed = set(map(watch_of, heads_of(self._unopened)))
        for watch in (watches & self._watches_with_opens()) - needed - self._unwatched:
            self._inotify.unwatch(watch)
            self._unwatched.add(watch)

    def _watches_with_opens(self) -> set[int]:
        """The watches in whose directories a file has been opened.

        Listings do not count, since the daemon lists its copies to measure them.
        """
        return {watch for watch, mask in map(HEAD.unpack, self._heads) if mask == IN_OPEN}

    def has_opened_mount(self) -> bool:
        """Whether any file has been opened in the copy of a mounted input."""
        opened = self._watches_with_opens()
        return any(
            given.kind is Kind.MOUNT and not opened.isdisjoint(inventory.watches)
            for given, inventory in zip(self._inputs, self._inventories, strict=True)
        )

    def uses(self) -> list[InputUse]:
        """The result for each input that has a copy."""
        for inventory in self._inventories:
            inventory.has_gaps |= OVERFLOW in self._heads
        inventories = enumerate(self._inventories)
        return [it.use(index, self._unopened) for index, it in inventories if it.events]


def _resolve(order: Fetch, paths: set[bytes]) -> tuple[dict[bytes, bytes], set[bytes]]:
    """Return the real path of each path, and the paths that do not exist.

    Mounted paths are looked up in the journal, which spares the file server.
    """
    switches = Journal(order.directories).read_new() if order.directories else []
    real_paths = {mount.source: mount.point for mount in switches if isinstance(mount, Mount)}
    missing = set()

    def look_up(path: bytes) -> None:
        real_paths[path] = os.path.realpath(path)
        if not os.path.lexists(path):
            missing.add(path)

    side_by_side(look_up, paths - real_paths.keys())
    return real_paths, missing


def _members_of(path: bytes) -> list[bytes]:
    """The paths that a bundle lists, or else the path itself."""
    if path.endswith(b".bundle"):
        from swarmcache.engine.client.bundles import read_if_bundle

        with suppress(SwarmcacheError):
            return read_if_bundle(path, None) or [path]
    return [os.path.normpath(path)]
