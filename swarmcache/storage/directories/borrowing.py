"""Lets a copy answer with a link that the copy of a directory around it has put in its place.

A link that leaves a directory is a copy of its target there, but a link in a parent that contains
the target too. Both cannot be on the disk. The link serves both while it shows the same files, so
the inner copy *borrows* them from the parent, its *lender*, instead of writing its own again.

Invariant: a name is borrowed only if all that the snapshot lists at or below it is reached through
links of the lender, and is intact in the lender's copy in the same state of the source.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator

from swarmcache.core.directories.recency import is_within, with_ancestors
from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.checks import CopyCheck, missing_large_files
from swarmcache.storage.directories.records.owners import ScanView
from swarmcache.storage.directories.records.record import CachedDirectory, Listing, Record, Scope
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.surplus import Surveyor
from swarmcache.storage.directories.user_files import UserFiles, has_mtime, is_directory

LINKS_MAX = 40  # in one path, as in Linux


class Borrower:
    """For one check of a copy. Methods raise OSError and LocalError, as ``Surveyor`` does."""

    def __init__(
        self,
        disk: Registry,
        record: Record,
        listing: Listing,
        files: UserFiles,
        exact: ScanView | None,
    ) -> None:
        self.disk, self.record, self.listing = disk, record, listing
        self.files, self.exact = files, exact
        self._borrowed: set[bytes] = set()  # the paths of the links

    def borrows(self, name: bytes) -> bool:
        """Whether a link at or above a name stands for the entry; counts as a use of the lender."""
        record = self.record
        paths = [each for each in with_ancestors(record.path_of(name)) if record.name_of(each)]
        if not self._borrowed.isdisjoint(paths):
            return True
        lenders = self.disk.directories_around(record.user, os.path.dirname(record.root))
        if not lenders or record.scope is not Scope.DIRECTORY:
            return False
        link = next(filter(self.files.link_text, paths), None)
        if link is None or not any(_Loan(self, each, link).holds() for each in lenders):
            return False
        self._borrowed.add(link)
        return True


class _Loan:
    """Compares the entries at or below one link with what a lender has behind it."""

    def __init__(self, borrower: Borrower, lender: CachedDirectory, link: bytes) -> None:
        self._disk, self._files, self._exact = borrower.disk, borrower.files, borrower.exact
        self._record, self._listing = borrower.record, borrower.listing
        self._lender = lender
        with self._disk.lock:
            self._theirs, self._their_listing = lender.record, lender.listing
        self._check = CopyCheck(self._disk, self._theirs, self._their_listing, self._files)
        self._top = self._record.name_of(link) or b""
        self._places = {os.path.dirname(self._top): os.path.dirname(link)}  # of directories

    def holds(self) -> bool:
        same = self._lender.ready and all(map(self._is_shown, self._entries()))
        return same and self._disk.note_used(self._lender) and self._lender.record is self._theirs

    def _entries(self) -> Iterator[Entry]:
        for index in self._listing.indexes_below(self._top):
            entries = self._listing.segment(index).values()
            yield from (each for each in entries if is_within(each.name, self._top))

    def _is_shown(self, entry: Entry) -> bool:
        parent, _, base = entry.name.rpartition(b"/")
        if parent not in self._places:  # the snapshot is corrupt
            return False
        if entry.kind is Kind.SYMLINK:
            return self._is_same_link(entry, self._places[parent], base)
        place = self._resolve(self._places[parent], base)
        if place is None or entry.source not in (b"", place):
            return False
        if entry.kind is Kind.DIRECTORY:
            self._places[entry.name] = place
            return self._is_same_directory(entry, place)
        return self._is_same_file(entry, place)

    def _is_same_link(self, entry: Entry, directory: bytes, base: bytes) -> bool:
        status = self._files.status(path := directory + b"/" + base)
        if status is None or (entry.mtime_ns and not has_mtime(status, entry)):
            return False
        target = os.path.normpath(os.path.join(os.path.dirname(entry.name), entry.target))
        absolute = target.startswith(b"/")
        if self._files.link_text(path) == entry.target and (
            absolute or is_within(target, self._top)
        ):
            return True
        place = None if absolute else self._resolve(self._record.root, target)
        return place is not None and place == self._resolve(directory, base)

    def _is_same_directory(self, entry: Entry, place: bytes) -> bool:
        status = self._files.status(place)
        if status is None or not is_directory(status) or self._exact is None:
            return is_directory(status)
        if entry.mtime_ns and not has_mtime(status, entry):
            return False
        names = sorted(self._files.names(place))
        unlisted = [each for each in names if self._listing.get(entry.name + b"/" + each) is None]
        surveyor = Surveyor(self._disk, self._lender, self._exact, self._files)
        return not any(surveyor.surplus_at(place + b"/" + each) for each in unlisted)

    def _is_same_file(self, entry: Entry, place: bytes) -> bool:
        theirs, listing, listed = self._theirs, self._their_listing, self._listed(place)
        our_file, their_file = _file_of(self._listing, entry), _file_of(listing, listed)
        if not (listed and our_file and their_file) or _marks(our_file) != _marks(their_file):
            return False
        if self._record.is_writable(our_file.name) or theirs.is_writable(their_file.name):
            return False
        large = theirs.large_files.get(their_file.name)
        if large and missing_large_files(self._disk.holds.disks, theirs.user, [large]):
            return False
        return all(
            self._check.is_intact(
                listing.index_of(each.name), each, self._files.status(theirs.path_of(each.name))
            )
            for each in {listed, their_file}
        )

    def _listed(self, path: bytes) -> Entry | None:
        name = self._theirs.name_of(path)
        return self._their_listing.get(name) if name else None

    def _resolve(self, directory: bytes, relative: bytes) -> bytes | None:
        """Where a path leads on the disk; None unless it stays with the lender and its links."""
        place, pending, links = directory, relative.split(b"/")[::-1], 0
        while pending:
            path = os.path.normpath(place + b"/" + pending.pop())
            status = self._files.status(path) if is_within(path, self._theirs.root) else None
            if status is None:
                return None
            if not stat.S_ISLNK(status.st_mode):
                place = path
                continue
            listed, text, links = self._listed(path), self._files.link_text(path), links + 1
            if listed is None or (listed.kind, listed.target) != (Kind.SYMLINK, text):
                return None
            if listed.target.startswith(b"/") or links > LINKS_MAX:
                return None
            pending += listed.target.split(b"/")[::-1]
        return place


def _file_of(listing: Listing, entry: Entry | None) -> Entry | None:
    if entry is not None and entry.kind is Kind.HARD_LINK:
        entry = listing.get(entry.target)
    return entry if entry is not None and entry.kind is Kind.FILE else None


def _marks(entry: Entry) -> tuple[int, ...]:
    return entry.size_bytes, entry.mtime_ns, entry.ctime_ns, entry.inode, entry.executable
