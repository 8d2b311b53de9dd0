"""Notes whether the originals of mounted files are opened on this node.

That happens if a launcher starts its tasks outside the job's namespace. Such tasks may lack the
job's variables too, so the evidence comes from inotify, on a limited number of directories.
"""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from swarmcache.run.inotify import HEAD, IN_MASK_ADD, IN_OPEN, Inotify, name_in
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.observer.own_reads import is_own
from swarmcache.run.observer.scout import Scout
from swarmcache.system.job_mounts import read_released

# Each watch may cost a lookup on the file server.
DIRECTORIES_MAX = 64


class _Directory(NamedTuple):
    """A directory of originals. ``copy``: the directory that is mounted over it, if any."""

    path: bytes
    copy: bytes = b""
    originals: Sequence[bytes] = ()  # the names that the job reads there even with the mount


class Bypass:
    """The evidence of one node. Only the scout's thread accesses the file server."""

    def __init__(self, watcher: Inotify, scout: Scout, link_directories: Sequence[bytes]) -> None:
        self.is_seen = False
        self._inotify = watcher
        self._scout = scout
        self._link_directories = list(map(os.fsdecode, link_directories))
        self._released: set[bytes] = set()
        self._mounted_names: dict[bytes, set[bytes]] = defaultdict(set)  # by directory
        self._chosen: set[_Directory] = set()
        self._by_head: dict[bytes, _Directory] = {}

    def add(self, mounts: Sequence[Mount]) -> None:
        """Watch the originals of these mounts. The trees take turns, so that each gets a share."""
        parents: dict[_Directory, None] = {}
        for mount in mounts:
            if not mount.is_whole:
                parent, name = os.path.split(mount.point)
                self._mounted_names[parent].add(name)
                parents[_Directory(parent)] = None

        trees = [_directories_of(mount) for mount in mounts if mount.is_whole]
        in_turns = chain.from_iterable(zip_longest(parents, *trees[:DIRECTORIES_MAX]))
        new = (each for each in in_turns if each and each not in self._chosen)
        for directory in islice(new, DIRECTORIES_MAX - len(self._chosen)):
            self._chosen.add(directory)
            self._scout.soon(partial(self._watch, directory))

    def _watch(self, directory: _Directory) -> None:
        number = self._inotify.watch(directory.path, IN_OPEN | IN_MASK_ADD)
        if number is not None:
            self._by_head[HEAD.pack(number, IN_OPEN)] = directory

    def note_events(self, events: list[bytes], heads: set[bytes]) -> None:
        """Look for the open of a mounted file's original. ``heads``: those of the events."""
        if self.is_seen or not any(head in self._by_head for head in heads):
            return

        for event in set(events):
            directory = self._by_head.get(event[: HEAD.size])
            if directory and self._is_jobs_open(directory, name_in(event)):
                self.is_seen = True
                return

    def _is_jobs_open(self, directory: _Directory, name: bytes) -> bool:
        """Whether the job has a copy of an opened file, which swarmcache has not read itself."""
        path = os.path.join(directory.path, name)
        if is_own(path) or path in self._scout.scripts:
            return False
        if not directory.copy:
            return name in self._mounted_names[directory.path] and not self._is_released(path)

        with suppress(OSError):
            is_copied = stat.S_ISREG(os.lstat(os.path.join(directory.copy, name)).st_mode)
            return is_copied and name not in directory.originals
        return False

    def _is_released(self, path: bytes) -> bool:
        """Whether a copy tool has had the mount removed, which is recorded before that."""
        if path not in self._released:
            self._released.update(*map(read_released, self._link_directories))
        return path in self._released


def _directories_of(mount: Mount) -> Iterator[_Directory]:
    """The directories that have files, in a tree that is mounted whole. It lists only the copy."""
    pending = [_Directory(mount.point, mount.copy, tuple(mount.originals))]
    while pending:
        directory = pending.pop()
        has_files = False
        with suppress(OSError), os.scandir(directory.copy) as entries:
            for entry in entries:
                has_files |= entry.is_file(follow_symlinks=False)
                if entry.is_dir(follow_symlinks=False) and entry.name not in directory.originals:
                    pending.append(_Directory(os.path.join(directory.path, entry.name), entry.path))
        if has_files:
            yield directory
