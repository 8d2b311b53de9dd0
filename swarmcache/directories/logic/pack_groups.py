"""Groups of packs, in which the small files of a directory travel as one torrent.

Packs that no node has are read from the file server as a split group, whose parts end between two
files. Packs that a node has are the chunks of their group, since it knows only their whole digests.
The digest of a chunk is the BLAKE3 of its bytes.

Pure values. The rule for ids in ``engine/logic/groups.py`` applies.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.groups import (
    READ_MAX_BYTES,
    Fragment,
    GroupLayout,
    PackGroup,
    part_count,
)
from swarmcache.engine.wire.snapshot import Entry, Segment

READ_FILES_MAX = 256  # with more, listing the files again costs more than a further read


def pack_group(
    packs: Sequence[FileVersion], segments: Sequence[Segment], *, split: bool
) -> PackGroup:
    """The group of these packs, given the segment of each. Slow if it is ``split``."""
    packs_bytes = [pack.size_bytes for pack in packs]
    group_bytes = sum(packs_bytes)

    chunks_bytes = []
    for segment in segments:
        count = part_count(segment.pack_bytes, group_bytes) if split else 1
        chunks_bytes += _part_sizes(segment, count)
    return PackGroup.of(packs, GroupLayout.of(packs_bytes, chunks_bytes), split=split)


def reads_of(segments: Sequence[Segment], fragments: Sequence[Fragment]) -> list[list[Fragment]]:
    """Divide the fragments of a leased range into lists that a client reads at a time.

    Python's cost is per such read, so one has several fragments if their files are few and fit one
    buffer.
    """
    reads: list[list[Fragment]] = []
    entries = size_bytes = 0
    for fragment in fragments:
        entries += segments[fragment.member].pack_files
        size_bytes += fragment.size_bytes
        if not reads or entries > READ_FILES_MAX or size_bytes > READ_MAX_BYTES:
            reads.append([])
            entries, size_bytes = segments[fragment.member].pack_files, fragment.size_bytes
        reads[-1].append(fragment)
    return reads


def segment_of_read(segments: Sequence[Segment], read: Sequence[Fragment]) -> Segment:
    """A segment of only those files that lie in the fragments of a read."""
    if len(read) == 1 and read[0].whole:
        return segments[read[0].member]

    entries: list[Entry] = []
    for fragment in read:
        offsets = range(fragment.start_bytes, fragment.start_bytes + fragment.size_bytes)
        files = segments[fragment.member].packed_files()
        entries += [entry for offset, entry in files if entry.size_bytes and offset in offsets]
    return Segment.of(entries)


def _part_sizes(segment: Segment, count: int) -> list[int]:
    """The sizes of up to ``count`` similar parts. A file goes where its middle is."""
    if count == 1:
        return [segment.pack_bytes]

    sizes_bytes = [0] * count
    for offset, entry in segment.files_by_offset().items():
        middle = offset + entry.size_bytes // 2
        sizes_bytes[middle * count // segment.pack_bytes] += entry.size_bytes
    return [size_bytes for size_bytes in sizes_bytes if size_bytes]
