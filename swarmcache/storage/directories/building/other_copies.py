"""Reads small files from a copy other than the one that is being built."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass

from blake3 import blake3

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.records.record import Listing, Record
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles


@dataclass(frozen=True, eq=False)
class OtherCopy:
    """A copy, as it was when the build began."""

    disk: Registry
    record: Record
    listing: Listing

    def plain_files(self, paths: list[bytes]) -> Iterator[tuple[bytes, Entry]]:
        """Those of the sorted paths at which it has a plain file, each with the file's entry."""
        prefix = os.path.join(self.record.root, b"")
        # "0" follows "/".
        below = paths[bisect_left(paths, prefix) : bisect_left(paths, prefix[:-1] + b"0")]
        for entry in self.listing.get_all([path.removeprefix(prefix) for path in below]):
            file = self.listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
            if file is not None and self.record.is_plain(file):
                yield prefix + entry.name, file

    def read_verified(
        self, files: UserFiles, index: int, wanted: Collection[Entry]
    ) -> Iterator[tuple[Entry, bytes]]:
        """Files of a segment; none unless the whole segment has its checksum."""
        hasher, found = blake3(), []
        for entry in filter(self.record.is_plain, self.listing.segment(index).values()):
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
        """Files of a segment that, after the read, pass the check of a hit."""
        check = CopyCheck(self.disk, self.record, self.listing, files)
        for entry in wanted if index in self.record.checksums else ():
            with suppress(OSError), files.opened(self.record.path_of(entry.name)) as fd:
                content = os.pread(fd, entry.size_bytes, 0)
                if check.is_intact(index, entry, os.fstat(fd)):
                    yield entry, content
