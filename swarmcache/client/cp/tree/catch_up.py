"""Completes a recursive copy with what a running job has saved meanwhile, in bounded passes.

An entry is *late* if it has appeared or changed after the main copy. A *gap* is a late entry that
has no current copy. Each pass copies the gaps, and a new listing follows it.

A job may never pause, so a gap that remains is only noted, and what the main copy has staged still
arrives. The exception is a gap in a checkpoint, which fails like any other file of one.

Invariant: a new directory has all that the last listing found in it, or each gap has an outcome.
"""

from __future__ import annotations

import math
import os
import stat
from collections import Counter
from collections.abc import Iterator

from swarmcache.client.calls.threads import side_by_side
from swarmcache.client.cp.run import CopyOutcome, Run
from swarmcache.client.cp.source_changes import (
    MARKER_MAX_BYTES,
    has_grown,
    may_be_marker,
    wait_for_writers,
)
from swarmcache.client.cp.tree.late_copies import LateCopies, status_of
from swarmcache.client.cp.tree.ledger import Ledger
from swarmcache.client.cp.tree.listing import Entry, list_sources
from swarmcache.client.files.source import lexists
from swarmcache.core import late_entries
from swarmcache.core.finished_results import parents

PASSES = 3  # while there is any gap
PASSES_MAX = 8  # while a new directory of the main copy gains files, as in a save of many shards
UNFINISHED = "the job was still writing when the copy ended"
OUTDATED = "its source has changed again, so this is an earlier version"


class CatchUp:
    """The passes that follow one main copy."""

    def __init__(self, run: Run, ledger: Ledger, late: LateCopies) -> None:
        self._run = run
        self._ledger = ledger
        self._late = late
        self._new_directories = {path for path, each in ledger.directories.items() if each.unit}
        self._seen_gaps: set[bytes] = set()
        self._gains: Counter[bytes] = Counter()  # the listings with new files, by directory

    def finish(self) -> Iterator[CopyOutcome]:
        """Copy the late entries, and yield an outcome for each that is left out."""
        passes = 0
        while True:
            self._late.unstage_outdated()
            entries = self._list_directories()
            listed = {entry.paths.real_target for entry in entries if entry.is_directory}
            yield from self._late.remove(self._late.directories() - listed)

            gaps = self._gaps_among(entries)
            gaining = self._note_gains(gaps)
            if not gaps or passes >= (PASSES_MAX if gaining else PASSES):
                break

            self._copy(entries)
            passes += 1

        busy = {directory for directory in gaining if self._gains[directory] > 1}
        yield from self._settle(gaps, busy)

    def _list_directories(self) -> list[Entry]:
        """List the source directories, and those of their entries that have no staged copy."""
        entries = list_sources(self._ledger)
        return [entry for entry in entries if entry.parent or entry.is_directory]

    def _gaps_among(self, entries: list[Entry]) -> dict[bytes, Entry]:
        """The gaps in the directories that will be published, by real target."""
        ledger = self._ledger
        late_directories = self._late.directories()

        gaps = {}
        for entry in entries:
            parent = ledger.directories.get(entry.parent.real_target) if entry.parent else None
            if parent is None or (parent.unit and ledger.withheld_by(parent.unit)):
                continue

            path = entry.paths.real_target
            is_staged = path in ledger.leaves or path in ledger.directories
            if not is_staged or (entry.error and path in late_directories):
                gaps[path] = entry
        return gaps

    def _note_gains(self, gaps: dict[bytes, Entry]) -> set[bytes]:
        """Return the new directories of the main copy that have gained files in this pass."""
        new_files = (path for path in gaps.keys() - self._seen_gaps if not gaps[path].is_directory)
        gaining = self._new_directories.intersection(map(os.path.dirname, new_files))

        self._seen_gaps.update(gaps)
        self._gains.update(gaining)
        return gaining

    def _copy(self, entries: list[Entry]) -> None:
        self._late.stage(entries)
        self._run.release_slot()

        files = (leaf.written for leaf in self._late.leaves().values() if leaf.written)
        wait_for_writers((file.outcome.source, file.source_status) for file in files)

    def _settle(self, gaps: dict[bytes, Entry], busy: set[bytes]) -> Iterator[CopyOutcome]:
        """Leave out the gaps and what depends on them. ``busy`` directories keep gaining files."""
        sources = [entry.paths.source for entry in gaps.values()]
        statuses = dict(zip(gaps, side_by_side(status_of, sources), strict=True))
        left_out = self._left_out(statuses)

        for path, entry in gaps.items():
            status = statuses[path]
            if os.path.dirname(path) not in busy and self._breaks_checkpoint(entry, status):
                yield self._fail(entry, status)

        names = self._names_of(left_out, gaps)
        yield from self._late.remove(left_out)

        for path, (source, target) in names.items():
            is_reported = (source, target) in self._ledger.done
            if not is_reported and path not in self._late.set_aside:
                reason = self._late.errors.get(source, UNFINISHED)
                yield CopyOutcome(source, target, notes=[f"withheld: {reason}"])

        yield from self._restore_earlier_copies()

    def _left_out(self, gaps: dict[bytes, os.stat_result | None]) -> set[bytes]:
        def describe(path: bytes) -> late_entries.LateCopy:
            leaf = leaves[path]
            return late_entries.LateCopy(
                mtime_ns=leaf.status.st_mtime_ns,
                may_be_marker=may_be_marker(leaf.source, leaf.status),
                is_needed=leaf.unit.is_directory and path not in self._late.set_aside,
                replaces=not leaf.unit.is_directory and lexists(leaf.target),
            )

        leaves = self._late.leaves()
        copies = dict(zip(leaves, side_by_side(describe, leaves), strict=True))
        mtimes = {path: each.st_mtime_ns if each else math.inf for path, each in gaps.items()}
        return late_entries.left_out(copies, self._late.directories(), mtimes)

    def _breaks_checkpoint(self, gap: Entry, status: os.stat_result | None) -> bool:
        """Whether a gap is a file of a checkpoint whose directory the main copy has created."""
        path = gap.paths.real_target
        directory = os.path.dirname(path)
        is_file = stat.S_ISREG(status.st_mode) if status else not gap.is_directory
        if not is_file or directory not in self._new_directories:
            return False
        if not self._ledger.is_in_checkpoint(gap.paths.source):
            return False
        if path not in self._late.set_aside:
            return True

        # An earlier version will do, if it is whole and does not end up beside later files.
        earlier, _ = self._late.set_aside[path]
        if status and has_grown(earlier.status, status):
            return True
        is_beside_later = directory in map(os.path.dirname, self._late.leaves())
        return is_beside_later and earlier.status.st_size > MARKER_MAX_BYTES

    def _fail(self, gap: Entry, status: os.stat_result | None) -> CopyOutcome:
        source, target, _, path = gap.paths
        if status is not None:
            self._ledger.listed.setdefault(source, status)

        unit = self._ledger.directories[os.path.dirname(path)].unit
        return self._ledger.fail(source, target, self._late.errors.get(source, UNFINISHED), unit)

    def _names_of(
        self, paths: set[bytes], gaps: dict[bytes, Entry]
    ) -> dict[bytes, tuple[bytes, bytes]]:
        """The source and target of each of these paths that is not below another."""
        names = {}
        for path in sorted(paths):
            if paths.isdisjoint(parents(path)):
                staged = self._ledger.leaves.get(path) or self._ledger.directories.get(path)
                entry = staged or gaps[path].paths
                names[path] = entry.source, entry.target
        return names

    def _restore_earlier_copies(self) -> Iterator[CopyOutcome]:
        for path, (leaf, _) in self._late.set_aside.items():
            if path in self._ledger.leaves or path in self._ledger.directories:
                continue

            yield from self._late.restore(path)
            if not self._ledger.withheld_by(leaf.unit):
                yield CopyOutcome(leaf.source, leaf.target, notes=[OUTDATED])
