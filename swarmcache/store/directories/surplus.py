"""Finds what swarmcache has put into a copy, by any route, at names that a snapshot lacks.

Example: one request has cached the single file ``/data/old``, which the source then loses. A second
request for ``/data`` must remove it, but not the ``/data/result`` that a job has written.

The surplus is what an earlier snapshot or an overlapping copy lists, links to replicas, and the
symbolic links that requests for single files leave. Anything else was added by a job, and stays
unless it is in a directory that the source has lost.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable

from msgspec import Struct, field

from swarmcache.directories.logic.recency import Winner
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import SourceChanged
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.owners import ScanPrecedence, outdated
from swarmcache.store.records.record import CachedDirectory, Record, Scope
from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.values.paths import is_within, parent_of, with_ancestors


def winner_at(
    disk: Registry, precedence: ScanPrecedence, path: bytes, status: os.stat_result | None
) -> Winner:
    """Whether a scan may change a path, or a later request has.

    Requests for single files record no scans, so the age of the replica or link that they have
    left is compared with the scan.
    """
    is_link = status is not None and stat.S_ISLNK(status.st_mode)
    if is_link and not precedence.may_replace_link(path):
        return Winner.UNKNOWN

    requested_s = _single_request_s(disk, path, status)
    if precedence.scanned_s < requested_s <= time.time():
        return Winner.LATER
    return precedence.winner(path)


def _single_request_s(disk: Registry, path: bytes, status: os.stat_result | None) -> float:
    """When a request for a single file has put this at the path; 0 if none has."""
    version_id = disk.editor.replica_at(path, status)
    if version_id:
        replica = disk.replicas.index.find(version_id)
        return replica.created_s if replica else 0.0

    if status is not None and _is_clients_link(status):
        return status.st_ctime
    return 0.0


def is_of_single_request(disk: Registry, path: bytes, status: os.stat_result | None) -> bool:
    return status is not None and (
        _is_clients_link(status) or bool(disk.editor.replica_at(path, status))
    )


def _is_clients_link(status: os.stat_result) -> bool:
    """Whether this is a symbolic link with the special mtime that single requests give theirs."""
    return stat.S_ISLNK(status.st_mode) and status.st_mtime_ns == LINK_MTIME_NS


class NameComparison(Struct):
    """How the names in a copy compare with its snapshot.

    ``listed``: how many entries of the snapshot exist. ``surplus``: paths, parents first.
    ``only_listed``: the copy of a directory has no other name.
    """

    listed: int = 0
    only_listed: bool = False
    surplus: list[bytes] = field(default_factory=list)


class NameCount:
    """Compares the names in a copy with its entries. Each listed directory is read once."""

    def __init__(self, record: Record, files: UserFiles) -> None:
        self.listed = 0  # how many of the entries exist
        self._record = record
        self._files = files
        self._unmatched = {b"": files.names(record.root)}  # by directory

    def count(self, entries: Iterable[Entry]) -> None:
        """Match entries with the names in the copy. Call it with all entries, in order."""
        unmatched = self._unmatched
        directory_kind = Kind.DIRECTORY  # looked up once, since the loop runs for every file
        for entry in entries:
            parent, _, name = entry.name.rpartition(b"/")
            names = unmatched.get(parent)
            if not names or name not in names:
                continue

            self.listed += 1
            names.remove(name)
            if not names:
                del unmatched[parent]
            if entry.kind is directory_kind:
                unmatched[entry.name] = self._files.names(self._record.path_of(entry.name))

    def unlisted(self) -> list[bytes]:
        """The paths in listed directories that have no entry."""
        return sorted(
            self._record.path_of(directory) + b"/" + name
            for directory, names in self._unmatched.items()
            for name in names
        )


class SurplusFinder:
    """Finds the surplus of one copy. For one thread.

    Methods raise OSError and LocalError, and SourceChanged if a rescan is needed.
    """

    def __init__(
        self,
        disk: Registry,
        cached: CachedDirectory,
        precedence: ScanPrecedence,
        files: UserFiles,
    ) -> None:
        self._disk = disk
        self._cached = cached
        self._record = cached.record
        self._listing = cached.listing
        self._precedence = precedence
        self._files = files
        self._copies = [cached, *disk.overlapping(cached)]

    def survey(self, *, lost: bool = False) -> NameComparison:
        """Compare the copy with its snapshot.

        ``lost``: an earlier snapshot was lost, so every unlisted name is surplus.
        """
        if self._record.scope is Scope.SELECTION:
            return self._survey_selection()

        name_count = NameCount(self._record, self._files)
        name_count.count(self._listing)

        unlisted = name_count.unlisted()
        survey = NameComparison(listed=name_count.listed, only_listed=not unlisted)
        for path in unlisted:
            survey.surplus += self._surplus_at(path, lost)
        return survey

    def finds_surplus(self, unlisted: Iterable[bytes]) -> bool:
        """Whether anything at or below these unlisted paths must go, or only a rescan can tell."""
        try:
            return any(self._surplus_at(path, lost=False) for path in unlisted)
        except SourceChanged:
            return True  # the build comes to the same conclusion, and raises it

    def _survey_selection(self) -> NameComparison:
        """Survey a selection, which knows only some names: just its leftovers can be surplus."""
        record = self._record
        survey = NameComparison()
        for path in map(record.path_of, record.leftovers):
            is_shared = any(other.owns(path) for other in self._copies[1:])
            if not (is_shared or self._disk.editor.is_link(self._files, path)):
                survey.surplus.append(path)

        for index in range(len(record.firsts)):
            statuses = self._files.statuses(record.root, self._listing.segment(index).values())
            survey.listed += len(statuses) - statuses.count(None)
        return survey

    def _surplus_at(self, top: bytes, lost: bool) -> list[bytes]:
        """What must go at or below an unlisted path."""
        candidates: list[bytes] = []
        goes_whole: dict[bytes, bool] = {}  # for each directory that was entered
        staying: set[bytes] = set()  # directories with something that stays

        def visit(path: bytes) -> bool:
            """Judge a path, and return whether to enter it."""
            status = self._files.status(path)
            if status is None:
                return False

            parent = parent_of(path)
            is_ours = lost or goes_whole.get(parent, False) or self._is_ours(path, status)
            goes = is_ours and self._may_remove(path, status)

            enter = stat.S_ISDIR(status.st_mode) and (goes or self._may_hold_ours(path, status))
            if enter:
                goes_whole[path] = goes

            if goes or enter:
                candidates.append(path)
            else:
                staying.update(with_ancestors(parent))
            return enter

        if visit(top):
            for path, is_directory in self._files.walk(top, visit):
                if not is_directory:
                    visit(path)

        # Any other directory goes only if that empties it. An empty one may await a job's file.
        going = [path for path in candidates if goes_whole.get(path, True)]
        emptied = {ancestor for path in going for ancestor in with_ancestors(path)}
        return [path for path in candidates if path in emptied and path not in staying]

    def _may_remove(self, path: bytes, status: os.stat_result) -> bool:
        """Whether this scan may remove a path. Raises SourceChanged if that cannot be told."""
        winner = winner_at(self._disk, self._precedence, path, status)
        if winner is Winner.UNKNOWN:
            raise outdated(path)
        return winner is Winner.THIS

    def _is_ours(self, path: bytes, status: os.stat_result) -> bool:
        """Whether a path that the snapshot lacks goes: swarmcache has made it, or had listed it."""
        owners = [copy.record for copy in self._copies if copy.owns(path)]
        if stat.S_ISDIR(status.st_mode):
            return any(self._has_made(record, path, status) for record in owners)

        editor = self._disk.editor
        if not editor.is_of_job(self._files, path, status):
            return True
        # A job may have created it after the source lost it.
        if editor.is_work_file(self._files, path, status):
            return any(record.is_writable(record.name_of(path) or b"") for record in owners)
        return bool(owners)

    def _has_made(self, record: Record, path: bytes, status: os.stat_result) -> bool:
        """Whether a directory that a copy has listed is still that one, and not a job's."""
        birth = record.births.get(record.name_of(path) or b"")
        return _is_new(status) or birth in (0, self._files.birth(path))

    def _may_hold_ours(self, path: bytes, status: os.stat_result) -> bool:
        """Whether a directory that a job may have made can have copies or links of ours in it."""
        if _is_new(status) or not status.st_mode & 0o077:  # the latter is made for aliases
            return True
        if any(copy.owns(path) or is_within(copy.record.root, path) for copy in self._copies[1:]):
            return True
        user = self._record.user
        return any(self._disk.replicas.index.entries(path + b"/", name=user.name, uid=user.uid))


def _is_new(directory: os.stat_result) -> bool:
    """Whether it is sticky, as the daemon's directories are until they get an original's mode."""
    return bool(directory.st_mode & stat.S_ISVTX)
