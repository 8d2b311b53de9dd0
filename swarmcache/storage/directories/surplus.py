"""Finds what swarmcache has put into a copy, by any route, at names that a snapshot lacks.

That is what an earlier snapshot or an overlapping copy lists, links to replicas, and the symbolic
links that requests for single files leave. Anything else was added by a job, and stays unless it is
in a directory that the source has lost.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from swarmcache.base.locations import LINK_MTIME_NS
from swarmcache.core.directories.recency import Owner, with_ancestors
from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.records.owners import ScanView, outdated
from swarmcache.storage.directories.records.record import CachedDirectory, Record, Scope
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles


def owner_of(disk: Registry, view: ScanView, path: bytes, status: os.stat_result | None) -> Owner:
    """Who owns a name. Requests for single files make no claims: what they leave tells its age."""
    since_s = 0.0
    if status is not None and stat.S_ISLNK(status.st_mode) and not view.may_replace_link(path):
        return Owner.UNKNOWN
    if version_id := disk.remover.replica_at(path, status):
        replica = disk.replicas.index.find(version_id)
        since_s = replica.created_s if replica else 0.0
    elif status is not None and _is_clients_link(status):
        since_s = status.st_ctime
    return Owner.LATER if view.scanned_s < since_s <= time.time() else view.owner(path)


def is_of_single_request(disk: Registry, path: bytes, status: os.stat_result | None) -> bool:
    """Whether a request for a single file has put this at the path."""
    return status is not None and (
        _is_clients_link(status) or bool(disk.remover.replica_at(path, status))
    )


def _is_clients_link(status: os.stat_result) -> bool:
    return stat.S_ISLNK(status.st_mode) and status.st_mtime_ns == LINK_MTIME_NS


@dataclass
class Survey:
    """``listed``: how many entries of the snapshot exist. ``surplus``: paths, parents first.

    ``only_listed``: the copy of a directory has no other name.
    """

    listed: int = 0
    only_listed: bool = False
    surplus: list[bytes] = field(default_factory=list)


class Census:
    """Compares the names in a copy with its entries. Each listed directory is read once."""

    def __init__(self, record: Record, files: UserFiles) -> None:
        self.listed = 0  # how many of the entries exist
        self._record = record
        self._files = files
        self._unmatched = {b"": files.names(record.root)}  # by directory

    def count(self, entries: Iterable[Entry]) -> None:
        """Call it with all entries, in order."""
        unmatched, directory = self._unmatched, Kind.DIRECTORY
        for entry in entries:
            parent, _, name = entry.name.rpartition(b"/")
            if (names := unmatched.get(parent)) and name in names:
                self.listed += 1
                names.remove(name)
                if not names:
                    del unmatched[parent]
                if entry.kind is directory:
                    unmatched[entry.name] = self._files.names(self._record.path_of(entry.name))

    def unlisted(self) -> list[bytes]:
        """The paths in listed directories that have no entry."""
        path_of, unmatched = self._record.path_of, self._unmatched
        return sorted(path_of(each) + b"/" + name for each in unmatched for name in unmatched[each])


class Surveyor:
    """For one thread. Methods raise OSError, LocalError; SourceChanged if a rescan is needed."""

    def __init__(
        self, disk: Registry, cached: CachedDirectory, view: ScanView, files: UserFiles
    ) -> None:
        self._disk = disk
        self._cached = cached
        self._record, self._listing = cached.record, cached.listing
        self._view = view
        self._files = files
        self._copies = [cached, *disk.overlapping(cached)]

    def survey(
        self, census: Census | None = None, *, first: bool = False, lost: bool = False
    ) -> Survey:
        """``first``: no build of it has finished, so symbolic links and empty directories are from
        a copy that was made file by file. ``lost``: an earlier snapshot was, so all is surplus.
        ``census``: a complete one, if the caller has taken it."""
        record, found = self._record, Survey()
        if record.scope is Scope.SELECTION:
            for path in map(record.path_of, record.leftovers):
                shared = any(other.owns(path) for other in self._copies[1:])
                if not (shared or self._disk.remover.is_link(self._files, path)):
                    found.surplus.append(path)
            for entries in map(self._listing.segment, range(len(record.firsts))):
                statuses = self._files.statuses(record.root, entries.values())
                found.listed += len(statuses) - statuses.count(None)
            return found
        if census is None:
            (census := Census(record, self._files)).count(self._listing)
        unlisted = census.unlisted()
        found.listed, found.only_listed = census.listed, not unlisted
        for path in unlisted:
            found.surplus += self._surplus_at(path, first, lost)
        return found

    def _surplus_at(self, top: bytes, first: bool, lost: bool) -> list[bytes]:
        """What must go at or below an unlisted path."""
        found: list[bytes] = []
        going: dict[bytes, bool] = {}  # directories: whether everything in them goes
        staying: set[bytes] = set()  # directories with something that stays

        def visit(path: bytes) -> bool:
            """Whether to descend."""
            status = self._files.status(path)
            if status is None:
                return False
            parent = path.rpartition(b"/")[0]
            ours = lost or going.get(parent) or self._is_ours(path, status, first)
            if ours:
                owner = owner_of(self._disk, self._view, path, status)
                if owner is Owner.UNKNOWN:
                    raise outdated(path)
                ours = owner is Owner.THIS
            # The daemon's directories are sticky, and a client makes those of aliases private.
            mode = status.st_mode
            descend = stat.S_ISDIR(mode) and bool(ours or mode & stat.S_ISVTX or not mode & 0o077)
            if descend:
                going[path] = bool(ours)
            if ours or descend:
                found.append(path)
            else:
                staying.update(with_ancestors(parent))
            return descend

        if visit(top):
            for path, is_directory in self._files.walk(top, visit):
                if not is_directory:
                    visit(path)
        # Any other directory goes only if that empties it. An empty one may await a job's file.
        causes = [path for path in found if going.get(path, True) or first]
        emptied = {each for path in causes for each in with_ancestors(path)}
        return [path for path in found if path in emptied and path not in staying]

    def _is_ours(self, path: bytes, status: os.stat_result, first: bool) -> bool:
        listing = [each.record for each in self._copies if each.owns(path)]
        if stat.S_ISDIR(status.st_mode):
            return bool(listing and status.st_mode & stat.S_ISVTX)
        if stat.S_ISLNK(status.st_mode):
            to_source = self._files.link_text(path) == path
            return first or bool(listing) or to_source or _is_clients_link(status)
        if self._files.is_of_job(status):  # a job may have created it after the source lost it
            left = self._cached.owns(path)
            return left or any(each.is_writable(each.name_of(path) or b"") for each in listing)
        return bool(listing or self._disk.remover.replica_at(path, status))
