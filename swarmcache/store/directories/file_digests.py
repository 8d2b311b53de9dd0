"""The digests of the small files of a copy, by which each can be verified alone.

A segment has one digest for each file of its pack, in the same order. They are stored behind the
snapshot, and the segment's checksum in the record is the BLAKE3 of them all. So they need no care
in a crash: if they do not match, they are computed from the files again.

Releases up to 0.14.0 stored none, and their checksum is that of the files' bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

from blake3 import blake3

from swarmcache.engine.wire.snapshot import Entry, PackedFile, packed_among
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import Listing, Record
from swarmcache.system.service.buffers import own_buffer
from swarmcache.values.ids import Digest

FILE_DIGEST_BYTES = 16  # less than an entry takes in its snapshot

Digests = dict[bytes, bytes]  # by name


def digests_in(data: memoryview, files: Iterable[PackedFile]) -> list[bytes]:
    return [
        blake3(data[offset : offset + entry.size_bytes]).digest(FILE_DIGEST_BYTES)
        for offset, entry in files
    ]


def checksum_of(digests: bytes) -> Digest:
    """The checksum of a segment whose files have these digests."""
    return Digest(blake3(digests).digest())


def by_name(entries: Sequence[Entry], digests: bytes) -> Digests:
    """Split the concatenated digests of these files."""
    starts = range(0, len(digests), FILE_DIGEST_BYTES)
    return {
        entry.name: digests[start : start + FILE_DIGEST_BYTES]
        for entry, start in zip(entries, starts, strict=False)
    }


def read_and_hash(
    files: UserFiles, top: bytes, entries: Sequence[Entry]
) -> tuple[memoryview, bytes] | None:
    """The pack of these files below a directory, and their digests. Raises OSError.

    None if one is missing or too short.
    """
    *offsets, size_bytes = accumulate([entry.size_bytes for entry in entries], initial=0)
    placed = list(zip(offsets, entries, strict=True))
    data = own_buffer(size_bytes)
    if not files.read_into(top, data, [file for file in placed if file[1].size_bytes]):
        return None
    return data, b"".join(digests_in(data, placed))


def stored_digests(record: Record, listing: Listing, index: int) -> bytes | None:
    """The digests of a written segment; None unless they are stored intact."""
    digests = listing.read_digests(index)
    return digests if checksum_of(digests) == record.checksums.get(index) else None


def computed_digests(record: Record, listing: Listing, index: int, files: UserFiles) -> Digests:
    """The digests of a written segment, from its files; none if one has changed. Raises OSError."""
    checksum = record.checksums.get(index)
    packed = packed_among(listing.segment(index).values())
    plain = record.plain_among(packed)

    for entries in [plain] if plain == packed else [plain, packed]:
        found = read_and_hash(files, record.root, entries)
        if found is not None and checksum in (checksum_of(found[1]), blake3(found[0]).digest()):
            return by_name(entries, found[1])
    return {}


def changed_files(record: Record, listing: Listing, index: int, files: UserFiles) -> list[Entry]:
    """Hash the read-only small files of a segment, and return those that differ. Raises OSError.

    Without stored digests, a difference counts for all of them.
    """
    packed = packed_among(listing.segment(index).values())
    plain = record.plain_among(packed)
    stored = stored_digests(record, listing, index)
    if stored is None:
        has_sizes = all(_has_size(files, record, entry) for entry in plain)
        return [] if has_sizes and computed_digests(record, listing, index, files) else plain

    expected = by_name(packed, stored)
    return [
        entry for entry in plain if digest_on_disk(files, record, entry) != expected[entry.name]
    ]


def digest_on_disk(files: UserFiles, record: Record, entry: Entry) -> bytes | None:
    """Hash one file of a copy; None if it cannot be read. Raises OSError."""
    content = files.read_entry(record.root, entry, entry.size_bytes + 1)
    return None if content is None else blake3(content).digest(FILE_DIGEST_BYTES)


def _has_size(files: UserFiles, record: Record, entry: Entry) -> bool:
    """Whether a file has not grown. One behind a link has no status."""
    status = files.status(record.path_of(entry.name))
    return status is None or bool(entry.source) or status.st_size == entry.size_bytes
