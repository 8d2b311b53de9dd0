"""Groups of packs, in which the small files of a directory travel as one swarm.

Packs that no node has are read from the file server as a split group, whose parts end between two
files. Packs that a node has are the chunks of their group, since it knows only their whole digests.
The digest of a chunk is the BLAKE3 of its bytes.

Pure values. The rule for ids in ``core/groups.py`` applies.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.snapshot import Segment
from swarmcache.core.group_layout import GroupLayout, Span, part_count
from swarmcache.core.groups import PackGroup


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


def segment_of_span(segment: Segment, span: Span) -> Segment:
    """A segment of only those files that lie in ``span``, a byte range of the segment's pack."""
    if span.whole:
        return segment
    offsets = range(span.start_bytes, span.start_bytes + span.size_bytes)
    files = segment.files_by_offset()
    return Segment.of([entry for offset, entry in files.items() if offset in offsets])


def _part_sizes(segment: Segment, count: int) -> list[int]:
    """The sizes of up to ``count`` similar parts. A file goes where its middle is."""
    if count == 1:
        return [segment.pack_bytes]

    sizes_bytes = [0] * count
    for offset, entry in segment.files_by_offset().items():
        middle = offset + entry.size_bytes // 2
        sizes_bytes[middle * count // segment.pack_bytes] += entry.size_bytes
    return [size_bytes for size_bytes in sizes_bytes if size_bytes]
