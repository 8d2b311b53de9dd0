"""Writes the sources of a recursive copy under temporary names.

A *leaf* is a file or link. A *unit* is what one rename will publish: a new directory, or a leaf in
an existing one. A *marker* is a small leaf that may declare other files complete.

Small leaves are written side by side. Entries are admitted to the ledger one at a time, and their
results are recorded in the same order. So the files that a failure withholds do not depend on which
write ends first.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import closing, suppress

from swarmcache.client.calls.threads import Cancelled, current_names
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.file import FileCopy
from swarmcache.client.cp.pipeline import Pipeline, Position, Step
from swarmcache.client.cp.publication import is_real_directory
from swarmcache.client.cp.replica import Written
from swarmcache.client.cp.run import CopyOutcome, Run
from swarmcache.client.cp.source_changes import MARKER_MAX_BYTES, is_log, is_rewritten
from swarmcache.client.cp.staging import Staging
from swarmcache.client.cp.target import TAKEN
from swarmcache.client.cp.tree.ledger import Directory, Leaf, Ledger, Unit
from swarmcache.client.cp.tree.listing import Entry, Paths, list_sources
from swarmcache.client.files.source import is_directory, lexists
from swarmcache.errors import CopyFailed


class Stager:
    """Stages the sources of one copy, and enters them in its ledger. Methods yield failures."""

    def __init__(self, run: Run, ledger: Ledger, staging: Staging) -> None:
        self._run = run
        self._ledger = ledger
        self._staging = staging
        self._listed_first: set[bytes] = set()
        self._entered: dict[Paths, Directory] = {}  # by the current listing
        self._cancelled: list[bytes] = []  # the real targets of leaves
        self._files = 0

    def stage(self) -> Iterator[CopyOutcome]:
        """Stage all sources, in two or three listings.

        A program may save a checkpoint meanwhile. A listing that follows the read of a marker
        finds what that points to. So small files go first, and a large one that was written since
        the first listing causes a third.
        """
        yield from self._list_and_stage(markers_only=True)
        self._listed_first = set(self._ledger.listed)

        yield from self._list_and_stage(markers_only=False)

        if any(map(self._is_late, self._ledger.written())):
            yield from self._list_and_stage(markers_only=False)

    def _list_and_stage(self, *, markers_only: bool) -> Iterator[CopyOutcome]:
        return self.stage_listed(list_sources(self._ledger), markers_only=markers_only)

    def stage_listed(
        self, entries: list[Entry], *, markers_only: bool = False
    ) -> Iterator[CopyOutcome]:
        """Stage the entries of one listing."""

        def stage(entry: Entry, position: Position) -> list[CopyOutcome]:
            return list(self._stage_entry(entry, position, markers_only=markers_only))

        self._entered.clear()
        with closing(Pipeline(stage, entries).results()) as results:
            for failures in results:
                yield from failures

    def _is_late(self, file: Written) -> bool:
        """Whether a source has appeared or was rewritten since the first listing."""
        source = file.outcome.source
        is_new = source not in self._listed_first
        return is_new or is_rewritten(self._ledger.listed[source], file.source_status)

    def _stage_entry(
        self, entry: Entry, position: Position, *, markers_only: bool
    ) -> Iterator[CopyOutcome]:
        position.wait_for(Step.ADMITTED)
        if not position.overlaps:
            self._unstage_cancelled()
        if (entry.paths.source, entry.paths.target) in self._ledger.done:
            return
        if entry.parent and entry.parent not in self._entered:  # that directory has failed
            return

        parent = self._entered[entry.parent] if entry.parent else None
        if entry.is_directory:
            yield from self._stage_directory(entry, parent, position)
        else:
            yield from self._stage_leaf(entry.paths, parent, position, markers_only=markers_only)

    def _unstage_cancelled(self) -> None:
        """Undo the leaves that were cancelled when an earlier one gave way."""
        while self._cancelled:
            self.unstage(self._cancelled.pop())

    def unstage(self, real_target: bytes) -> None:
        """Remove a leaf from the ledger, and its copy from the file server."""
        leaf = self._ledger.remove_leaf(real_target)
        if leaf.staged:
            with suppress(OSError, CopyFailed):  # a further copy of it reports the cause
                self._run.new_files(os.path.dirname(leaf.staged)).remove_staged(leaf.staged)

    def _stage_directory(
        self, entry: Entry, parent: Directory | None, position: Position
    ) -> Iterator[CopyOutcome]:
        paths = entry.paths
        reason = entry.error
        if not reason:
            try:
                self._entered[paths] = self._directory(paths, parent)
                return
            except OSError as error:
                reason = reason_of(error)

        # An earlier listing may have staged the directory.
        holder = self._ledger.directories.get(paths.real_target, parent)
        unit = holder.unit if holder else None
        position.wait_for(Step.ENDED)
        yield self._ledger.fail(paths.source, paths.target, reason, unit)

    def _directory(self, paths: Paths, parent: Directory | None) -> Directory:
        """Find a directory of the destination, or stage a new one. Raises OSError."""
        source, target, real_source, real_target = paths
        if real_target in self._ledger.directories:
            return self._ledger.directories[real_target]
        if real_target in self._ledger.leaves:
            raise OSError(errno.EEXIST, TAKEN)

        status = os.stat(source)
        mode, _ = self._run.modes.of(real_source, status)  # its files have the note
        closed = ~mode & stat.S_IRWXU

        path = target.rstrip(b"/") or target
        unit = parent.unit if parent else None
        if parent is not None and unit is not None:
            path = os.path.join(parent.path, os.path.basename(target))
            os.mkdir(path, mode | stat.S_IRWXU)
        elif not lexists(path):
            unit = Unit(source, target, status, path, self._staging.path_for(path))
            path = unit.staged
            os.mkdir(path, mode | stat.S_IRWXU)
            self._ledger.units.append(unit)
        elif not self._can_merge(path, follow=target == self._ledger.destination):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        elif closed:  # an earlier copy may have removed these bits
            closed = _add_permissions(path, closed)

        directory = Directory(source, target, status, path, unit, closed)
        self._ledger.directories[real_target] = directory
        return directory

    @staticmethod
    def _can_merge(path: bytes, *, follow: bool) -> bool:
        return is_directory(path) if follow else is_real_directory(path, current_names())

    def _stage_leaf(
        self, paths: Paths, parent: Directory | None, position: Position, *, markers_only: bool
    ) -> Iterator[CopyOutcome]:
        """Stage a file or link. Without a ``parent``, the user has named it."""
        source, target, real_source, real_target = paths
        is_named = parent is None
        unit = parent.unit if parent else None

        try:
            status = os.stat(source, follow_symlinks=is_named)
        except (OSError, ValueError) as error:
            position.wait_for(Step.ENDED)
            if is_named and isinstance(error, FileNotFoundError | ValueError):
                self._ledger.missing = self._ledger.missing or source
                yield self._ledger.skip(source, target, reason_of(error))
            elif not markers_only:
                yield self._ledger.fail(source, target, reason_of(error), unit)
            return

        self._ledger.listed.setdefault(source, status)
        is_file = stat.S_ISREG(status.st_mode)
        if markers_only and is_file and status.st_size > MARKER_MAX_BYTES:
            self._ledger.deferred[source, target] = unit
            return

        earlier = self._ledger.leaves.get(real_target)
        has_other_source = earlier is not None and earlier.real_source != real_source
        if not is_file and not stat.S_ISLNK(status.st_mode):
            yield self._ledger.skip(source, target, "is neither a file nor a directory")
        elif real_target in self._ledger.directories or has_other_source:
            yield self._ledger.skip(source, target, TAKEN)
        elif earlier is None:
            leaf = self._add_leaf(paths, status, parent)
            try:
                if is_file:
                    yield from self._stage_file(leaf, position, follow=is_named)
                else:
                    yield from self._stage_link(leaf, position)
            except Cancelled:
                self._cancelled.append(real_target)
                raise

    def _add_leaf(self, paths: Paths, status: os.stat_result, parent: Directory | None) -> Leaf:
        """Record a file or link. Outside a new directory, it is a unit of its own."""
        source, target, real_source, real_target = paths
        self._ledger.done.add((source, target))

        if parent is not None and parent.unit is not None:
            path = os.path.join(parent.path, os.path.basename(target))
            unit = parent.unit
        else:
            path = target
            unit = Unit(source, target, status, is_named=parent is None)
            self._ledger.units.append(unit)
        unit.newest_ns = max(unit.newest_ns, status.st_mtime_ns)

        leaf = Leaf(source, target, status, path, unit, real_source)
        self._ledger.leaves[real_target] = leaf
        return leaf

    def _stage_file(self, leaf: Leaf, position: Position, *, follow: bool) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        copy = FileCopy(self._run, position, self._files, leaf.source, leaf.target, follow=follow)
        self._files += 1

        position.admit(leaf.status.st_size)
        if self._ledger.withheld_by(unit):
            written = None
        elif unit.is_directory:  # the directory has a temporary name, so the file needs none
            written = copy.stage_at(leaf.path)
        else:
            written = copy.stage(leaf.path, self._staging.path_for)
        leaf.staged = written.staged if written else b""

        position.wait_for(Step.ENDED)
        cause = self._ledger.withheld_by(unit)  # an earlier file may have failed meanwhile
        if cause:
            unit.lacks = cause
            return

        if written is None:
            if copy.source_grew and not is_log(leaf.source):
                self._ledger.note_growth(leaf.source, leaf.target, unit)
            else:
                self._ledger.fail(leaf.source, leaf.target, copy.outcome.error, unit)
            yield copy.outcome
            return

        leaf.written = written
        unit.files.append(written)
        if not unit.is_directory:
            unit.path = written.path
            unit.staged = written.staged

    def _stage_link(self, leaf: Leaf, position: Position) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        target = leaf.target
        position.admit(leaf.status.st_size)
        try:
            text = os.readlink(leaf.source)
            if unit.is_directory:
                os.symlink(text, leaf.path)
                leaf.staged = leaf.path
            elif not os.path.islink(target) and os.path.isdir(target):
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
            elif not os.path.islink(target) or os.readlink(target) != text:
                unit.staged = self._staging.path_for(target)
                unit.path = target
                os.symlink(text, unit.staged)
                leaf.staged = unit.staged
        except OSError as error:
            position.wait_for(Step.ENDED)
            yield self._ledger.fail(leaf.source, target, reason_of(error), unit)


def _add_permissions(path: bytes, wanted: int) -> int:
    """Add bits to a mode, and return those that it lacked. Raises OSError."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    lacking = wanted & ~mode
    if lacking:
        os.chmod(path, mode | lacking)
    return lacking
