"""Reads small files from another cached directory, so that a build need not fetch them.

Only *plain* files are reused: the read-only small files, which their segment's checksum covers.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.records.record import Listing, Record
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles


@dataclass(frozen=True, eq=False)
class OtherCopy:
    """A copy, as it was when the build began."""

    disk: Registry
    record: Record
    listing: Listing

    def plain_files(self, paths: list[bytes]) -> Iterator[tuple[bytes, Entry]]:
        """Yield the path and entry of each plain file of this copy among the sorted ``paths``."""
        prefix = os.path.join(self.record.root, b"")
        after_prefix = prefix[:-1] + b"0"  # "0" follows "/", so this sorts after all paths below
        below_root = paths[bisect_left(paths, prefix) : bisect_left(paths, after_prefix)]
        names = [path.removeprefix(prefix) for path in below_root]

        for entry in self.listing.get_all(names):
            file = self.listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
            if file is not None and self.record.is_plain(file):
                yield prefix + entry.name, file

    def read_verified(
        self, files: UserFiles, index: int, wanted: Collection[Entry]
    ) -> Iterator[tuple[Entry, bytes]]:
        """Read all of segment ``index``, and yield the wanted files if its checksum matches."""
        hasher = blake3()
        found = []
        for entry in filter(self.record.is_plain, self.listing.segment(index).values()):
            # The extra byte reveals a file that has grown.
            content = files.read(self.record.path_of(entry.name), entry.size_bytes + 1)
            if content is None or len(content) != entry.size_bytes:
                return
            hasher.update(content)
            if entry in wanted:
                found.append((entry, content))

        if hasher.digest() == self.record.checksums.get(index):
            yield from found

    def read_intact(
        self, files: UserFiles, index: int, wanted: Collection[Entry]
    ) -> Iterator[tuple[Entry, bytes]]:
        """Read only the wanted files of segment ``index``, and yield those that look unchanged.

        Nothing is hashed. After the read, a file's status is checked as for a cache hit.
        """
        check = CopyCheck(self.disk, self.record, self.listing, files)
        if index not in self.record.checksums:
            return

        for entry in wanted:
            with suppress(OSError), files.opened(self.record.path_of(entry.name)) as fd:
                content = os.pread(fd, entry.size_bytes, 0)
                if check.is_intact(index, entry, os.fstat(fd)):
                    yield entry, content
