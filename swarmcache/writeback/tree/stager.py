"""Writes the sources of a recursive copy under temporary names.

A *leaf* is a file or link. A *unit* is what one rename will publish: a new directory, or a leaf in
an existing one. A *marker* is a small leaf that may declare other files complete.

Small leaves are written side by side. Entries are admitted to the ledger one at a time, and their
results are recorded in the same order. So the files that a failure withholds do not depend on which
write ends first.

With ``--update``, a file that is up to date is not staged, but still takes part in the validation.
Its source is examined again in its turn, so a log that has grown since the listing is copied after
all. Otherwise a marker could arrive without the log lines that the job wrote before it. The turn of
a settled file (``settled.py``) comes after the listed ones of its size.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import closing, suppress
from functools import partial

from swarmcache.engine.client.files.source import is_directory, lexists
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import Cancelled, check_cancelled, current_names
from swarmcache.errors import CopyFailed
from swarmcache.writeback.captures import Capture, capture
from swarmcache.writeback.file import FileCopy
from swarmcache.writeback.link_targets import (
    DANGLING,
    LINKED,
    ONLY_IN_CACHE,
    is_other_link,
    lasting_text,
    leads_into_ended_job,
    leads_to,
    leads_to_input_without_original,
)
from swarmcache.writeback.logic.late_entries import Change, File, is_within, may_copy, parents
from swarmcache.writeback.pipeline import OrderedWrites, Position, Step
from swarmcache.writeback.replica import Written
from swarmcache.writeback.session import CopyOutcome, Run
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES, change_of, is_log, may_be_marker
from swarmcache.writeback.target import TAKEN
from swarmcache.writeback.tree.entries import Entry, Paths
from swarmcache.writeback.tree.ledger import Directory, Leaf, Ledger, Unit
from swarmcache.writeback.tree.listing import entry_of_settled
from swarmcache.writeback.tree.publishing import is_real_directory
from swarmcache.writeback.tree.settled import Settled, changed_among
from swarmcache.writeback.tree.staging import Staging
from swarmcache.writeback.updates import is_up_to_date, notes_on_skip, status_of

# The directory may be the only lasting copy of a job's data, so this must not suggest a removal.
LINK_OVER_DIRECTORY = (
    "Is a directory, but the source is a link; to copy the link, first rename the directory"
)


class Stager:
    """Stages the entries of one pass, and enters them in its ledger.

    Methods yield the failures, and a note for each entry that needs no copy.
    ``from_start``: the real targets of the first pass. ``owed``: those that have yet to arrive.
    ``targets``: for ``--update``, the status of those that exist.
    """

    def __init__(
        self,
        run: Run,
        ledger: Ledger,
        staging: Staging,
        from_start: Set[bytes],
        owed: Set[bytes],
        targets: Mapping[bytes, os.stat_result],
    ) -> None:
        self._run = run
        self._ledger = ledger
        self._staging = staging
        self._from_start = from_start
        self._owed = owed
        self._targets = targets
        self._entered: dict[Paths, Directory] = {}
        self._cancelled: list[bytes] = []  # the real targets of leaves
        self._linked: set[bytes] = set()  # likewise, of the links whose targets stay

    def stage(
        self, entries: list[Entry], settled: Settled, on_listed: Callable[[list[Entry]], None]
    ) -> Iterator[CopyOutcome]:
        """Stage a listing: first what is owed, before it changes again, and then small files.

        ``settled`` loses the files that need an entry after all, and ``on_listed`` gets those.
        """
        above_owed = {directory for path in self._owed for directory in parents(path)}

        def rank(entry: Entry) -> tuple[bool, bool]:
            path = entry.paths.real_target
            is_urgent = path in above_owed or is_within(path, self._owed)
            return not is_urgent, _is_large(None if entry.is_directory else entry.status)

        entries = sorted(entries, key=rank)
        if settled:  # only in a first pass, where nothing is owed
            for is_large in (False, True):
                yield from self._stage_all([each for each in entries if rank(each)[1] == is_large])
                unsettled = self._take_unsettled(settled, is_large=is_large)
                on_listed(unsettled)
                yield from self._stage_all(unsettled)
        else:
            yield from self._stage_all(entries)
        self._ledger.forget(self._linked)

    def _stage_all(self, entries: list[Entry]) -> Iterator[CopyOutcome]:
        def stage(entry: Entry, position: Position) -> list[CopyOutcome]:
            return list(self._stage_entry(entry, position))

        with closing(OrderedWrites(stage, entries).results()) as results:
            for failures in results:
                yield from failures

    def _take_unsettled(self, settled: Settled, *, is_large: bool) -> list[Entry]:
        """Take the small or large files that have changed, or whose directory is new after all."""
        kept, unsettled = {}, []
        for paths in filter(self._entered.__contains__, settled):
            statuses = settled[paths].statuses.items()
            due = {name: status for name, status in statuses if _is_large(status) == is_large}
            if self._entered[paths].unit is None:
                kept[paths] = due
            else:
                unsettled += [(paths, name) for name in due]

        unsettled += changed_among(kept)
        return [
            entry_of_settled(self._entered[paths].entry, name, settled[paths].statuses.pop(name))
            for paths, name in sorted(unsettled)
        ]

    def record_settled(self, settled: Settled, on_listed: Callable[[list[Entry]], None]) -> None:
        """Enter the files that were still settled in their turn in the ledger, as skipped."""
        for paths in filter(self._entered.__contains__, settled):
            parent = self._entered[paths]
            statuses = settled[paths].statuses
            entries = [entry_of_settled(parent.entry, *file) for file in statuses.items()]
            on_listed(entries)

            for entry, status in zip(entries, statuses.values(), strict=True):
                self._ledger.listed[entry.paths.source] = status
                leaf = self._add_leaf(entry, status, parent)
                leaf.written = _record_of_skip(leaf, self._targets[entry.paths.real_target])
                leaf.unit.files.append(leaf.written)

    def _stage_entry(self, entry: Entry, position: Position) -> Iterator[CopyOutcome]:
        position.wait_for(Step.ADMITTED)
        if not position.overlaps:
            self._unstage_cancelled()
        if entry.parent and entry.parent not in self._entered:  # that directory has failed
            return

        parent = self._entered[entry.parent] if entry.parent else None
        if entry.skip_note:
            yield CopyOutcome(entry.paths.source, entry.paths.target, notes=[entry.skip_note])
        elif entry.is_directory:
            yield from self._stage_directory(entry, parent, position)
        else:
            yield from self._stage_leaf(entry, parent, position)

    def _unstage_cancelled(self) -> None:
        """Undo the leaves that were cancelled when an earlier one gave way."""
        while self._cancelled:
            leaf = self._ledger.leaves.pop(self._cancelled.pop())
            if not leaf.unit.is_directory:
                self._ledger.units.remove(leaf.unit)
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
                self._entered[paths] = self._directory(entry, parent)
                return
            except OSError as error:
                reason = reason_of(error)

        # Another source may have staged the directory.
        holder = self._ledger.directories.get(paths.real_target, parent)
        unit = holder.unit if holder else None
        position.wait_for(Step.ENDED)
        yield self._ledger.fail(paths.source, paths.target, reason, unit)

    def _directory(self, entry: Entry, parent: Directory | None) -> Directory:
        """Find a directory of the destination, or stage a new one. Raises OSError."""
        source, target, real_source, real_target = entry.paths
        if real_target in self._ledger.directories:
            return self._ledger.directories[real_target]
        if real_target in self._ledger.leaves:
            raise OSError(errno.EEXIST, TAKEN)

        status = entry.status
        assert status is not None
        mode, _ = self._run.modes.of(real_source, status)  # its files have the note
        closed = ~mode & stat.S_IRWXU

        path = target.rstrip(b"/") or target
        unit = parent.unit if parent else None
        if parent is not None and unit is not None:
            path = os.path.join(parent.path, os.path.basename(target))
            os.mkdir(path, mode | stat.S_IRWXU)
        elif not lexists(path) or (entry.replaces_link and os.path.islink(path)):
            unit = Unit(source, target, status, path, self._staging.path_for(path))
            unit.replaces_link = entry.replaces_link
            path = unit.staged
            os.mkdir(path, mode | stat.S_IRWXU)
            self._ledger.units.append(unit)
        elif not self._can_merge(path, follow=target == self._ledger.destination):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        elif closed:  # an earlier copy may have removed these bits
            closed = _add_permissions(path, closed)

        directory = Directory(source, target, status, path, unit, closed, entry)
        self._ledger.directories[real_target] = directory
        return directory

    @staticmethod
    def _can_merge(path: bytes, *, follow: bool) -> bool:
        return is_directory(path) if follow else is_real_directory(path, current_names())

    def _stage_leaf(
        self, entry: Entry, parent: Directory | None, position: Position
    ) -> Iterator[CopyOutcome]:
        """Stage a file or link. Without a ``parent``, the user has named it."""
        source, target, real_source, real_target = entry.paths
        status = entry.status
        if status is None:
            position.wait_for(Step.ENDED)
            if entry.is_gone:
                if not entry.is_named_link:  # no marker waits for a link that dangles
                    self._ledger.missing = self._ledger.missing or source
                yield self._ledger.skip(source, target, entry.error)
            else:
                yield self._ledger.fail(
                    source, target, entry.error, parent.unit if parent else None
                )
            return

        self._ledger.listed[source] = status
        is_file = stat.S_ISREG(status.st_mode)
        earlier = self._ledger.leaves.get(real_target)
        has_other_source = earlier is not None and earlier.entry.paths.real_source != real_source
        if not is_file and not stat.S_ISLNK(status.st_mode):
            yield self._ledger.skip(source, target, "is neither a file nor a directory")
        elif real_target in self._ledger.directories or has_other_source:
            yield self._ledger.skip(source, target, TAKEN)
        elif earlier is None:
            leaf = self._add_leaf(entry, status, parent)
            try:
                if is_file:
                    yield from self._stage_file(leaf, position)
                else:
                    yield from self._stage_link(leaf, position)
            except Cancelled:
                self._cancelled.append(real_target)
                raise

    def _add_leaf(self, entry: Entry, status: os.stat_result, parent: Directory | None) -> Leaf:
        """Record a file or link. Outside a new directory, it is a unit of its own."""
        source, target, _, real_target = entry.paths
        if parent is not None and parent.unit is not None:
            path = os.path.join(parent.path, os.path.basename(target))
            unit = parent.unit
        else:
            path = target
            unit = Unit(source, target, status, is_named=parent is None)
            self._ledger.units.append(unit)
        unit.newest_ns = max(unit.newest_ns, status.st_mtime_ns)

        facts = File(
            status.st_mtime_ns,
            may_be_marker=may_be_marker(source, status),
            suggests_checkpoint=entry.suggests_checkpoint,
            is_fresh=entry.is_fresh,
            is_from_start=real_target in self._from_start,
        )
        leaf = Leaf(source, target, status, path, unit, entry, facts)
        self._ledger.leaves[real_target] = leaf
        return leaf

    def _accepts(self, leaf: Leaf, status: os.stat_result) -> bool:
        if status.st_size == leaf.status.st_size == 0:  # at most touched
            return True

        facts = leaf.facts._replace(change=change_of(leaf.source, leaf.status, status))
        is_retry = not leaf.entry.capture and is_within(leaf.entry.paths.real_target, self._owed)
        return may_copy(facts, is_retry=is_retry)

    def _write(self, leaf: Leaf, copy: FileCopy) -> Written | None:
        if self._ledger.withheld_by(leaf.unit):
            return None
        if leaf.unit.is_directory:  # the directory has a temporary name, so the file needs none
            return copy.stage_at(leaf.path)

        written = copy.stage(leaf.path, self._staging.path_for)
        return _record_of_skip(leaf, copy.kept) if copy.kept else written

    def _skipped(self, leaf: Leaf) -> Written | None:
        """The record of a file that ``--update`` skips without opening it."""
        there = self._targets.get(leaf.entry.paths.real_target)
        if there is None or leaf.unit.is_directory or not is_up_to_date(leaf.status, there):
            return None

        check_cancelled()

        # The job may have written the file between its listing and that of a marker for it.
        present = status_of(leaf.source, follow=leaf.entry.follows_source)
        if change_of(leaf.source, leaf.status, present) not in (Change.NONE, Change.REMOVED):
            return None
        return _record_of_skip(leaf, there)

    def _stage_file(self, leaf: Leaf, position: Position) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        follow = leaf.entry.follows_target
        number = next(self._run.file_numbers)
        new_copy = partial(FileCopy, self._run, position, number, leaf.source, leaf.target)

        position.admit(leaf.status.st_size)
        copy = new_copy(follow=follow, accepts=partial(self._accepts, leaf))
        written = self._skipped(leaf) or self._write(leaf, copy)
        if _has_moved_on(leaf, copy) and leaf.entry.capture:
            copy = new_copy(follow=follow, capture=leaf.entry.capture)
            written = self._write(leaf, copy)
        leaf.staged = written.staged if written else b""

        position.wait_for(Step.ENDED)
        if copy.is_same_file and _is_second_name(leaf):
            yield self._leave_linked(leaf)
            return

        cause = self._ledger.withheld_by(unit)  # an earlier file may have failed meanwhile
        if cause:
            unit.lacks = cause
            return

        if written is None:
            if _has_moved_on(leaf, copy):
                leaf.miss()
            elif not copy.source_grew or is_log(leaf.source):
                self._ledger.fail(leaf.source, leaf.target, copy.outcome.error, unit)
                yield copy.outcome
            else:
                self._ledger.note_growth(leaf, copy.outcome.error)
            return

        leaf.written = written
        unit.files.append(written)
        if not unit.is_directory:
            unit.path = written.path
            unit.staged = written.staged

    def _stage_link(self, leaf: Leaf, position: Position) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        position.admit(leaf.status.st_size)
        link = leaf.entry.capture or capture(leaf.source, leaf.status)
        if link is None or not self._accepts(leaf, link.status):
            leaf.miss()
            return

        if leaf.entry.link_end and not os.path.lexists(leaf.entry.link_end):
            leaf.miss()
            return

        try:
            text = leaf.entry.link_text or self._lasting_text(leaf.entry, link)
            if not unit.is_directory:
                yield from self._stage_link_over_target(leaf, link.content, text, position)
            elif text:
                os.symlink(text, leaf.path)
                leaf.staged = leaf.path
            else:
                yield self._leave_out_link_into_cache(leaf, position)
        except OSError as error:
            position.wait_for(Step.ENDED)
            yield self._ledger.fail(leaf.source, leaf.target, reason_of(error), unit)

    def _lasting_text(self, entry: Entry, link: Capture) -> bytes:
        return lasting_text(link, entry.paths.real_source, entry.real_top, self._run.modes)

    def _leave_out(self, leaf: Leaf, reason: str, position: Position) -> CopyOutcome:
        """Report a link that cannot be copied. No data is missing, so it withholds nothing."""
        position.wait_for(Step.ENDED)
        self._linked.add(leaf.entry.paths.real_target)
        return self._ledger.skip(leaf.source, leaf.target, reason)

    def _leave_out_link_into_cache(self, leaf: Leaf, position: Position) -> CopyOutcome:
        """That is an error unless it leads to an input, since a job's results may be behind it."""
        if not leads_to_input_without_original(leaf.entry.paths.real_source, self._run.modes):
            return self._leave_out(leaf, ONLY_IN_CACHE, position)
        position.wait_for(Step.ENDED)
        return self._leave_linked(leaf, ONLY_IN_CACHE)

    def _stage_link_over_target(
        self, leaf: Leaf, own_text: bytes, text: bytes, position: Position
    ) -> Iterator[CopyOutcome]:
        """Stage a link for an existing directory, unless its target must stay. Raises OSError.

        ``own_text``: that of the source. ``text``: that of its copy, if it can have one.
        """
        _, target, real_source, real_target = leaf.entry.paths

        current_names().enter(os.path.dirname(target))
        with suppress(FileNotFoundError):
            there = os.lstat(target)
            if stat.S_ISLNK(there.st_mode) and os.readlink(target) == text:
                return

            is_linked = any(
                leads_to(each, real_source, real_target, there, self._run.modes)
                for each in {own_text, text or own_text}
            )
            if is_linked or leads_into_ended_job(own_text, real_source):
                position.wait_for(Step.ENDED)
                yield self._leave_linked(leaf, LINKED if is_linked else DANGLING)
                return
            if stat.S_ISDIR(there.st_mode):  # as from a copy that followed it
                yield self._leave_out(leaf, LINK_OVER_DIRECTORY, position)
                return

        if not text:
            yield self._leave_out_link_into_cache(leaf, position)
            return

        unit = leaf.unit
        unit.staged = self._staging.path_for(target)
        unit.path = target
        os.symlink(text, unit.staged)
        leaf.staged = unit.staged

    def _leave_linked(self, leaf: Leaf, note: str = LINKED) -> CopyOutcome:
        """Count a link as copied although it is not, such as one to its own target."""
        self._linked.add(leaf.entry.paths.real_target)
        return CopyOutcome(leaf.source, leaf.target, notes=[note])


def _is_large(status: os.stat_result | None) -> bool:
    return status is not None and status.st_size > MARKER_MAX_BYTES


def _has_moved_on(leaf: Leaf, copy: FileCopy) -> bool:
    """Whether a copy has failed only because the job has written a later version.

    A job may overwrite a small file at any moment. Its capture, in this pass or the next, is whole.
    """
    is_still_small = copy.changed_to is not None and copy.changed_to.st_size <= MARKER_MAX_BYTES
    is_small = leaf.status.st_size <= MARKER_MAX_BYTES
    return copy.source_moved_on or (is_small and is_still_small)


def _record_of_skip(leaf: Leaf, there: os.stat_result) -> Written:
    """The record of a file that ``--update`` skips. The later steps treat it as identical."""
    notes = notes_on_skip(leaf.status, there)
    outcome = CopyOutcome(leaf.source, leaf.target, leaf.status.st_size, notes=notes)
    return Written(outcome, leaf.target, b"", there, leaf.status, digest=None)


def _is_second_name(leaf: Leaf) -> bool:
    """Whether a source that is the same file as its target is a symbolic or hard link to it.

    Otherwise the copy must fail, because a script that then removed the source would lose the file.
    """
    paths = leaf.entry.paths
    is_hard_link = leaf.status.st_nlink > 1 and paths.real_source != paths.real_target
    return is_hard_link or is_other_link(paths.source, paths.target)


def _add_permissions(path: bytes, wanted: int) -> int:
    """Add bits to a mode, and return those that it lacked. Raises OSError."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    lacking = wanted & ~mode
    if lacking:
        os.chmod(path, mode | lacking)
    return lacking
