"""Notes which files of the inputs' copies the job opens.

Each input has an ``Inventory``, which lists its files as the inotify events that their opens would
cause. An event that arrives is struck off ``_unopened``. The *head* of an event is its watch and
its mask.
"""

from __future__ import annotations

import os
import zlib
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import chain, compress

from swarmcache.engine.client.threads import side_by_side
from swarmcache.errors import SwarmcacheError
from swarmcache.run.inotify import HEAD, IN_OPEN, OVERFLOW, Inotify, heads_of, open_event, watch_of
from swarmcache.run.logic.observations import InputUse, bitmap_of
from swarmcache.run.logic.protocol import Cached, Fetch, InputKind, Mount
from swarmcache.run.watch.journal import Journal
from swarmcache.system.copies import user_directory_of
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within, with_ancestors
from swarmcache.values.views import behind_view

# Of all inputs together. A listed file takes about 150 bytes, and a bit in the node's result.
LISTED_MAX = 100_000
_OWN_PREFIX = b".swarmcache-"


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

        members = [
            _members_of(it.path) if it.kind is InputKind.MOUNT else [] for it in self._inputs
        ]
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
        if disk and self._inputs[copy.index].kind is not InputKind.MOUNT:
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
            given.kind is InputKind.MOUNT and not opened.isdisjoint(inventory.watches)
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


class Inventory:
    """Lists the files of one input: all, or after ``thin`` a sample that all nodes share.

    It reads only the cache's disk. The parameter ``disk`` is the user's directory there.

    ``has_gaps``: opens may have been missed.
    """

    def __init__(self, inotify: Inotify) -> None:
        self.has_gaps = False
        self.events: list[bytes] = []
        self.watches: set[int] = set()
        self._inotify = inotify
        self._numbers: dict[bytes, int] = {}  # by directory: its watch, or else a negative number
        self._overlays: dict[bytes, bytes] = {}  # by directory: what is watched in its place
        self._keys = array("Q")  # in the order of ``events``
        self._taken = 0  # the number of events that ``take_new_events`` has returned
        self._files = 0
        self._stride = 1  # one in this many files is listed

    def add_files(self, directory: bytes, names: Sequence[bytes], disk: bytes) -> None:
        """Watch a directory, and list those of the named files that fall into the sample."""
        watch = self._watch(directory)
        sample = _sample_of(_name_on_all_nodes(directory, disk), names, self._stride)

        self._files += len(names)
        self._keys.extend(sample.values())
        self.events += [open_event(watch, name) for name in sample]

    def add_file(self, copy: bytes, disk: bytes) -> None:
        directory, _, name = copy.rpartition(b"/")
        self.add_files(directory, [name], disk)

    def add_tree(self, root: bytes, disk: bytes, listed_max: int, overlay: bytes = b"") -> None:
        """Add all files below ``root``, thinning the sample to about ``listed_max`` at most.

        An ``overlay`` of the tree gets the watches, since Linux 6.1 tells its layers of no open.
        """
        pending = [root]
        while pending:
            directory = pending.pop()
            if overlay:
                self._overlays[directory] = overlay + directory.removeprefix(root)
            names, others = self._list(directory)
            for entry in others:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif entry.is_symlink():
                    self._add_link(entry.path, root, disk)
                else:
                    names.append(entry.name)

            while len(self.events) + len(names) // self._stride > listed_max:
                self.thin()
            self.add_files(directory, names, disk)

    def _list(self, directory: bytes) -> tuple[list[bytes], list[os.DirEntry[bytes]]]:
        """The names of a directory's regular files, and its other entries."""
        names, others = [], []
        try:
            with os.scandir(directory) as entries:
                for entry in entries:
                    if entry.name.startswith(_OWN_PREFIX):
                        continue
                    if entry.is_file(follow_symlinks=False):
                        names.append(entry.name)
                    else:
                        others.append(entry)
        except OSError:
            self.has_gaps = True
        return names, others

    def _add_link(self, link: bytes, root: bytes, disk: bytes) -> None:
        """List a link's target if that is a cached file outside the tree."""
        target = _target_of(link)
        is_outside = is_within(target, disk) and not is_within(target, root)
        if is_outside and not os.path.lexists(target):  # a mounted tree has the shared copy's links
            target = behind_view(target)
        if is_outside and not os.path.islink(target) and os.path.isfile(target):
            self.add_file(target, disk)

    def _watch(self, directory: bytes) -> int:
        """The number of a directory's watch. If it cannot have one, a number that no open has."""
        if directory in self._numbers:
            return self._numbers[directory]

        number = self._inotify.watch(self._overlays.get(directory, directory), IN_OPEN)
        if number is None:
            self.has_gaps = True
            number = -1 - len(self._numbers)
        else:
            self.watches.add(number)
        self._numbers[directory] = number
        return number

    def take_new_events(self) -> list[bytes]:
        new_events = self.events[self._taken :]
        self._taken = len(self.events)
        return new_events

    def thin(self) -> None:
        """Halve the sample."""
        self._stride *= 2
        kept = [key % self._stride == 0 for key in self._keys]
        self._taken = sum(kept[: self._taken])
        self.events = list(compress(self.events, kept))
        self._keys = array("Q", compress(self._keys, kept))

    def use(self, index: int, unopened: AbstractSet[bytes]) -> InputUse:
        """The result, given the events that have not occurred."""
        keys = set(self._keys)  # a file may have two names
        opened_keys = set(compress(self._keys, (event not in unopened for event in self.events)))
        files = self._files if self._stride > 1 else len(keys)
        return InputUse(index, files, len(keys), *bitmap_of(keys, opened_keys), self.has_gaps)


def _name_on_all_nodes(directory: bytes, disk: bytes) -> bytes:
    """The path of a cached directory's original, or else its path within its archive."""
    path = behind_view(directory).removeprefix(disk)
    if not is_within(path, EXTRACTIONS_ROOT):
        return path

    _, _, within_archive = path.removeprefix(EXTRACTIONS_ROOT + b"/").partition(b"/")
    return within_archive


def _sample_of(directory: bytes, names: Iterable[bytes], stride: int) -> dict[bytes, int]:
    """The key of each file whose key is a multiple of ``stride``, a power of two, by name.

    A key is a 64-bit hash of an original's path, which identifies the file on all nodes: the CRC-32
    of the path, and that of its reverse. The latter alone decides about the sample.
    """
    start = directory + b"/"
    start_crc, reversed_start = zlib.crc32(start), start[::-1]
    return {
        name: zlib.crc32(name, start_crc) << 32 | low_half
        for name in names
        if (low_half := zlib.crc32(name[::-1] + reversed_start)) % stride == 0
    }


def _target_of(link: bytes) -> bytes:
    """Where a link leads, without looking there."""
    with suppress(OSError):
        return os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link)))
    return b""
