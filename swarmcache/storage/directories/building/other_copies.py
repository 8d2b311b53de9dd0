"""Reads small files from a cached directory, so that a build need not fetch them.

That is another copy, or an earlier state of the copy that is being built. Only *plain* files are
reused: the read-only small files, which their segment's checksum covers.

A segment is read whole and verified once. That yields a digest of each file, against which later
reads are checked. So no content is kept, and a file stays usable when its neighbours are replaced.
"""

from __future__ import annotations

import os
import threading
from bisect import bisect_left
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate

from blake3 import blake3

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.records.record import Listing, Record
from swarmcache.runtime.buffers import own_buffer
from swarmcache.storage.directories.checks import CopyCheck
from swarmcache.storage.directories.registry import Registry
from swarmcache.storage.directories.user_files import UserFiles

FILE_DIGEST_BYTES = 16  # less than an entry takes in its snapshot, which a build has in memory too


@dataclass(frozen=True, eq=False)
class OtherCopy:
    """A copy, as it was when the build began. Thread-safe."""

    disk: Registry
    record: Record
    listing: Listing
    # By segment that was read: the digests of its entries, concatenated. Empty if it has changed.
    _digests: dict[int, bytes] = field(default_factory=dict, init=False)
    # By segment, so that a thread waits only for a read whose result it needs.
    _verifying: dict[int, threading.Lock] = field(default_factory=dict, init=False)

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

    def plain_files_in(self, index: int) -> list[Entry]:
        """The plain files of a segment, in order."""
        return list(filter(self.record.is_plain, self.listing.segment(index).values()))

    def is_spoiled(self, index: int) -> bool:
        """Whether a segment has failed its verification."""
        return self._digests.get(index) == b""

    def read_verified(
        self, files: UserFiles, index: int, wanted: Collection[Entry]
    ) -> Iterator[tuple[Entry, memoryview]]:
        """Yield those wanted files of segment ``index`` that are as they were unpacked.

        There are none if any file of the segment had changed when it was verified.
        """
        contents = self.verify(files, index) or self._read_again(files, index, wanted)
        return ((entry, contents[entry]) for entry in wanted if entry in contents)

    def verify(self, files: UserFiles, index: int) -> dict[Entry, memoryview]:
        """Verify a segment, unless that is done. Returns its files if this call has done it."""
        with self._verifying.setdefault(index, threading.Lock()):
            return {} if index in self._digests else self._read_whole(files, index)

    def _read_whole(self, files: UserFiles, index: int) -> dict[Entry, memoryview]:
        """Read a segment. If it has its checksum, note the digests and return the files."""
        data, contents = self._read(files, self.plain_files_in(index))
        if blake3(data).digest() != self.record.checksums.get(index):
            self._digests[index] = b""
            return {}

        entries = self.listing.segment(index).values()
        self._digests[index] = b"".join([_digest(contents.get(entry, b"")) for entry in entries])
        return contents

    def _read_again(
        self, files: UserFiles, index: int, wanted: Collection[Entry]
    ) -> dict[Entry, memoryview]:
        """Read some files of a verified segment, and return those that still have their digests."""
        digests = self._digests[index]
        if not digests:
            return {}

        starts = range(0, len(digests), FILE_DIGEST_BYTES)
        expected = {
            entry: digests[start : start + FILE_DIGEST_BYTES]
            for start, entry in zip(starts, self.listing.segment(index).values(), strict=False)
            if entry in wanted
        }
        _, contents = self._read(files, list(expected))
        return {entry: data for entry, data in contents.items() if _digest(data) == expected[entry]}

    def _read(
        self, files: UserFiles, entries: list[Entry]
    ) -> tuple[memoryview, dict[Entry, memoryview]]:
        """Read files into one buffer; return that and each file's part. Both are unverified.

        The buffer is empty, and there are no parts, if a file is missing or too short.
        """
        *offsets, size_bytes = accumulate([entry.size_bytes for entry in entries], initial=0)
        placed = [file for file in zip(offsets, entries, strict=True) if file[1].size_bytes]
        data = own_buffer(size_bytes)
        if not files.read_into(self.record.root, data, placed):
            return data[:0], {}
        return data, {entry: data[at : at + entry.size_bytes] for at, entry in placed}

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


def _digest(content: bytes | memoryview) -> bytes:
    return blake3(content).digest(FILE_DIGEST_BYTES)
