"""The last steps of a recursive copy: sync, rename and set the final permissions.

A *unit* is what one rename publishes. One that ``lacks`` a source is withheld, and one that is not
``staged`` needs no rename.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from swarmcache.engine.client.calls.names import Names
from swarmcache.engine.client.calls.threads import check_cancelled
from swarmcache.engine.client.connection.local_socket import reason_of
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.publication import Publication, newest_file, sync
from swarmcache.writeback.run import CopyOutcome
from swarmcache.writeback.target import LATER_MTIME
from swarmcache.writeback.tree.ledger import Directory, Ledger, withheld_outcome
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
