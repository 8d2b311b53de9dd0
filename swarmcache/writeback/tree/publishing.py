"""The last steps of a recursive copy: sync, rename and set the final permissions.

A *unit* is what one rename publishes. One that ``lacks`` a source is withheld, and one that is not
``staged`` needs no rename.

The order of the renames is safe to interrupt. A *marker* is a file or link that declares other
files complete, such as a checkpoint's ``latest``. It must not appear before its data, not even
after a crash.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from blake3 import blake3

from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.names import Names
from swarmcache.engine.client.threads import check_cancelled, current_names, side_by_side
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.session import CopyOutcome
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES
from swarmcache.writeback.target import LATER_MTIME, Predecessors
from swarmcache.writeback.temp_files import CREATE, open_directory, sync_directory
from swarmcache.writeback.tree.ledger import (
    Directory,
    Ledger,
    newest_file,
    publication_key,
    withheld_outcome,
)
from swarmcache.writeback.updates import notes_on_skip, stays_for_file, stays_for_link


def seal(ledger: Ledger) -> list[CopyOutcome]:
    """Give the new directories the mtimes of their sources, and sync them."""
    new = [each for each in ledger.directories.values() if each.unit and not each.unit.lacks]
    errors = for_each(_seal_directory, new)

    failures = []
    for directory, error in zip(new, errors, strict=True):
        unit = directory.unit
        assert unit is not None
        if error and not unit.lacks:
            failures.append(ledger.fail(directory.source, directory.target, error, unit))
    return failures


def _seal_directory(directory: Directory) -> str:
    """Seal one directory, and return the error, if any."""
    check_cancelled()

    status = directory.status
    with suppress(OSError):  # the files have a note if times cannot be set
        os.utime(directory.path, ns=(status.st_atime_ns, status.st_mtime_ns))

    try:
        sync(directory.path)
    except OSError as error:
        return reason_of(error)
    return ""


class _LastLook:
    """The check of ``--update`` before each rename, since a later sync may have ended first."""

    def __init__(self, ledger: Ledger) -> None:
        self._leaves = {leaf.staged: leaf for leaf in ledger.leaves.values()}
        self._notes = ledger.notes
        self._names = Names()

    def skips(self, staged: bytes, target: bytes) -> bool:
        """Whether a target stays. If so, its source is recorded as skipped. Raises OSError."""
        leaf = self._leaves.get(staged)
        if leaf is None:  # the mark of an unfinished copy
            return False
        try:
            there = self._names.lstat(target)
        except FileNotFoundError:
            return False

        file = leaf.written
        if file and stays_for_file(file.source_status, target, there):
            file.digest = None
            file.is_new = file.is_to_be_cached = False
            file.outcome.notes = notes_on_skip(file.source_status, there)
            return True
        if file:
            return False

        text = os.readlink(staged)
        end = leaf.entry.link_end or os.path.join(os.path.dirname(leaf.source), text)
        stays = stays_for_link(leaf.source, leaf.status, end, target, there)
        if stays:
            notes = notes_on_skip(leaf.status, there)
            self._notes.append(CopyOutcome(leaf.source, leaf.target, notes=notes))
        return stays


def publish(
    ledger: Ledger, on_progress: Callable[[], None], *, is_update: bool = False
) -> list[CopyOutcome]:
    """Rename the units that are not withheld, and return the failures."""
    files = {file.staged: file for file in ledger.written()}

    def on_new_mtime(staged: bytes, status: os.stat_result) -> None:
        files[staged].status = status
        files[staged].outcome.notes.append(LATER_MTIME)

    skips = _LastLook(ledger).skips if is_update else None
    publication = Publication(on_new_mtime, on_progress, skips)
    newest = newest_file({unit.staged: unit.key for unit in ledger.units if unit.staged})

    failures = []
    for unit in sorted(ledger.units, key=lambda unit: unit.key):
        cause = ledger.withheld_by(unit) if unit.staged else unit.lacks
        if cause:
            if cause != unit.source:  # otherwise it has its outcome already
                failures.append(withheld_outcome(unit.source, unit.target, cause))
            continue

        try:
            if unit.staged:
                file = files.get(unit.staged)
                status = file.status if file else os.lstat(unit.staged)
                if unit.replaces_link:
                    _remove_link(unit.path)
                publication.publish(
                    unit.staged,
                    unit.path,
                    status,
                    is_newest=unit.staged == newest,
                    keeps_mtime=bool(file and file.is_backdated),
                )
            unit.published = True
        except OSError as error:
            reason = f"cannot rename the copy to the destination: {reason_of(error)}"
            failures.append(ledger.fail(unit.source, unit.target, reason, unit))

    try:
        publication.sync()
    except OSError as error:
        reason = f"cannot sync the directory after the final rename: {reason_of(error)}"
        failures.append(CopyOutcome(ledger.pairs[0][0], ledger.destination, error=reason))
    return failures


def _remove_link(path: bytes) -> None:
    """Make way for a directory, which no rename can put over a link. Raises OSError."""
    with suppress(FileNotFoundError, IsADirectoryError):  # another rank has been quicker
        if os.path.islink(path):
            os.unlink(path)


def close_directories(ledger: Ledger) -> list[CopyOutcome]:
    """Remove the permissions that only the copy needed, children first."""
    failures = []
    for directory in reversed(ledger.directories.values()):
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


class Publication:
    """The renames of one command. They are durable after ``sync``. Methods raise OSError.

    ``on_new_mtime`` gets the staged path and the status of a file that needed a later mtime,
    because another process has put one of the same size and mtime there.

    ``skips`` is given for ``--update``. It gets the staged path of each file or link and its
    target, and returns whether that target stays. No file then needs a later mtime.
    """

    def __init__(
        self,
        on_new_mtime: Callable[[bytes, os.stat_result], None],
        on_progress: Callable[[], None],
        skips: Callable[[bytes, bytes], bool] | None = None,
    ) -> None:
        self._skips = skips
        self._on_new_mtime = on_new_mtime
        self._on_progress = on_progress
        self._unsynced: dict[bytes, None] = {}  # directories
        self._has_unsynced_data = False

    def publish(
        self,
        staged: bytes,
        target: bytes,
        ours: os.stat_result,
        *,
        is_newest: bool = False,
        keeps_mtime: bool = False,
    ) -> None:
        """Rename a staged file, link or directory, whose status is ``ours``, to ``target``.

        A link or small file could be a marker, so the data before it is made durable first. The
        file that ``is_newest`` could be one at any size, and follows all earlier renames.
        """
        if stat.S_ISDIR(ours.st_mode):
            self._publish_directory(staged, target, ours)
            return
        is_data = ours.st_size > MARKER_MAX_BYTES
        if is_newest or (self._has_unsynced_data and not is_data):
            self.sync()

        if self._skips:
            if self._skips(staged, target):
                self._on_progress()
                return
        elif stat.S_ISREG(ours.st_mode) and not keeps_mtime and _avoid_clash(staged, target, ours):
            self._on_new_mtime(staged, os.lstat(staged))
        os.rename(staged, target)
        self._note(target, is_data=is_data or is_newest)

    def sync(self) -> None:
        """Make the renames so far durable."""
        for_each(self._sync_directory, list(self._unsynced))
        self._has_unsynced_data = False

    def _sync_directory(self, directory: bytes) -> None:
        del self._unsynced[directory]
        sync(directory)
        self._on_progress()

    def _note(self, target: bytes, *, is_data: bool) -> None:
        """Record a new name, whose directory must be synced."""
        self._unsynced[os.path.dirname(target) or b"."] = None
        self._has_unsynced_data |= is_data
        self._on_progress()

    def _publish_directory(self, staged: bytes, target: bytes, ours: os.stat_result) -> None:
        """Rename a staged directory into place, or else publish its entries one by one.

        Another process may have created the target meanwhile, as each rank of a job may.
        """
        Names().enter(os.path.dirname(target))
        if not os.path.lexists(target):  # a rename would replace an empty one that may be in use
            with suppress(OSError):  # it is there now, or the file system renames no directories
                os.rename(staged, target)
                self._note(target, is_data=True)
                return
        try:
            os.mkdir(target, stat.S_IMODE(ours.st_mode))
        except OSError:
            if not is_real_directory(target, Names()):
                raise
        self._note(target, is_data=True)

        Names().enter(target)
        statuses = self._statuses_in(staged)
        keys = {name: publication_key(status) for name, status in statuses.items()}
        newest = newest_file(keys)
        for name in sorted(keys, key=keys.__getitem__):
            paths = os.path.join(staged, name), os.path.join(target, name)
            self.publish(*paths, statuses[name], is_newest=name == newest)
        self._has_unsynced_data = True

    def _statuses_in(self, directory: bytes) -> dict[bytes, os.stat_result]:
        def examine(name: bytes) -> tuple[bytes, os.stat_result]:
            self._on_progress()
            return name, os.lstat(os.path.join(directory, name))

        names = []
        with os.scandir(directory) as entries:
            for entry in entries:
                names.append(entry.name)
                self._on_progress()
        return dict(side_by_side(examine, names))


def is_real_directory(path: bytes, names: Names) -> bool:
    """Whether the file server has a directory there, and not a link to one."""
    try:
        return stat.S_ISDIR(names.lstat(path).st_mode)
    except OSError:
        return False


def _avoid_clash(staged: bytes, target: bytes, ours: os.stat_result) -> bool:
    """Give a staged file a later mtime if caches could mistake it for the file at ``target``.

    Returns whether the mtime was changed.
    """
    predecessors = Predecessors()
    with suppress(FileNotFoundError):
        if stat.S_ISREG((there := os.lstat(target)).st_mode):
            predecessors.add(there, ours)
    if not predecessors.may_share(ours.st_mtime_ns):
        return False
    try:
        os.utime(staged, ns=(ours.st_atime_ns, predecessors.later_than_all(ours.st_mtime_ns)))
    except OSError:  # the file system does not let us set times
        return False
    return True


def sync(directory: bytes) -> None:
    """Make the names in a directory durable, if it is listable. Raises OSError."""
    with suppress(PermissionError), open_directory(directory) as fd:
        sync_directory(fd)


def mark_unfinished(ledger: Ledger) -> list[CopyOutcome]:
    """Mark a staged destination that lacks a part of its source. Returns the failure, if any.

    ``cp -r SRC DST`` writes ``DST/SRC`` if DST exists, so a retry would nest a second copy in the
    first. The *mark* prevents that: an empty file in DST, named after the real path of SRC. It
    arrives with DST in one rename, and the copy that completes DST removes it.
    """
    if not ledger.units:
        return []

    unit = ledger.units[0]
    is_new_destination = unit.is_directory and unit.target == ledger.destination
    if is_new_destination and not unit.lacks and not names_content(unit.source):
        try:
            os.close(os.open(_mark_in(unit.staged, unit.source), CREATE, 0o644))
            ledger.is_marked = True
        except OSError as error:
            return [ledger.fail(unit.source, unit.target, reason_of(error), unit)]
    return []


def is_unfinished_copy(directory: bytes, source: bytes) -> bool:
    """Whether a directory has the mark of this source. One that another user has put is ignored."""
    try:
        mark = current_names().lstat(_mark_in(directory, source))
        return mark.st_uid == os.stat(directory).st_uid
    except (OSError, ValueError):
        return False


def unmark(ledger: Ledger) -> None:
    """Remove the marks from the directories that this copy has completed."""
    pairs = set(ledger.pairs)
    for directory in ledger.directories.values():
        may_have_mark = directory.unit is None or ledger.is_marked
        if may_have_mark and (directory.source, directory.target) in pairs:
            with suppress(OSError):  # most have no mark
                os.unlink(_mark_in(directory.target, directory.source))


def names_content(source: bytes) -> bool:
    """Whether a source, like ``out/.``, goes into the destination itself even if that exists."""
    return os.path.basename(source.rstrip(b"/")) in (b".", b"..")


def _mark_in(directory: bytes, source: bytes) -> bytes:
    digest = blake3(real_path_of(source)).hexdigest()[:16]
    return os.path.join(directory, os.fsencode(f"{COPY_PREFIX}unfinished-{digest}"))
