"""Measures what the job opens on file servers, and what a mount of the directories would copy.

It has a thread of its own, which may hang, so that a long walk does not delay the scout's watches.
"""

from __future__ import annotations

import os
import queue
import stat
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice

from swarmcache.directories.logic.layout import is_environment
from swarmcache.run.logic.observations import BLOCK_BYTES, ENTRIES_MIN, Extent
from swarmcache.run.mounts.recent_work import RecentWork
from swarmcache.run.observer.scout import Scout
from swarmcache.values.paths import parent_of, with_ancestors

# What one node may ask of the file servers in a whole job. Only explorers list directories.
_STATS_MAX, _EXPLORERS_STATS_MAX, _LISTED_MAX = 256, 20_000, 100_000
# A walk ends after this many entries for each file that the node has opened in the tree.
_ENTRIES_PER_OPEN = 16


class Surveyor:
    """The results so far are ``files`` and ``trees``. Only ``wait`` blocks."""

    def __init__(self, scout: Scout, working_directory: bytes, *, explores: bool) -> None:
        self.files: dict[bytes, Extent] = {}
        self.trees: dict[bytes, Extent] = {}
        self._scout = scout
        self._working_directory = working_directory
        self._stats_left = _EXPLORERS_STATS_MAX if explores else _STATS_MAX
        self._listed_left = _LISTED_MAX if explores else 0
        self._opens: Counter[bytes] = Counter()  # at or below each directory
        self._read_entries: dict[bytes, set[bytes]] = defaultdict(set)
        self._walk_at: dict[bytes, int] = {}  # the number of opens for a directory's next walk
        self._tasks: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        threading.Thread(target=self._work, daemon=True).start()

    def follow_file(self, path: bytes) -> None:
        """The job has opened this file for the first time."""
        self._tasks.put(partial(self._note_open, path))

    def wait(self, wait_max_s: float) -> None:
        """Wait for the present tasks."""
        reached = threading.Event()
        self._tasks.put(reached.set)
        reached.wait(wait_max_s)

    def _work(self) -> None:
        while True:
            with suppress(OSError):
                self._tasks.get()()

    @cached_property
    def _recent_work(self) -> RecentWork:
        return RecentWork(self._working_directory)

    def _note_open(self, path: bytes) -> None:
        """Measure a file, and try the trees above it again whenever their opens have doubled."""
        self._measure(path)
        for entry in with_ancestors(path) if self._listed_left > 0 else ():
            directory = parent_of(entry)
            self._opens[directory] += 1
            self._read_entries[directory].add(entry)
            is_due = self._opens[directory] >= self._walk_at.get(directory, 0)
            if is_due and len(self._read_entries[directory]) >= ENTRIES_MIN:
                self._walk_at[directory] = 2 * self._opens[directory]
                if directory not in self.trees and self._scout.server_mount_of(directory):
                    self._measure_tree(directory)

    def _measure(self, path: bytes) -> Extent | None:
        """The extent of one entry, or None if the budget is spent. Raises OSError."""
        if path in self.files or self._stats_left <= 0:
            return self.files.get(path)

        self._stats_left -= 1
        status = os.stat(path)
        extent = Extent(0, self._recent_work.is_change(status))
        if not stat.S_ISDIR(status.st_mode):
            extent.weight_bytes = max(BLOCK_BYTES, status.st_size)
            self.files[path] = extent
        return extent

    def _measure_tree(self, root: bytes) -> None:
        """Add a tree if all its entries can be measured, or one has changed. Raises OSError."""
        weight_bytes = 0
        for path in self._entries_of(root) or [root]:
            extent = self._measure(path)
            if extent is None:
                return
            if extent.is_recent:
                self.trees[root] = extent
                return
            weight_bytes += extent.weight_bytes

        if weight_bytes:  # more than the root was measured
            self.trees[root] = Extent(weight_bytes)

    def _entries_of(self, root: bytes) -> list[bytes] | None:
        """All paths of a tree, through links as in a copy. Raises OSError.

        None if they are too many, or if it has an environment, which is judged by itself.
        """
        entries_max = min(_ENTRIES_PER_OPEN * self._opens[root], _EXPLORERS_STATS_MAX)
        paths, pending = [root], [root]
        while pending:
            directory = pending.pop()
            self._scout.own_opens.add(directory)
            with os.scandir(directory) as listing:
                entries = list(islice(listing, entries_max))

            self._listed_left -= len(entries)
            paths += [entry.path for entry in entries]
            if len(paths) > entries_max or is_environment({entry.name for entry in entries}):
                return None
            pending += [entry.path for entry in entries if entry.is_dir()]
        return paths
