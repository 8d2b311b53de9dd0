"""Finds the small files that a build can keep as they are on the disk, without reading them.

They stem from an earlier state of the copy, or from a copy that overlaps it.

Invariant: a read-only file is kept only on the evidence that a hit accepts (``checks.py``).
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmcache.directories.records.record import Record
from swarmcache.directories.store.building.copy_states import CopyState, Matches, versions_first
from swarmcache.directories.store.checks import CopyCheck, Examined
from swarmcache.directories.store.file_digests import FILE_DIGEST_BYTES, Digests, digest_on_disk
from swarmcache.directories.store.user_files import UserFiles
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, packed_among
from swarmcache.values.ids import DirectoryId

_NO_DIGEST = bytes(FILE_DIGEST_BYTES)


@dataclass(slots=True)
class Unfinished:
    """A segment of which a copy has some small files. Their ``digests`` are concatenated.

    ``lacking``: the others, each with its place among the digests. ``examined_ns``: when the kept
    files were found intact; 0 if there are none. ``from_parts``: see ``KeptFiles``.
    """

    digests: bytearray
    lacking: dict[bytes, int]
    examined_ns: int = 0
    unpacked: set[bytes] = field(default_factory=set)  # all that are not kept
    from_parts: set[bytes] = field(default_factory=set)

    @classmethod
    def of(cls, files: Sequence[Entry], kept: Digests, examined_ns: int = 0) -> Unfinished:
        """``files``: all those of the segment's pack."""
        digests = bytearray().join([kept.get(file.name, _NO_DIGEST) for file in files])
        lacking = {
            file.name: place * FILE_DIGEST_BYTES
            for place, file in enumerate(files)
            if file.name not in kept
        }
        return cls(digests, lacking, examined_ns, set(lacking))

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
    """Examines the segments of one plan, one at a time. Methods raise OSError and LocalError.

    ``digests``: those of the kept files of the present segment. ``used``: the copies that have
    known any file. ``from_parts``: the segment's files that only a list or a subdirectory knew.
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

        plain = state.record.plain_among([theirs for _, theirs in matches.pairs])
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

        is_borrowed = known.check.is_borrowed(known.segment, entry, status)
        if not is_borrowed and not self._check.attributes.has_right_ones(entry, status):
            return
        is_untouched = known.is_checked and known.check.is_untouched(known.segment, status)
        if is_untouched or digest_on_disk(self._files, self._record, entry) == known.digest:
            self.digests[entry.name] = known.digest
