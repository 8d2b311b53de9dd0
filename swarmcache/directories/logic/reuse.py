"""Decides when a file that is on this node may stand for an entry of a snapshot.

A list, a directory and its parent split the same files into different packs, so no pack id tells
that the files are here.

Under another name, a file is known only by its volume, inode number, size, mtime and ctime.
No other file has all five: one that gets the same inode later has a later ctime, because a file is
not read before its timestamps have settled.
"""

from __future__ import annotations

from collections.abc import Hashable

from swarmcache.chunks import FileVersion
from swarmcache.engine.wire.relay import is_bucket_path, without_selection
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind


def is_same_file(ours: Entry, theirs: Entry) -> bool:
    """Whether two scans saw the same state of the file at one path."""
    return ours.kind is theirs.kind is Kind.FILE and ours.marks == theirs.marks


def is_version(entry: Entry | None, version: FileVersion) -> bool:
    """Whether a scan and a request for a single file saw the same state of it."""
    if entry is None:
        return False

    marks = (version.size_bytes, version.mtime_ns, version.ctime_ns)
    same_inode = not entry.inode or version.origin_fields.inode == str(entry.inode)
    return same_inode and marks == (entry.size_bytes, entry.mtime_ns, entry.ctime_ns)


def is_on_same_file_system(source: DirectorySource, identity: str) -> bool:
    """Whether the directory with this ``DirectorySource.identity`` is on that of the source."""
    return _file_system(identity) == _file_system(source.identity)


def _file_system(identity: str) -> str:
    """An identity without the directory's inode number."""
    return identity.rsplit(":", 1)[0]


def nameless_key(root: bytes, entry: Entry) -> Hashable | None:
    """What a file has under all its names on one volume; None if it has no inode number.

    An ETag tells only the states of one object apart. So an object's other names are just those in
    other selections.
    """
    if not entry.inode:
        return None
    if is_bucket_path(root):
        return without_selection(entry.real_path(root)), entry.marks
    return entry.marks


def may_be_other_name(version: FileVersion, path: bytes) -> bool:
    """Whether a version at this path that agrees in all else would be the same file.

    Both paths must be on one volume.
    """
    if version.origin_fields.inode in ("", "0") or version.ctime_ns is None:
        return False
    if is_bucket_path(version.path):
        return without_selection(path) == without_selection(version.path)
    return True
