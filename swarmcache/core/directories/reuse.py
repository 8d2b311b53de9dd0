"""Decides when a file that is on this node may stand for an entry of a snapshot.

A list, a directory and its parent split the same files into different packs, so no pack id tells
that the files are here.
"""

from __future__ import annotations

from collections.abc import Collection

from swarmcache.chunks import FileVersion
from swarmcache.core.directories.snapshot import PACK_MAX_BYTES, SEGMENT_ENTRIES_MAX, Entry, Kind

# The names of one segment lie in segments of another copy that have those names, and at each end
# at most one segment of other names.
VERIFIED_SEGMENTS_MAX = 3


def is_same_file(ours: Entry, theirs: Entry) -> bool:
    """Whether two scans saw the same state of the file at one path."""
    return ours.kind is theirs.kind is Kind.FILE and ours.marks == theirs.marks


def shows_rewrites(entry: Entry) -> bool:
    """Whether an entry's marks would change with new content of the same size and mtime.

    That needs an inode number or a ctime of its own. sshfs and gcsfuse have neither.
    """
    return bool(entry.inode) or entry.ctime_ns != entry.mtime_ns


def is_version(entry: Entry | None, version: FileVersion) -> bool:
    """Whether a scan and a request for a single file saw the same state of it."""
    if entry is None:
        return False

    marks = (version.size_bytes, version.mtime_ns, version.ctime_ns)
    same_inode = not entry.inode or version.origin_fields.inode == str(entry.inode)
    return same_inode and marks == (entry.size_bytes, entry.mtime_ns, entry.ctime_ns)


def is_worth_verifying(segments: Collection[tuple[int, int]]) -> bool:
    """Whether to read segments of other copies whole, given as (entries, bytes), for one pack.

    Only a whole segment has a checksum. A list that takes a few files from each of many segments
    would read the whole directory.
    """
    return (
        sum(entries for entries, _ in segments) <= VERIFIED_SEGMENTS_MAX * SEGMENT_ENTRIES_MAX
        and sum(size_bytes for _, size_bytes in segments) <= VERIFIED_SEGMENTS_MAX * PACK_MAX_BYTES
    )
