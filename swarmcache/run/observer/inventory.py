"""The files in the copy of one input, each with the inotify event that its open causes."""

from __future__ import annotations

import os
import zlib
from array import array
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import compress

from swarmcache.run.inotify_events import IN_OPEN, open_event
from swarmcache.run.logic.observations import InputUse, bitmap_of
from swarmcache.run.observer.inotify import Inotify
from swarmcache.values.locations import EXTRACTIONS_ROOT
from swarmcache.values.paths import is_within
from swarmcache.values.views import behind_view

_OWN_PREFIX = b".swarmcache-"


class Inventory:
    """Lists all files, or after ``thin`` a sample that is the same on all nodes.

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
