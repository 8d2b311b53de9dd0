"""What the copies on a node know of their small files: the state of each, and its digest.

A *state* of a copy is its record and snapshot at one time. A copy that is being updated has
several, since it still has files of its earlier snapshots. A digest holds for the source in that
state, whatever has happened to the file on the disk since.

Invariant: a digest is given out only if the file's bytes were verified when they arrived.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from swarmcache.directories.logic.reuse import is_on_same_file_system, is_same_file
from swarmcache.directories.records.record import CachedDirectory, Listing, Record, Scope
from swarmcache.directories.store.file_digests import (
    Digests,
    by_name,
    computed_digests,
    stored_digests,
)
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind, packed_among
from swarmcache.values.paths import is_within, overlap


class Matches(NamedTuple):
    """Files of a new snapshot that one segment of a state has, each with its entry there."""

    segment: int
    pairs: list[tuple[Entry, Entry]]


@dataclass(frozen=True, eq=False)
class CopyState:
    """One state of a copy. Thread-safe. Methods raise OSError and LocalError."""

    disk: Registry
    record: Record
    listing: Listing
    # By segment without stored digests, which has to be read whole for them.
    _computed: dict[int, Digests] = field(default_factory=dict, init=False)

    def digests(self, files: UserFiles, index: int) -> Digests:
        """The digests of a segment's small files, as far as they are known."""
        record = self.record
        if not record.pack_digest(index):  # not written, or from unverified files
            return {}

        stored = stored_digests(record, self.listing, index)
        if stored is not None:
            return by_name(packed_among(self.listing.segment(index).values()), stored)
        if index not in self._computed:
            self._computed[index] = computed_digests(record, self.listing, index, files)
        return self._computed[index]

    def is_version_of(self, source: DirectorySource) -> bool:
        """Whether it had all files of the source at some time, and is not just a part of it."""
        record = self.record
        if (record.root, record.selection) == (source.root, source.selection):
            return True
        return record.scope is Scope.DIRECTORY and is_within(source.root, record.root)

    def is_on_file_system_of(self, source: DirectorySource) -> bool:
        """Whether equal marks mean the same file here and in the source."""
        record = self.record
        if record.identity is not None:
            return is_on_same_file_system(source, record.identity)

        # The record of an earlier release has the identity only within the id of its snapshot.
        snapshot_bytes = sum(record.extents[-1]) if record.extents else 0
        version = source.snapshot_version(record.digest, snapshot_bytes)
        return version.version_id == record.snapshot_id

    def files_at(self, paths: list[bytes]) -> Iterator[tuple[bytes, Entry]]:
        """Yield the path and entry of each small file of this state among the sorted ``paths``."""
        prefix = os.path.join(self.record.root, b"")
        after_prefix = prefix[:-1] + b"0"  # "0" follows "/", so this sorts after all paths below
        below_root = paths[bisect_left(paths, prefix) : bisect_left(paths, after_prefix)]
        names = [path.removeprefix(prefix) for path in below_root]

        for entry in self.listing.get_all(names):
            file = self.listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
            if file is not None and file.packed:
                yield prefix + entry.name, file

    def matches(self, source: DirectorySource, entries: Sequence[Entry]) -> Iterator[Matches]:
        """Find the sorted small files of a source that this state has unchanged, at their paths."""
        if not self.is_on_file_system_of(source):
            # Nodes may spell the name of one export in different ways.
            entries = [entry for entry in entries if source.aliased and entry.is_self_identifying]

        if self.record.root == source.root:  # a shortcut, for the many files of an update
            found, entries = self._equal_among(entries)
            yield from found

        pairs = self._same_files(source.root, entries)
        for index, some in groupby(pairs, lambda pair: self.listing.index_of(pair[1].name)):
            yield Matches(index, list(some))

    def _equal_among(self, entries: Sequence[Entry]) -> tuple[list[Matches], list[Entry]]:
        """Split sorted entries into those that this state has exactly so, and the others."""
        found: list[Matches] = []
        others = list(entries)
        if not entries:
            return found, others

        first, last = (self.listing.index_of(entries[end].name) for end in (0, -1))
        if last - first > len(entries):  # a sparse list, which needs few of these segments
            return found, others

        for index in range(max(first, 0), last + 1):
            theirs = self.listing.segment(index).get
            equal = [(entry, entry) for entry in others if theirs(entry.name) == entry]
            if equal:
                found.append(Matches(index, equal))
                others = [entry for entry in others if theirs(entry.name) != entry]
        return found, others

    def _same_files(self, root: bytes, entries: Sequence[Entry]) -> Iterator[tuple[Entry, Entry]]:
        """Yield each entry that this state has with the same real path and marks, and its own."""
        # A file that was reached through a link may be at the link's target too.
        by_path = {entry.source: entry for entry in entries if entry.source}
        by_path |= {os.path.join(root, b"") + entry.name: entry for entry in entries}

        for path, theirs in self.files_at(sorted(by_path)):
            ours = by_path[path]
            # A link may now lead to another file, whose marks can be the same.
            if is_same_file(ours, theirs) and ours.real_path(root) == (theirs.source or path):
                yield ours, theirs


def states_of(disk: Registry, copies: Sequence[CachedDirectory]) -> list[CopyState]:
    """The present and the earlier states of some copies, the latest of each first."""
    with disk.lock:
        return [
            CopyState(disk, record, listing)
            for cached in copies
            for record, listing in [(cached.record, cached.listing), *cached.superseded]
            if record.checksums
        ]


def versions_first(states: Sequence[CopyState], source: DirectorySource) -> list[CopyState]:
    """Sort the states for which ``is_version_of`` holds before the others."""
    return sorted(states, key=lambda state: not state.is_version_of(source))


def usable_copies(disk: Registry, source: DirectorySource) -> list[CachedDirectory]:
    """The copies whose files may stand for those of a source.

    They are those of the source's user and home. A user who has lost a group since may no longer be
    allowed to read them.
    """
    return [
        cached
        for cached in disk.all()
        if (cached.record.user.uid, cached.record.home) == (source.uid, source.home)
        and cached.record.scope is not Scope.EXTRACTION
        and not cached.record.has_lost_group(source.groups)
    ]


def overlapping_copies(disk: Registry, source: DirectorySource) -> list[CachedDirectory]:
    """The ``usable_copies`` at, above or below the source's root: its own, and then the largest."""

    def rank(cached: CachedDirectory) -> tuple[bool, int]:
        record = cached.record
        return (record.root, record.selection) == (source.root, source.selection), record.files

    copies = [
        cached for cached in usable_copies(disk, source) if overlap(cached.record.root, source.root)
    ]
    return sorted(copies, key=rank, reverse=True)
