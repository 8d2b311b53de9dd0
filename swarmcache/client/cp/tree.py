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


@dataclass(slots=True)
class _Unit:
    """``staged``: empty if nothing is to be renamed. ``lacks``: a source in it that failed.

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
    """``pairs``: each source with its target. ``destination``: the path that the user named."""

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
        run, show = self._run, self._run.on_progress

        def on_progress(progress: CopyProgress) -> None:
            self._staging.keep_alive()
            show(progress)

        run.on_progress, run.abandoned = on_progress, self._abandoned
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
        files = [each for unit in self._units if unit.published for each in unit.files]
        self._unregistered = deque(files)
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
            return [replace(each.outcome, not_registered=why) for each in self._unregistered.copy()]
        if self._publishing:
            reason += "; the complete copies may still replace the destination"
        outcomes = [CopyOutcome(source, target, error=reason) for source, target in self._pairs]
        if self._staging:
            outcomes[0].notes.append("temporary files may remain there until the next copy")
        return outcomes

    # --- staging --------------------------------------------------------------------------------

    def _stage(self) -> Iterator[CopyOutcome]:
        """A program may save a checkpoint meanwhile. A listing that follows the read of a marker
        finds what that points to. So small files go first, and a large one that was written since
        the first listing causes a third."""
        for listing in range(3):
            if listing == 2 and not any(map(self._is_late, self._written())):
                return
            for source, target in self._pairs:
                yield from self._stage_source(source, target, markers_only=listing == 0)
            if listing == 0:
                self._listed_first = set(self._listed)

    def _written(self) -> list[Written]:
        return [each for unit in self._units for each in unit.files]

    def _is_late(self, file: Written) -> bool:
        source = file.outcome.source
        is_new = source not in self._listed_first
        return is_new or is_rewritten(self._listed[source], file.source_status)

    def _check_sources(self) -> Iterator[CopyOutcome]:
        for (source, target), unit in self._deferred.items():
            if (source, target) not in self._done:
                yield self._fail(source, target, "it was removed during the copy", unit)
        files = [(each, unit) for unit in self._units for each in unit.files]
        wait_for_writers((file.outcome.source, file.source_status) for file, _ in files)
        histories = []
        for file, unit in files:
            source, last = file.outcome.source, file.source_status
            with suppress(OSError):  # its copy is complete, so a removal does no harm
                last = os.stat(source)
            histories.append(History(self._listed[source], file.source_status, last))
            if has_grown(file.source_status, last):
                if is_log(source):
                    file.outcome.note(GROWN)
                else:
                    self._note_growth(source, file.outcome.destination, unit)
                    yield CopyOutcome(source, file.outcome.destination, error=_GROWING)
        for file, unit in map(files.__getitem__, outdated(histories)):
            reason = "it was overwritten during the copy"
            yield self._fail(file.outcome.source, file.outcome.destination, reason, unit)

    def _stage_source(
        self, source: bytes, target: bytes, *, markers_only: bool
    ) -> Iterator[CopyOutcome]:
        """Stage what is not yet staged of a source that the user has named."""
        if (source, target) in self._done:
            return
        if not is_directory(source):
            real = real_path_of(source), real_path_of(target)
            yield from self._stage_leaf(source, target, real, None, markers_only=markers_only)
            return
        within = real_path_of(source)
        if os.path.commonpath([real_path_of(target), within]) == within:
            yield self._fail(source, target, "a directory cannot be copied into itself", None)
            return
        follow = target == self._destination
        real = within, real_place(target.rstrip(b"/") or target, follow=follow)
        waiting: list[tuple[bytes, bytes, tuple[bytes, bytes], _Directory | None]]
        waiting = [(source, target, real, None)]
        while waiting:
            source, target, real, parent = waiting.pop()
            try:
                with os.scandir(source) as listing:
                    entries = sorted((e.name, e.is_dir(follow_symlinks=False)) for e in listing)
                directory = self._directory(source, target, real, parent)
            except OSError as error:
                yield self._fail(
                    source, target, reason_of(error), parent.unit if parent else None, real[1]
                )
                continue
            below = []
            for name, is_dir in entries:
                check_cancelled()
                pair = os.path.join(source, name), os.path.join(target, name)
                if is_transient(name) or pair in self._done:
                    continue
                reals = os.path.join(real[0], name), os.path.join(real[1], name)
                if is_dir:
                    below.append((*pair, reals, directory))
                else:
                    yield from self._stage_leaf(*pair, reals, directory, markers_only=markers_only)
            waiting += reversed(below)

    def _directory(
        self, source: bytes, target: bytes, reals: tuple[bytes, bytes], parent: _Directory | None
    ) -> _Directory:
        """Find a directory of the destination, or stage a new one. Raises OSError."""
        real_source, real = reals
        if real in self._directories:
            return self._directories[real]
        if real in self._leaves:
            raise OSError(errno.EEXIST, TAKEN)
        status = os.stat(source)
        mode, _ = self._run.modes.of(real_source, status)  # its files have the note
        closed = ~mode & stat.S_IRWXU
        path, unit = target.rstrip(b"/") or target, parent.unit if parent else None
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
            there = stat.S_IMODE(os.stat(path).st_mode)
            closed &= ~there
            if closed:
                os.chmod(path, there | closed)
        self._directories[real] = _Directory(source, target, status, path, unit, closed)
        return self._directories[real]

    @staticmethod
    def _can_merge(path: bytes, *, follow: bool) -> bool:
        return is_directory(path) if follow else is_real_directory(path, current_names())

    def _stage_leaf(
        self,
        source: bytes,
        target: bytes,
        real: tuple[bytes, bytes],
        parent: _Directory | None,
        *,
        markers_only: bool,
    ) -> Iterator[CopyOutcome]:
        """Stage a file or link. Without a ``parent``, the user has named it."""
        unit = parent.unit if parent else None
        try:
            status = os.stat(source, follow_symlinks=parent is None)
        except (OSError, ValueError) as error:
            if parent is None and isinstance(error, FileNotFoundError | ValueError):
                self._missing = self._missing or source
                yield self._skip(source, target, reason_of(error))
            elif not markers_only:
                yield self._fail(source, target, reason_of(error), unit)
            return
        is_file = stat.S_ISREG(status.st_mode)
        self._listed.setdefault(source, status)
        if markers_only and is_file and status.st_size > MARKER_MAX_BYTES:
            self._deferred[source, target] = unit
            return
        earlier = self._leaves.get(real[1])
        if not is_file and not stat.S_ISLNK(status.st_mode):
            yield self._skip(source, target, "is neither a file nor a directory")
        elif real[1] in self._directories or (earlier and earlier.real_source != real[0]):
            yield self._skip(source, target, TAKEN)
        elif earlier is None:
            self._done.add((source, target))
            path = target
            if parent is not None and unit is not None:
                path = os.path.join(parent.path, os.path.basename(target))
            else:
                unit = _Unit(source, target, status, is_named=parent is None)
                self._units.append(unit)
            self._leaves[real[1]] = _Leaf(source, target, status, path, unit, real[0])
            unit.newest_ns = max(unit.newest_ns, status.st_mtime_ns)
            if is_file:
                yield from self._stage_file(source, target, path, unit, follow=parent is None)
            else:
                yield from self._stage_link(source, target, path, unit)

    def _stage_file(
        self, source: bytes, target: bytes, path: bytes, unit: _Unit, *, follow: bool
    ) -> Iterator[CopyOutcome]:
        if cause := self._withheld_by(unit):
            unit.lacks = cause
            return
        copy = FileCopy(self._run, self._files, source, target, follow=follow)
        self._files += 1
        written = copy.stage(
            path, (lambda _: path) if unit.is_directory else self._staging.path_for
        )
        if written is None:
            if copy.source_grew and not is_log(source):
                self._note_growth(source, target, unit)
            else:
                self._fail(source, target, copy.outcome.error, unit)
            yield copy.outcome
            return
        unit.files.append(written)
        if unit.is_directory:
            written.path = target
        else:
            unit.path, unit.staged = written.path, written.staged

    def _stage_link(
        self, source: bytes, target: bytes, path: bytes, unit: _Unit
    ) -> Iterator[CopyOutcome]:
        try:
            text = os.readlink(source)
            if unit.is_directory:
                os.symlink(text, path)
            elif not os.path.islink(target) and os.path.isdir(target):
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
            elif not os.path.islink(target) or os.readlink(target) != text:
                unit.path, unit.staged = target, self._staging.path_for(target)
                os.symlink(text, unit.staged)
        except OSError as error:
            yield self._fail(source, target, reason_of(error), unit)

    def _skip(self, source: bytes, target: bytes, error: str) -> CopyOutcome:
        """Report a source, and do not try it again."""
        self._done.add((source, target))
        return CopyOutcome(source, target, error=error)

    def _fail(
        self, source: bytes, target: bytes, error: str, unit: _Unit | None, real: bytes = b""
    ) -> CopyOutcome:
        """``real``: the real path of a directory's target, which may be staged already."""
        if real in self._directories:
            unit = self._directories[real].unit
        self._failed = self._failed or source
        listed = self._listed.get(source)
        self._failed_ns = min(self._failed_ns, listed.st_mtime_ns if listed else -math.inf)
        if unit is not None:
            unit.lacks = unit.lacks or source
        return self._skip(source, target, error)

    def _withheld_by(self, unit: _Unit) -> bytes:
        """The failed source because of which a unit is not published, if any."""
        if unit.is_directory:
            return unit.lacks or (self._failed if unit.newest_ns >= self._failed_ns else b"")
        # A job that is cut short often lacks one of its results, which must not cost it the others.
        is_named_marker = unit.is_named and unit.status.st_size <= MARKER_MAX_BYTES
        return unit.lacks or self._failed or (self._missing if is_named_marker else b"")

    # --- growing files --------------------------------------------------------------------------

    def _note_growth(self, source: bytes, target: bytes, unit: _Unit) -> None:
        """Record a growing file that is not a log. One of a checkpoint is a failure like any."""
        named_source, named_target = next(
            pair for pair in self._pairs if (source + b"/").startswith(os.path.join(pair[0], b""))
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
        for each in self._directories.values():
            if each.unit is None or each.unit.lacks:
                continue
            check_cancelled()
            with suppress(OSError):  # the files have a note if times cannot be set
                os.utime(each.path, ns=(each.status.st_atime_ns, each.status.st_mtime_ns))
            try:
                sync(each.path)
            except OSError as error:
                failures.append(self._fail(each.source, each.target, reason_of(error), each.unit))
        return failures

    def _publish(self, on_progress: Callable[[], None]) -> list[CopyOutcome]:
        failures = []
        files = {each.staged: each for each in self._written()}

        def on_new_mtime(staged: bytes, status: os.stat_result) -> None:
            files[staged].status = status
            files[staged].outcome.notes.append(LATER_MTIME)

        publication = Publication(on_new_mtime, on_progress)
        newest = newest_file({unit.staged: unit.key for unit in self._units if unit.staged})
        for unit in sorted(self._units, key=lambda unit: unit.key):
            cause = self._withheld_by(unit) if unit.staged else unit.lacks
            if not cause:
                try:
                    if unit.staged:
                        publication.publish(unit.staged, unit.path, is_newest=unit.staged == newest)
                    unit.published = True
                except OSError as error:
                    reason = f"cannot rename the copy to the destination: {reason_of(error)}"
                    failures.append(self._fail(unit.source, unit.target, reason, unit))
            elif cause != unit.source:
                failures.append(_withheld(unit.source, unit.target, cause))
        try:
            publication.sync()
        except OSError as error:
            reason = f"cannot sync the directory after the final rename: {reason_of(error)}"
            failures.append(CopyOutcome(self._pairs[0][0], self._destination, error=reason))
        return failures

    def _close_directories(self) -> list[CopyOutcome]:
        failures = []
        for each in reversed(self._directories.values()):
            if each.closed and (each.unit is None or each.unit.published):
                try:
                    os.chmod(each.target, stat.S_IMODE(os.stat(each.target).st_mode) & ~each.closed)
                except OSError as error:
                    failures.append(CopyOutcome(each.source, each.target, error=reason_of(error)))
        return failures


def _entry_of(leaf: _Leaf) -> finished_results.Entry:
    return finished_results.Entry(
        mtime_ns=leaf.status.st_mtime_ns,
        may_be_marker=may_be_marker(leaf.source, leaf.status),
        replaces=not leaf.unit.is_directory and lexists(leaf.target),
    )


def _withheld(source: bytes, target: bytes, cause: bytes) -> CopyOutcome:
    reason = f"withheld, because {os.fsdecode(cause)!r} was not copied"
    return CopyOutcome(source, target, error=reason)
