"""Invalidates the segments that have a corrupt small file, in every copy that shares the file.

Example: ``verify /data`` finds ``train/x`` corrupt. A request for ``/data/train`` must not keep it.

Overlapping copies share their files, and users' copies have links to those of site copies. A build
keeps a file unread if any of them lists it as intact, so all must learn what one has found.

Invariant: after ``spread``, no record, current or superseded, lists a corrupt file as intact.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping

from swarmcache.engine.wire.snapshot import packed_among
from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.directories.file_digests import stored_digests
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import CachedDirectory, Listing, Record, Scope


class Damage:
    """The files of one copy that do not match their digests. For one thread. Raises LocalError."""

    def __init__(
        self,
        disk: Registry,
        cached: CachedDirectory,
        changed: Mapping[bytes, os.stat_result],
        corrupt: Collection[bytes],
    ) -> None:
        """``changed``: their statuses by path. ``corrupt``: those not due to a later request."""
        self._disk, self._cached, self._changed = disk, cached, changed
        self._corrupt = {changed[path].st_ino for path in corrupt}  # by inode
        # The sizes of those that a copy may have under another name.
        self._linked_sizes = {
            changed[path].st_size for path in corrupt if changed[path].st_nlink > 1
        }

    def spread(self) -> set[bytes]:
        """Invalidate each segment that has one of the corrupt files, and return their paths.

        That includes a file which another copy has replaced, if it fails that copy's digest too.
        """
        self._tell_builds()
        for other in self._sharers():
            with self._disk.lock:
                states = [(other.record, other.listing), *other.superseded]
            for record, listing in states:
                self._check_state(other, record, listing)
        return self._corrupt_paths()

    def _corrupt_paths(self) -> set[bytes]:
        return {path for path, status in self._changed.items() if status.st_ino in self._corrupt}

    def _tell_builds(self) -> None:
        """A running build may have planned to keep the files, which its record does not show."""
        paths = self._corrupt_paths()
        for other in (self._cached, *self._disk.overlapping(self._cached)):
            with self._disk.lock:
                if other.busy:
                    other.damaged |= paths

    def _sharers(self) -> list[CachedDirectory]:
        """The copies that may have the same files."""
        sharers = [self._cached, *self._disk.overlapping(self._cached)]
        if self._linked_sizes:  # a copy around this one may have linked a file into another
            sharers += [each for near in sharers for each in self._disk.overlapping(near)]
            sharers += [
                each
                for each in self._disk.all()
                if each.record.site_links or each.record.site_segments
            ]
        return [
            each for each in dict.fromkeys(sharers) if each.record.scope is not Scope.EXTRACTION
        ]

    def _check_state(self, other: CachedDirectory, record: Record, listing: Listing) -> None:
        with self._disk.visiting(record.user, f"verify {os.fsdecode(record.root)}") as files:
            suspects = set(self._segments_with_files(record, listing, files))
            damaged = [
                index
                for index in sorted(suspects.intersection(record.checksums))
                if self._has_corrupt_file(record, listing, index, files)
            ]
        with self._disk.lock:
            for index in damaged:
                record.checksums.pop(index, None)
        if damaged and other.record is record:
            self._disk.invalidate(other)

    def _segments_with_files(
        self, record: Record, listing: Listing, files: UserFiles
    ) -> Iterator[int]:
        if record.user == self._cached.record.user:
            for name in filter(None, map(record.name_of, self._changed)):
                if listing.get(name) is not None:
                    yield listing.index_of(name)

        for index in list(record.checksums) if self._linked_sizes else ():
            entries = packed_among(listing.segment(index).values())
            alike = [each for each in entries if each.size_bytes in self._linked_sizes]
            statuses = files.statuses(record.root, alike)
            if any(status and status.st_ino in self._corrupt for status in statuses):
                yield index

    def _has_corrupt_file(
        self, record: Record, listing: Listing, index: int, files: UserFiles
    ) -> bool:
        """Whether a segment has a corrupt file. Also notes those that differ without any write."""
        check = CopyCheck(self._disk, record, listing, files)
        paths = [record.path_of(entry.name) for entry in check.changed_files(index)]
        statuses = {path: status for path in paths if (status := files.status(path))}
        if stored_digests(record, listing, index) is not None:  # or else all count as changed
            self._corrupt |= {
                status.st_ino
                for path, status in statuses.items()
                if check.is_as_written(index, path, status)
            }
        return any(status.st_ino in self._corrupt for status in statuses.values())
