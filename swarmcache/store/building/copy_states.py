"""What the copies on a node know of their small files: the state of each, and its digest.

A *state* of a copy is its record and snapshot at one time. A copy that is being updated has
several, since it still has files of its earlier snapshots. A digest holds for the source in that
state, whatever has happened to the file on the disk since.

Invariant: a digest is given out only if the file's bytes were verified when they arrived.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence, Set
from functools import cached_property
from itertools import groupby
from typing import NamedTuple

from msgspec import Struct, field

from swarmcache.directories.logic.plan import is_on_same_file_system, is_same_file
from swarmcache.engine.wire.snapshot import (
    DirectorySource,
    Entry,
    Kind,
    encode_segment,
    packed_among,
)
from swarmcache.store.directories.checks import CopyCheck, Examined
from swarmcache.store.directories.file_digests import (
    FILE_DIGEST_BYTES,
    Digests,
    by_name,
    computed_digests,
    digest_on_disk,
    stored_digests,
)
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import CachedDirectory, Listing, Record, Scope
from swarmcache.values.ids import DirectoryId
from swarmcache.values.paths import is_within

_NO_DIGEST = bytes(FILE_DIGEST_BYTES)


class Matches(NamedTuple):
    """Files of a new snapshot that one segment of a state has, each with its entry there."""

    segment: int
    pairs: list[tuple[Entry, Entry]]


class CopyState(Struct, frozen=True, eq=False, dict=True):
    """One state of a copy. Thread-safe. Methods raise OSError and LocalError."""

    disk: Registry
    record: Record
    listing: Listing
    # By segment without stored digests, which has to be read whole for them.
    _computed: dict[int, Digests] = field(default_factory=dict)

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
        """Whether equal fingerprints mean the same file here and in the source."""
        record = self.record
        if record.identity is not None:
            return is_on_same_file_system(source, record.identity)

        # The record of an earlier release has the identity only within the id of its snapshot.
        snapshot_bytes = sum(record.extents[-1]) if record.extents else 0
        version = source.snapshot_version(record.digest, snapshot_bytes)
        return version.version_id == record.snapshot_id

    def files_at(self, paths: list[bytes]) -> Iterator[tuple[bytes, Entry]]:
        """Yield the path and entry of each written small file among the sorted ``paths``."""
        prefix = os.path.join(self.record.root, b"")
        after_prefix = prefix[:-1] + b"0"  # "0" follows "/", so this sorts after all paths below
        below_root = paths[bisect_left(paths, prefix) : bisect_left(paths, after_prefix)]
        names = [path.removeprefix(prefix) for path in below_root]

        for entry in self.listing.get_all(names, self.record.checksums):
            file = self.listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
            if file is not None and file.packed:
                yield prefix + entry.name, file

    def matches(self, source: DirectorySource, entries: Sequence[Entry]) -> Iterator[Matches]:
        """Find the sorted small files of a source that this state has unchanged, at their paths."""
        if not self.is_on_file_system_of(source):
            # Nodes may spell the name of one export in different ways.
            entries = [entry for entry in entries if source.aliased and entry.is_self_identifying]

        first_ns, last_ns = self._ctime_span  # it rules out most changed files without decoding
        entries = [entry for entry in entries if first_ns <= entry.ctime_ns <= last_ns]
        if self.record.root == source.root:  # a shortcut, for the many files of an update
            found, entries = self._equal_among(entries)
            yield from found

        pairs = self._same_files(source.root, entries)
        for index, some in groupby(pairs, lambda pair: self.listing.index_of(pair[1].name)):
            yield Matches(index, list(some))

    @cached_property
    def _ctime_span(self) -> tuple[int, int]:
        return self.record.ctime_span or (0, -1)

    def _equal_among(self, entries: Sequence[Entry]) -> tuple[list[Matches], list[Entry]]:
        """Split sorted entries into those that this state has exactly so, and the others."""
        found: list[Matches] = []
        others = list(entries)
        if not entries:
            return found, others

        first, last = (self.listing.index_of(entries[end].name) for end in (0, -1))
        if last - first > len(entries):  # a sparse list, which needs few of these segments
            return found, others

        for index in filter(self.record.checksums.__contains__, range(first, last + 1)):
            theirs, candidates, equal, others = self.listing.segment(index).get, others, [], []
            for entry in candidates:
                if theirs(entry.name) == entry:
                    equal.append((entry, entry))
                else:
                    others.append(entry)
            if equal:
                found.append(Matches(index, equal))
        return found, others

    def _same_files(self, root: bytes, entries: Sequence[Entry]) -> Iterator[tuple[Entry, Entry]]:
        """Yield each entry with its own entry in this state, if path and fingerprint agree."""
        # A file that was reached through a link may be at the link's target too.
        by_path = {entry.source: entry for entry in entries if entry.source}
        by_path |= {os.path.join(root, b"") + entry.name: entry for entry in entries}

        for path, theirs in self.files_at(sorted(by_path)):
            ours = by_path[path]
            # A link may now lead to another file, whose fingerprint can be the same.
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


def usable_among(copies: list[CachedDirectory], source: DirectorySource) -> list[CachedDirectory]:
    """The copies whose files may stand for those of a source.

    They are those of the source's user and home. A user who has lost a group since may no longer be
    allowed to read them.
    """
    return [
        cached
        for cached in copies
        if (cached.record.user.uid, cached.record.home) == (source.uid, source.home)
        and cached.record.scope is not Scope.EXTRACTION
        and not cached.record.has_lost_group(source.groups)
    ]


def overlapping_copies(disk: Registry, source: DirectorySource) -> list[CachedDirectory]:
    """The usable copies at, above or below the source's root: its own, and then the largest."""

    def rank(cached: CachedDirectory) -> tuple[bool, int]:
        record = cached.record
        return (record.root, record.selection) == (source.root, source.selection), record.files

    users = disk.table.users(source.uid)
    copies = [cached for user in users for cached in disk.table.overlapping(user, source.root)]
    return sorted(usable_among(copies, source), key=rank, reverse=True)


class Unfinished(Struct):
    """A segment of which a copy has some small files, but not all.

    ``digests``: one for each file, concatenated; zeros for those still ``lacking``, which maps each
    name to its offset there. ``examined_ns``: when the kept files were found intact; 0 if there are
    none. ``changed``: the encoded entries that it lacked at first, and those of
    ``KeptFiles.from_parts``.
    """

    digests: bytearray
    lacking: dict[bytes, int]
    changed: bytes
    examined_ns: int = 0
    unpacked: set[bytes] = field(default_factory=set)  # all that are not kept

    @classmethod
    def of(
        cls,
        files: Sequence[Entry],
        kept: Digests,
        examined_ns: int = 0,
        from_parts: Set[bytes] = frozenset(),
    ) -> Unfinished:
        """``files``: all those of the segment's pack."""
        digests = bytearray().join([kept.get(file.name, _NO_DIGEST) for file in files])
        lacking = {
            file.name: place * FILE_DIGEST_BYTES
            for place, file in enumerate(files)
            if file.name not in kept
        }
        changed = [file for file in files if file.name in lacking or file.name in from_parts]
        return cls(digests, lacking, encode_segment(changed), examined_ns, set(lacking))

    def add(self, name: bytes, digest: bytes) -> None:
        """Note that a file is written."""
        start = self.lacking.pop(name, None)
        if start is not None:
            self.digests[start : start + FILE_DIGEST_BYTES] = digest


class _Known(NamedTuple):
    """A file as a state knows it: the check of that state, its segment there, and its digest.

    ``is_checked``: it is read-only there, so that the checks of that state have covered it.
    """

    check: CopyCheck
    segment: int
    digest: bytes
    is_checked: bool


class KeptFiles:
    """Finds the small files that a build can keep as they are on the disk, without reading them.

    They stem from an earlier state of the copy, or from a copy that overlaps it. It examines the
    segments of one plan, one at a time. Methods raise OSError and LocalError.

    ``digests``: those of the kept files of the present segment. ``used``: the copies that have
    known any file. ``from_parts``: the segment's files that only a list or a subdirectory knew.

    Invariant: a read-only file is kept only on the evidence that a hit accepts (``checks.py``).
    """

    def __init__(
        self,
        states: Sequence[CopyState],
        source: DirectorySource,
        record: Record,
        check: CopyCheck,
        files: UserFiles,
    ) -> None:
        """``record`` and ``check`` are those of the new state."""
        self.digests: Digests = {}
        self.examined_ns = 0
        self.from_parts: set[bytes] = set()
        self.used: set[DirectoryId] = set()
        self._checks = {
            state: CopyCheck(state.disk, state.record, state.listing, files)
            for state in versions_first(states, source)
        }
        self._source, self._record, self._check, self._files = source, record, check, files
        self._doubtful: dict[bytes, _Known] = {}

    def examine(self, index: int, entries: Collection[Entry]) -> tuple[list[Entry], list[Examined]]:
        """Begin a segment. Split it into the files that are plainly kept, and the other entries."""
        self.digests, self._doubtful, self.examined_ns = {}, {}, time.time_ns()
        self.from_parts = set()
        untouched: list[Entry] = []
        unknown = packed_among(entries)

        for state in self._checks:
            for matches in state.matches(self._source, unknown):
                untouched += self._examine_matches(index, state, matches)
            unknown = [entry for entry in unknown if entry.name not in self.digests]

        rest = [entry for entry in entries if entry.name not in self.digests]
        statuses = self._files.statuses(self._record.root, rest)
        return untouched, list(zip(rest, statuses, strict=True))

    def _examine_matches(self, index: int, state: CopyState, matches: Matches) -> list[Entry]:
        """Keep and return the files that are as a state has left them, and note the others."""
        check = self._checks[state]
        self.used.add(state.record.directory_id)
        digests = state.digests(self._files, matches.segment)
        known = {
            ours.name: digests[theirs.name]
            for ours, theirs in matches.pairs
            if theirs.name in digests and ours.name not in self.digests
        }
        if not state.is_version_of(self._source):
            self.from_parts |= known.keys() - self._doubtful.keys()

        plain = {it.name for it in state.record.plain_among([it for _, it in matches.pairs])}
        checked = [
            ours for ours, theirs in matches.pairs if ours.name in known and theirs.name in plain
        ]

        untouched, others = self._check.sift(index, checked, check.written_ns(matches.segment))
        self.digests |= {entry.name: known.pop(entry.name) for entry in untouched}
        were_checked = {entry.name for entry, _ in others}
        for name, digest in known.items():
            self._doubtful.setdefault(
                name, _Known(check, matches.segment, digest, name in were_checked)
            )
        return untouched

    def keep_unwritten(self, entry: Entry) -> None:
        """Keep a file that no pack overwrites, if its digest is known."""
        known = self._doubtful.get(entry.name)
        if known is not None:
            self.digests[entry.name] = known.digest

    def keep_if_intact(self, entry: Entry, status: os.stat_result | None) -> None:
        """Keep a read-only file with further links or a new ctime. Only the latter is hashed."""
        known = self._doubtful.get(entry.name)
        if known is None or status is None or self._record.is_writable(entry.name):
            return
        path = self._record.path_of(entry.name)
        if not self._check.is_small_copy(path, entry, status):
            return

        is_site_file = known.check.is_site_file(known.segment, entry, status)
        if not is_site_file and not self._check.attributes.has_right_ones(entry, status):
            return
        is_untouched = known.is_checked and known.check.is_untouched(known.segment, status)
        if is_untouched or digest_on_disk(self._files, self._record, entry) == known.digest:
            self.digests[entry.name] = known.digest
