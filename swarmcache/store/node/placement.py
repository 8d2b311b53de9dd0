"""Remembers on which disk of a node a file is, and chooses the disk for a new file.

New files go to the disk with the most free space, but the files of one source directory stay
together while they fit, because callers rely on the shape of the tree. If no disk has room, they go
to the one with the oldest victims (``disk_order.py``).
"""

from __future__ import annotations

import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.node.disk_set import DiskSet
from swarmcache.store.room.disk_order import eviction_order
from swarmcache.store.room.space import OVERHEAD_BYTES, Demand, Earmark, inodes_needed
from swarmcache.values.ids import VersionId

# Source directories whose disk is remembered; more than are fetched concurrently. For the others
# the index has the answer once they have files.
HOMES_MAX = 4096
# File versions whose directory is remembered, which saves querying the other indexes (6 us each, in
# a 14 us lookup). About 10 MB when full.
FOUND_MAX = 1 << 16
# The size of a tree that is fetched file by file is unknown. Its disk is chosen as for this part of
# the least room that a disk can make.
TREE_FRACTION = 1 / 16


class Placement:
    """Ranks the cache directories for lookups and downloads. Thread-safe.

    The *home* of a source directory is the cache directory to which its files go.
    """

    def __init__(self, disks: DiskSet) -> None:
        self._disks = disks
        self._homes: OrderedDict[bytes, CacheDir] = OrderedDict()  # by source directory
        self._found: dict[VersionId, CacheDir] = {}  # where a version was last found
        self._of_trees: OrderedDict[bytes, None] = OrderedDict()  # paths; see ``keep_together``
        self._lock = threading.Lock()

    def likely(self, version_id: VersionId) -> Sequence[CacheDir]:
        """The directories in use, starting with the one where the version was last found."""
        directories = self._disks.in_use
        found = self._found.get(version_id)
        if found is None:
            return directories
        return sorted(directories, key=lambda directory: directory is not found)

    def note_found(self, version_id: VersionId, directory: CacheDir) -> None:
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
            lambda disk: (
                disk.store.knows(version_id),
                disk.index.count_beside(version.path),
                disk.account.room_bytes() - (planned[disk] if planned else 0),
            )
        )
        order = list(ranks)
        if not order or ranks[order[0]][0]:  # the best disk has a part of the file
            return order

        source_directory = os.path.dirname(version.path)
        if decide:
            # Recorded now, because a sibling may be placed before this file is stored.
            home = self._home(source_directory, order[0])
        else:
            home = self._homes.get(source_directory, order[0])
        return sorted(order, key=lambda directory: directory is not home)

    def for_eviction(
        self,
        places: Sequence[CacheDir],
        versions: Sequence[FileVersion],
        chunk_size_bytes: int,
        user: str,
    ) -> Sequence[CacheDir]:
        """Reorder the ``candidates`` of files that fit nowhere without an eviction. Slow.

        The order stays for a download that resumes, and for the files of ``keep_together``.
        """
        if len(places) < 2:
            return places
        first = versions[0]
        with self._lock:
            of_tree = first.path in self._of_trees
        if of_tree or any(self._disks.ask(lambda disk: disk.store.knows(first.version_id))):
            return places

        files = [(file, ChunkLayout(file.size_bytes, chunk_size_bytes)) for file in versions]
        inodes = inodes_needed([version.path for version in versions])

        def demand_on(directory: CacheDir) -> tuple[CacheDir, Demand]:
            size_bytes = sum(directory.partials.wanted_bytes(*file) for file in files)
            size_bytes += (len(files) - 1) * OVERHEAD_BYTES
            return directory, Demand(first, size_bytes, inodes, len(files), user)

        demands = dict(self._disks.ask(demand_on))
        return eviction_order(
            {directory: demands[directory] for directory in places if directory in demands},
            lambda directory: _has_siblings(directory, first.path),
        )

    def placed(self, versions: Sequence[FileVersion]) -> None:
        """End ``keep_together`` for files whose space is now reserved."""
        if self._of_trees:
            with self._lock:
                for version in versions:
                    self._of_trees.pop(version.path, None)

    def by_directory(
        self, versions: Sequence[FileVersion], earmarks: Mapping[VersionId, Sequence[Earmark]]
    ) -> dict[CacheDir, list[FileVersion]]:
        """Group the files by target directory: the one with their earmark, or else the best."""
        if len(self._disks.in_use) == 1:
            return {self._disks.in_use[0]: list(versions)}
        placed: dict[CacheDir, list[FileVersion]] = {}
        planned: Counter[CacheDir] = Counter()
        for version in versions:
            if (directory := self._earmarked(earmarks[version.version_id])) is not None:
                placed.setdefault(directory, []).append(version)
                continue

            for directory in self.candidates(version, planned=planned)[:1]:
                placed.setdefault(directory, []).append(version)
                planned[directory] += version.stored_bytes
        return placed

    def _earmarked(self, earmarks: Sequence[Earmark]) -> CacheDir | None:
        """The directory on which a build has set bytes aside for a file."""
        accounts = [earmark.account for earmark in earmarks if earmark.has_room]
        return next((disk for disk in self._disks.in_use if disk.account in accounts), None)

    def keep_together(self, tree: bytes, path: bytes) -> None:
        """Place ``path`` on the same disk as the rest of the source directory ``tree``.

        That is the disk already chosen for the tree, or else the one with most of its files, for as
        long as they fit. That disk also evicts for them. Raises LocalError.
        """
        if len(self._disks.in_use) < 2:
            return
        home = self._homes.get(tree)
        if home not in self._disks.in_use:
            ranks = self.ranked(
                lambda disk: (disk.index.count_below(tree), disk.account.room_bytes())
            )
            if not ranks:
                return
            best, (file_count, _) = next(iter(ranks.items()))
            home = self._home(tree, best if file_count else self._for_new_tree(tree, list(ranks)))
        self._home(os.path.dirname(path), home, override=True)
        with self._lock:
            self._of_trees[path] = None
            if len(self._of_trees) > HOMES_MAX:
                self._of_trees.popitem(last=False)

    def _for_new_tree(self, tree: bytes, places: Sequence[CacheDir]) -> CacheDir:
        """The first of these disks that has room, or else the one with the oldest victims."""
        smallest_bytes = min(
            self._disks.ask(lambda disk: disk.estimates.attainable_bytes()), default=0
        )
        demand = Demand(FileVersion(tree, 0, 0), int(smallest_bytes * TREE_FRACTION))
        return eviction_order(dict.fromkeys(places, demand))[0]

    def ranked(
        self, rank: Callable[[CacheDir], tuple[int, ...]]
    ) -> dict[CacheDir, tuple[int, ...]]:
        """The rank of each responsive directory, highest first."""
        ranks = self._disks.ask(lambda disk: (disk, rank(disk)))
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


def _has_siblings(directory: CacheDir, path: bytes) -> bool:
    """Whether a disk has or downloads files of the same source directory. Raises LocalError."""
    downloading = map(os.path.dirname, directory.account.open_paths())
    return os.path.dirname(path) in downloading or directory.index.count_beside(path) > 0
