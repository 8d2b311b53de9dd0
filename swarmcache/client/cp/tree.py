"""``swarmcache cp -r``: stages all sources on the file server, and then publishes them.

A *unit* is what one rename publishes: a new directory with all below it, or a file or link in an
existing directory. Any file or link could be a marker that points to what is missing. So after a
failure, only those complete new directories are published whose files are all older than the
source that failed. A binary file that merely grows, and is not named like a checkpoint, withholds
less: see ``core/finished_results.py``.

As with ``cp -r``, links in the tree are copied as links, and existing directories are merged. A
link named on the command line is followed, as source or destination. A link below it is not,
because another user may have planted it.

Invariant: no file or link is published before all data of the command is on the file server,
except for the finished results beside such a file.
"""

from __future__ import annotations

import errno
import math
import os
import stat
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from swarmcache.base.paths import is_within
from swarmcache.client.calls.threads import check_cancelled, current_names
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.deferred_signals import deferred_signals
from swarmcache.client.cp.file import FileCopy
from swarmcache.client.cp.publication import (
    Publication,
    is_real_directory,
    newest_file,
    publication_key,
    sync,
)
from swarmcache.client.cp.replica import Written, offer_published
from swarmcache.client.cp.run import CopyOutcome, CopyProgress, Run
from swarmcache.client.cp.source_changes import (
    GROWN,
    MARKER_MAX_BYTES,
    History,
    has_grown,
    is_log,
    is_rewritten,
    may_be_marker,
    names_checkpoint,
    outdated,
    wait_for_writers,
)
from swarmcache.client.cp.staging import Staging
from swarmcache.client.cp.target import LATER_MTIME, TAKEN, real_place
from swarmcache.client.cp.temp_files import remove_staging
from swarmcache.client.files.source import is_directory, lexists, real_path_of
from swarmcache.client.files.transient import is_transient
from swarmcache.core import finished_results

_GROWING = "it is still being written, and is not a log"


class _Paths(NamedTuple):
    """A source and its target, as the user would name them and as real paths."""

    source: bytes
    target: bytes
    real_source: bytes
    real_target: bytes

    def below(self, name: bytes) -> _Paths:
        """The paths of an entry of this directory."""
        return _Paths(
            os.path.join(self.source, name),
            os.path.join(self.target, name),
            os.path.join(self.real_source, name),
            os.path.join(self.real_target, name),
        )


@dataclass(slots=True)
class _Unit:
    """What one rename publishes: a new directory, or a file or link in an existing one.

    ``staged``: empty if nothing is to be renamed. ``lacks``: a source in it that failed.
    ``newest_ns``: the latest mtime of its files and links.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes = b""  # ``target`` after a link that the user named
    staged: bytes = b""
    files: list[Written] = field(default_factory=list)
    lacks: bytes = b""
    newest_ns: int = 0
    is_named: bool = False  # by the user
    published: bool = False

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def key(self) -> tuple[int, int, int]:
        return publication_key(self.status, self.newest_ns)


@dataclass(slots=True)
class _Directory:
    """A directory of the destination, at ``path`` for now. ``unit``: the new one that holds it.

    ``closed``: the owner's permissions that the source lacks, which are removed after the copy.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: _Unit | None
    closed: int


@dataclass(slots=True)
class _Leaf:
    """A file or link of the destination. In a new directory, it is at ``path`` for now."""

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: _Unit
    real_source: bytes


class TreeCopy:
    """One recursive copy.

    ``pairs``: each source with its target. ``destination``: the path that the user named.
    """

    def __init__(self, run: Run, pairs: list[tuple[bytes, bytes]], destination: bytes) -> None:
        self._run = run
        self._pairs = list(dict.fromkeys(pairs))
        self._destination = destination
        self._staging = Staging()
        self._units: list[_Unit] = []
        self._directories: dict[bytes, _Directory] = {}  # by real path, parents first
        self._leaves: dict[bytes, _Leaf] = {}  # by real path
        self._growing: set[bytes] = set()  # the sources that grow and are not logs
        self._done: set[tuple[bytes, bytes]] = set()  # sources with their targets
        self._deferred: dict[tuple[bytes, bytes], _Unit | None] = {}  # to the second listing
        self._listed: dict[bytes, os.stat_result] = {}  # the first status of each file and link
        self._listed_first: set[bytes] = set()
        self._files = 0
        self._failed = b""  # the first source whose data is missing
        self._failed_ns = math.inf  # the earliest mtime of such a source
        self._missing = b""  # a named source that does not exist
        self._publishing = False
        self._unregistered: deque[Written] | None = None  # once the publication has ended

    def copy(self) -> Iterator[CopyOutcome]:
        """Yield an outcome for each file and each failure."""
        run = self._run
        show_progress = run.on_progress

        def on_progress(progress: CopyProgress) -> None:
            self._staging.keep_alive()
            show_progress(progress)

        run.on_progress = on_progress
        run.abandoned = self._abandoned

        publishing = ExitStack()
        try:
            yield from self._stage()
            run.close()
            yield from self._check_sources()
            yield from self._withhold_unfinished()
            failures = self._seal()

            self._publishing = True
            on_renamed = publishing.enter_context(deferred_signals())
            check_cancelled()  # for the last time: half a publication is worse than a whole one
            failures += self._publish(on_renamed)
        finally:
            with publishing:
                self._staging.close()
                unclosed = self._close_directories()

        published = [file for unit in self._units if unit.published for file in unit.files]
        self._unregistered = deque(published)
        yield from failures + unclosed
        if self._staging.notes:
            yield CopyOutcome(self._pairs[0][0], self._destination, notes=self._staging.notes)

        while self._unregistered:
            if run.register:
                offer_published(run, self._unregistered[0])
            yield self._unregistered.popleft().outcome

    def _abandoned(self, reason: str) -> list[CopyOutcome]:
        """The remaining outcomes if the copy is stuck now. Called in the caller's thread."""
        if self._unregistered is not None:
            why = reason if self._run.register else ""
            return [replace(file.outcome, not_registered=why) for file in self._unregistered.copy()]
        if self._publishing:
            reason += "; the complete copies may still replace the destination"
        outcomes = [CopyOutcome(source, target, error=reason) for source, target in self._pairs]
        if self._staging:
            outcomes[0].notes.append("temporary files may remain there until the next copy")
        return outcomes

    # --- staging --------------------------------------------------------------------------------

    def _stage(self) -> Iterator[CopyOutcome]:
        """Stage all sources, in two or three listings.

        A program may save a checkpoint meanwhile. A listing that follows the read of a marker
        finds what that points to. So small files go first, and a large one that was written since
        the first listing causes a third.
        """
        yield from self._list_and_stage(markers_only=True)
        self._listed_first = set(self._listed)

        yield from self._list_and_stage(markers_only=False)

        if any(map(self._is_late, self._written())):
            yield from self._list_and_stage(markers_only=False)

    def _list_and_stage(self, *, markers_only: bool) -> Iterator[CopyOutcome]:
        for source, target in self._pairs:
            yield from self._stage_source(source, target, markers_only=markers_only)

    def _written(self) -> list[Written]:
        return [file for unit in self._units for file in unit.files]

    def _is_late(self, file: Written) -> bool:
        """Whether a source has appeared or was rewritten since the first listing."""
        source = file.outcome.source
        is_new = source not in self._listed_first
        return is_new or is_rewritten(self._listed[source], file.source_status)

    def _check_sources(self) -> Iterator[CopyOutcome]:
        """Report the sources that were removed, have grown or were overwritten during the copy."""
        for (source, target), unit in self._deferred.items():
            if (source, target) not in self._done:
                yield self._fail(source, target, "it was removed during the copy", unit)

        files = [(file, unit) for unit in self._units for file in unit.files]
        wait_for_writers((file.outcome.source, file.source_status) for file, _ in files)

        histories = []
        for file, unit in files:
            history = self._history_of(file)
            histories.append(history)
            if not has_grown(history.read, history.last):
                continue

            outcome = file.outcome
            if is_log(outcome.source):
                outcome.note(GROWN)
            else:
                self._note_growth(outcome.source, outcome.destination, unit)
                yield CopyOutcome(outcome.source, outcome.destination, error=_GROWING)

        for position in outdated(histories):
            file, unit = files[position]
            reason = "it was overwritten during the copy"
            yield self._fail(file.outcome.source, file.outcome.destination, reason, unit)

    def _history_of(self, file: Written) -> History:
        source = file.outcome.source
        try:
            last_status = os.stat(source)
        except OSError:  # its copy is complete, so a removal does no harm
            last_status = file.source_status
        return History(self._listed[source], file.source_status, last_status)

    def _stage_source(
        self, source: bytes, target: bytes, *, markers_only: bool
    ) -> Iterator[CopyOutcome]:
        """Stage what is not yet staged of a source that the user has named."""
        if (source, target) in self._done:
            return

        if not is_directory(source):
            paths = _Paths(source, target, real_path_of(source), real_path_of(target))
            yield from self._stage_leaf(paths, None, markers_only=markers_only)
            return

        real_source = real_path_of(source)
        if os.path.commonpath([real_path_of(target), real_source]) == real_source:
            yield self._fail(source, target, "a directory cannot be copied into itself", None)
            return

        real_target = real_place(target.rstrip(b"/") or target, follow=target == self._destination)
        top = _Paths(source, target, real_source, real_target)
        yield from self._stage_tree(top, markers_only=markers_only)

    def _stage_tree(self, top: _Paths, *, markers_only: bool) -> Iterator[CopyOutcome]:
        """Stage a directory and all below it, depth first and in the order of the names."""
        waiting: list[tuple[_Paths, _Directory | None]] = [(top, None)]
        while waiting:
            paths, parent = waiting.pop()
            try:
                entries = _sorted_entries(paths.source)
                directory = self._directory(paths, parent)
            except OSError as error:
                # An earlier listing may have staged the directory.
                holder = self._directories.get(paths.real_target, parent)
                unit = holder.unit if holder else None
                yield self._fail(paths.source, paths.target, reason_of(error), unit)
                continue

            subdirectories = []
            for name, is_subdirectory in entries:
                check_cancelled()
                child = paths.below(name)
                if is_transient(name) or (child.source, child.target) in self._done:
                    continue

                if is_subdirectory:
                    subdirectories.append((child, directory))
                else:
                    yield from self._stage_leaf(child, directory, markers_only=markers_only)
            waiting += reversed(subdirectories)

    def _directory(self, paths: _Paths, parent: _Directory | None) -> _Directory:
        """Find a directory of the destination, or stage a new one. Raises OSError."""
        source, target, real_source, real_target = paths
        if real_target in self._directories:
            return self._directories[real_target]
        if real_target in self._leaves:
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
            unit = _Unit(source, target, status, path, self._staging.path_for(path))
            path = unit.staged
            os.mkdir(path, mode | stat.S_IRWXU)
            self._units.append(unit)
        elif not self._can_merge(path, follow=target == self._destination):
            raise OSError(errno.EEXIST, os.strerror(errno.EEXIST))
        elif closed:  # an earlier copy may have removed these bits
            closed = _add_permissions(path, closed)

        directory = _Directory(source, target, status, path, unit, closed)
        self._directories[real_target] = directory
        return directory

    @staticmethod
    def _can_merge(path: bytes, *, follow: bool) -> bool:
        return is_directory(path) if follow else is_real_directory(path, current_names())

    def _stage_leaf(
        self, paths: _Paths, parent: _Directory | None, *, markers_only: bool
    ) -> Iterator[CopyOutcome]:
        """Stage a file or link. Without a ``parent``, the user has named it."""
        source, target, real_source, real_target = paths
        is_named = parent is None
        unit = parent.unit if parent else None

        try:
            status = os.stat(source, follow_symlinks=is_named)
        except (OSError, ValueError) as error:
            if is_named and isinstance(error, FileNotFoundError | ValueError):
                self._missing = self._missing or source
                yield self._skip(source, target, reason_of(error))
            elif not markers_only:
                yield self._fail(source, target, reason_of(error), unit)
            return

        self._listed.setdefault(source, status)
        is_file = stat.S_ISREG(status.st_mode)
        if markers_only and is_file and status.st_size > MARKER_MAX_BYTES:
            self._deferred[source, target] = unit
            return

        earlier = self._leaves.get(real_target)
        has_other_source = earlier is not None and earlier.real_source != real_source
        if not is_file and not stat.S_ISLNK(status.st_mode):
            yield self._skip(source, target, "is neither a file nor a directory")
        elif real_target in self._directories or has_other_source:
            yield self._skip(source, target, TAKEN)
        elif earlier is None:
            leaf = self._add_leaf(paths, status, parent)
            if is_file:
                yield from self._stage_file(leaf, follow=is_named)
            else:
                yield from self._stage_link(leaf)

    def _add_leaf(self, paths: _Paths, status: os.stat_result, parent: _Directory | None) -> _Leaf:
        """Record a file or link. Outside a new directory, it is a unit of its own."""
        source, target, real_source, real_target = paths
        self._done.add((source, target))

        if parent is not None and parent.unit is not None:
            path = os.path.join(parent.path, os.path.basename(target))
            unit = parent.unit
        else:
            path = target
            unit = _Unit(source, target, status, is_named=parent is None)
            self._units.append(unit)
        unit.newest_ns = max(unit.newest_ns, status.st_mtime_ns)

        leaf = _Leaf(source, target, status, path, unit, real_source)
        self._leaves[real_target] = leaf
        return leaf

    def _stage_file(self, leaf: _Leaf, *, follow: bool) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        cause = self._withheld_by(unit)
        if cause:
            unit.lacks = cause
            return

        copy = FileCopy(self._run, self._files, leaf.source, leaf.target, follow=follow)
        self._files += 1
        if unit.is_directory:  # the directory has a temporary name, so the file needs none
            written = copy.stage(leaf.path, lambda _: leaf.path)
        else:
            written = copy.stage(leaf.path, self._staging.path_for)

        if written is None:
            if copy.source_grew and not is_log(leaf.source):
                self._note_growth(leaf.source, leaf.target, unit)
            else:
                self._fail(leaf.source, leaf.target, copy.outcome.error, unit)
            yield copy.outcome
            return

        unit.files.append(written)
        if unit.is_directory:
            written.path = leaf.target
        else:
            unit.path = written.path
            unit.staged = written.staged

    def _stage_link(self, leaf: _Leaf) -> Iterator[CopyOutcome]:
        unit = leaf.unit
        target = leaf.target
        try:
            text = os.readlink(leaf.source)
            if unit.is_directory:
                os.symlink(text, leaf.path)
            elif not os.path.islink(target) and os.path.isdir(target):
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
            elif not os.path.islink(target) or os.readlink(target) != text:
                unit.staged = self._staging.path_for(target)
                unit.path = target
                os.symlink(text, unit.staged)
        except OSError as error:
            yield self._fail(leaf.source, target, reason_of(error), unit)

    def _skip(self, source: bytes, target: bytes, error: str) -> CopyOutcome:
        """Report a source, and do not try it again."""
        self._done.add((source, target))
        return CopyOutcome(source, target, error=error)

    def _fail(self, source: bytes, target: bytes, error: str, unit: _Unit | None) -> CopyOutcome:
        """Report a source whose data is missing, which withholds what may refer to it."""
        self._failed = self._failed or source

        listed = self._listed.get(source)
        mtime_ns = listed.st_mtime_ns if listed else -math.inf
        self._failed_ns = min(self._failed_ns, mtime_ns)

        if unit is not None:
            unit.lacks = unit.lacks or source
        return self._skip(source, target, error)

    def _withheld_by(self, unit: _Unit) -> bytes:
        """The failed source because of which a unit is not published, if any."""
        if unit.lacks:
            return unit.lacks
        if unit.is_directory:
            return self._failed if unit.newest_ns >= self._failed_ns else b""
        if self._failed:
            return self._failed

        # A job that is cut short often lacks one of its results, which must not cost it the others.
        is_named_marker = unit.is_named and unit.status.st_size <= MARKER_MAX_BYTES
        return self._missing if is_named_marker else b""

    # --- growing files --------------------------------------------------------------------------

    def _note_growth(self, source: bytes, target: bytes, unit: _Unit) -> None:
        """Record a growing file that is not a log. One of a checkpoint is a failure like any."""
        named_source, named_target = next(
            pair for pair in self._pairs if is_within(source, pair[0])
        )
        names = [os.path.basename(real_path_of(path)) for path in (named_source, named_target)]
        if any(map(names_checkpoint, [*names, source.removeprefix(named_source)])):
            self._fail(source, target, _GROWING, unit)
        else:
            self._growing.add(source)

    def _withhold_unfinished(self) -> Iterator[CopyOutcome]:
        """Take the growing files out of the publication, with all that may belong to them."""
        if not self._growing:
            return
        growing = {
            real: leaf for real, leaf in self._leaves.items() if leaf.source in self._growing
        }
        if self._failed:
            for leaf in growing.values():
                self._fail(leaf.source, leaf.target, _GROWING, leaf.unit)
            return

        entries = {real: _entry_of(leaf) for real, leaf in self._leaves.items()}
        new_directories = {real for real, directory in self._directories.items() if directory.unit}
        withheld = finished_results.withheld(entries, new_directories, growing.keys())

        for real in sorted(withheld):
            if withheld.isdisjoint(finished_results.parents(real)):
                yield from self._withhold(self._leaves.get(real) or self._directories[real])
        self._forget(withheld)

    def _withhold(self, entry: _Leaf | _Directory) -> Iterator[CopyOutcome]:
        """Withhold a unit, or remove a part of a new directory from its staged copy."""
        unit = entry.unit
        assert unit is not None
        is_growing = entry.source in self._growing  # it has its outcome already
        cause = entry.source if is_growing else min(self._growing)
        if entry.target == unit.target:
            if unit.staged or is_growing:  # otherwise the destination is identical
                unit.lacks = cause
            return

        try:
            if isinstance(entry, _Directory):
                remove_staging(entry.path)
            else:
                with suppress(FileNotFoundError):  # a failed copy removes its file
                    os.unlink(entry.path)
        except OSError as error:
            yield self._fail(entry.source, entry.target, reason_of(error), unit)
            return
        if not is_growing:
            yield _withheld(entry.source, entry.target, cause)

    def _forget(self, withheld: set[bytes]) -> None:
        """Drop the records of what the new directories no longer contain."""

        def is_kept(real: bytes) -> bool:
            return withheld.isdisjoint([real, *finished_results.parents(real)])

        self._directories = {
            real: directory for real, directory in self._directories.items() if is_kept(real)
        }
        kept = {leaf.target for real, leaf in self._leaves.items() if is_kept(real)}
        for unit in self._units:
            if unit.is_directory:
                unit.files = [file for file in unit.files if file.outcome.destination in kept]

    # --- publication ----------------------------------------------------------------------------

    def _seal(self) -> list[CopyOutcome]:
        """Give the new directories the mtimes of their sources, and sync them."""
        failures = []
        for directory in self._directories.values():
            unit = directory.unit
            if unit is None or unit.lacks:
                continue
            check_cancelled()

            status = directory.status
            with suppress(OSError):  # the files have a note if times cannot be set
                os.utime(directory.path, ns=(status.st_atime_ns, status.st_mtime_ns))

            try:
                sync(directory.path)
            except OSError as error:
                reason = reason_of(error)
                failures.append(self._fail(directory.source, directory.target, reason, unit))
        return failures

    def _publish(self, on_progress: Callable[[], None]) -> list[CopyOutcome]:
        """Rename the units that are not withheld, and return the failures."""
        files = {file.staged: file for file in self._written()}

        def on_new_mtime(staged: bytes, status: os.stat_result) -> None:
            files[staged].status = status
            files[staged].outcome.notes.append(LATER_MTIME)

        publication = Publication(on_new_mtime, on_progress)
        newest = newest_file({unit.staged: unit.key for unit in self._units if unit.staged})

        failures = []
        for unit in sorted(self._units, key=lambda unit: unit.key):
            cause = self._withheld_by(unit) if unit.staged else unit.lacks
            if cause:
                if cause != unit.source:  # otherwise it has its outcome already
                    failures.append(_withheld(unit.source, unit.target, cause))
                continue

            try:
                if unit.staged:
                    publication.publish(unit.staged, unit.path, is_newest=unit.staged == newest)
                unit.published = True
            except OSError as error:
                reason = f"cannot rename the copy to the destination: {reason_of(error)}"
                failures.append(self._fail(unit.source, unit.target, reason, unit))

        try:
            publication.sync()
        except OSError as error:
            reason = f"cannot sync the directory after the final rename: {reason_of(error)}"
            failures.append(CopyOutcome(self._pairs[0][0], self._destination, error=reason))
        return failures

    def _close_directories(self) -> list[CopyOutcome]:
        """Remove the permissions that only the copy needed, children first."""
        failures = []
        for directory in reversed(self._directories.values()):
            is_in_place = directory.unit is None or directory.unit.published
            if not (directory.closed and is_in_place):
                continue

            try:
                mode = stat.S_IMODE(os.stat(directory.target).st_mode)
                os.chmod(directory.target, mode & ~directory.closed)
            except OSError as error:
                reason = reason_of(error)
                failures.append(CopyOutcome(directory.source, directory.target, error=reason))
        return failures


def _sorted_entries(directory: bytes) -> list[tuple[bytes, bool]]:
    """The names in a directory, each with whether it is a real directory. Raises OSError."""
    with os.scandir(directory) as listing:
        return sorted((entry.name, entry.is_dir(follow_symlinks=False)) for entry in listing)


def _add_permissions(path: bytes, wanted: int) -> int:
    """Add bits to a mode, and return those that it lacked. Raises OSError."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    lacking = wanted & ~mode
    if lacking:
        os.chmod(path, mode | lacking)
    return lacking


def _entry_of(leaf: _Leaf) -> finished_results.Entry:
    return finished_results.Entry(
        mtime_ns=leaf.status.st_mtime_ns,
        may_be_marker=may_be_marker(leaf.source, leaf.status),
        replaces=not leaf.unit.is_directory and lexists(leaf.target),
    )


def _withheld(source: bytes, target: bytes, cause: bytes) -> CopyOutcome:
    reason = f"withheld, because {os.fsdecode(cause)!r} was not copied"
    return CopyOutcome(source, target, error=reason)
