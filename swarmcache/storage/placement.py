"""On which disk of a node a file is, or goes.

New files go to the disk with the most free space, but the files of one source directory stay
together while they fit, because callers rely on the shape of the tree.
"""

from __future__ import annotations

import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence

from swarmcache.chunks import FileVersion
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.disk_set import DiskSet

# Source directories whose disk is remembered; more than are fetched concurrently. For the others
# the index has the answer once they have files.
HOMES_MAX = 4096
# File versions whose directory is remembered, which saves querying the other indexes (6 us each, in
# a 14 us lookup). About 10 MB when full.
FOUND_MAX = 1 << 16


class Placement:
    """Thread-safe."""

    def __init__(self, disks: DiskSet) -> None:
        self._disks = disks
        self._homes: OrderedDict[bytes, CacheDir] = OrderedDict()  # by source directory
        self._found: dict[bytes, CacheDir] = {}  # where a version was last found
        self._lock = threading.Lock()

    def likely(self, version_id: bytes) -> Sequence[CacheDir]:
        """The directories in use, starting with the one where the version was last found."""
        directories = self._disks.in_use
        found = self._found.get(version_id)
        if found is None:
            return directories
        return sorted(directories, key=lambda directory: directory is not found)

    def note_found(self, version_id: bytes, directory: CacheDir) -> None:
        if len(self._disks.all) > 1 and self._found.get(version_id) is not directory:
            if len(self._found) >= FOUND_MAX:
                self._found.clear()
            self._found[version_id] = directory

    def candidates(
        self, version: FileVersion, *, decide: bool = True, planned: Counter[CacheDir] | None = None
    ) -> list[CacheDir]:
        """The directories that a file may go to, best first.

        Prefers one that has part of the file, then one with files of the same source directory,
        then the one with the most free space. ``decide``: send later files of that source directory
        there too. ``planned``: bytes that are about to be reserved.
        """
        if len(self._disks.in_use) < 2:
            return list(self._disks.in_use)
        version_id = version.version_id
        ranks = self.ranked(
            lambda each: (
                each.knows(version_id),
                each.index.count_beside(version.path),
                each.account.room_bytes() - (planned[each] if planned else 0),
            )
        )
        order = list(ranks)
        if not order or ranks[order[0]][0]:
            return order
        source_directory = os.path.dirname(version.path)
        if decide:
            # Recorded now, because a sibling may be placed before this file is stored.
            home = self._home(source_directory, order[0])
        else:
            home = self._homes.get(source_directory, order[0])
        return sorted(order, key=lambda directory: directory is not home)

    def by_directory(self, versions: Sequence[FileVersion]) -> dict[CacheDir, list[FileVersion]]:
        """Group the files by target directory."""
        if len(self._disks.in_use) == 1:
            return {self._disks.in_use[0]: list(versions)}
        placed: dict[CacheDir, list[FileVersion]] = {}
        planned: Counter[CacheDir] = Counter()
        for version in versions:
            for directory in self.candidates(version, planned=planned)[:1]:
                placed.setdefault(directory, []).append(version)
                planned[directory] += version.stored_bytes
        return placed

    def keep_together(self, tree: bytes, path: bytes) -> None:
        """Place ``path`` on the same disk as the rest of the source directory ``tree``.

        That is the disk already chosen for the tree, or else the one with most of its files, for as
        long as they fit. Raises LocalError.
        """
        if len(self._disks.in_use) < 2:
            return
        home = self._homes.get(tree)
        if home not in self._disks.in_use:
            ranks = self.ranked(
                lambda each: (each.index.count_below(tree), each.account.room_bytes())
            )
            if not ranks:
                return
            home = self._home(tree, next(iter(ranks)))
        self._home(os.path.dirname(path), home, override=True)

    def ranked(
        self, rank: Callable[[CacheDir], tuple[int, ...]]
    ) -> dict[CacheDir, tuple[int, ...]]:
        """The rank of each responsive directory, highest first."""
        ranks = self._disks.ask(lambda each: (each, rank(each)))
        return dict(sorted(ranks, key=lambda item: item[1], reverse=True))

    def _home(
        self, source_directory: bytes, proposed: CacheDir, *, override: bool = False
    ) -> CacheDir:
        """The directory for a source directory's files: the remembered one, else ``proposed``."""
        with self._lock:
            home = self._homes.get(source_directory)
            if override or home not in self._disks.in_use:
                home = self._homes[source_directory] = proposed
            self._homes.move_to_end(source_directory)
            if len(self._homes) > HOMES_MAX:
                self._homes.popitem(last=False)
            return home
