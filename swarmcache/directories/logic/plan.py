"""Decides how each entry of a snapshot gets into a copy, and which local file may stand for it.

A list, a directory and its parent split the same files into different packs, so no pack id tells
that the files are here.

Under another name, a file is known only by its volume, inode number, size, mtime and ctime. No
other file has all five: one that gets the same inode later has a later ctime, because a file is not
read before its timestamps have settled.

Invariant: jobs may be using the copy, so no step removes a name that the snapshot lists. Whatever
is there is replaced by a rename. Where the final state is not at hand yet, a link to the original
takes the place meanwhile.
"""

from __future__ import annotations

from collections.abc import Hashable
from enum import Enum

from swarmcache.chunks import FileVersion
from swarmcache.engine.wire.relay import is_bucket_path, without_selection
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind


class Found(Enum):
    """What is at the path of an entry."""

    NOTHING = 0
    DIRECTORY = 1
    REPLICA = 2  # a hard link to one
    WRITABLE = 3  # a file that a job has added, or may write
    OTHER = 4


class Route(Enum):
    """Where an entry comes from."""

    PACK = "it is written from its segment's pack"
    REPLICA = "the client gets it as a single file"
    SNAPSHOT = "the entry itself describes it: a directory or a link"


class Clearing(Enum):
    """What must take the place of the present thing before the entry can."""

    NONE = "nothing: a rename replaces it"
    LINK = "a link to the original"
    LINK_FARM = "a directory whose files are links to the originals"


def route_of(entry: Entry, found: Found) -> Route:
    """Choose where an entry comes from, given what is at its path in the copy.

    A small file that the user got singly stays a replica, with its pins and holds. One that is
    outdated and has neither counts as ``Found.OTHER``.
    """
    if entry.kind is not Kind.FILE:
        return Route.SNAPSHOT
    single = found is Found.REPLICA and not entry.source
    return Route.REPLICA if single or entry.large else Route.PACK


def clearing_for(entry: Entry, found: Found) -> Clearing:
    """Choose the placeholder, if any, that must replace ``found`` before the entry can.

    A rename cannot put a file in the place of a directory, or the reverse. A request for a single
    file never replaces a writable one, and unpacking keeps one that is meant to be writable.
    """
    if found is Found.NOTHING:
        return Clearing.NONE
    if entry.kind is Kind.DIRECTORY:
        return Clearing.NONE if found is Found.DIRECTORY else Clearing.LINK_FARM
    in_the_way = found is Found.DIRECTORY or (found is Found.WRITABLE and entry.kind is Kind.FILE)
    return Clearing.LINK if in_the_way else Clearing.NONE


def is_same_file(ours: Entry, theirs: Entry) -> bool:
    """Whether two scans saw the same state of the file at one path."""
    return ours.kind is theirs.kind is Kind.FILE and ours.fingerprint == theirs.fingerprint


def is_version(entry: Entry | None, version: FileVersion) -> bool:
    """Whether a scan and a request for a single file saw the same state of it."""
    if entry is None:
        return False

    fingerprint = (version.size_bytes, version.mtime_ns, version.ctime_ns)
    same_inode = not entry.inode or version.origin_fields.inode == str(entry.inode)
    return same_inode and fingerprint == (entry.size_bytes, entry.mtime_ns, entry.ctime_ns)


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
        return without_selection(entry.real_path(root)), entry.fingerprint
    return entry.fingerprint


def may_be_other_name(version: FileVersion, path: bytes) -> bool:
    """Whether a version at this path that agrees in all else would be the same file.

    Both paths must be on one volume.
    """
    if version.origin_fields.inode in ("", "0") or version.ctime_ns is None:
        return False
    if is_bucket_path(version.path):
        return without_selection(path) == without_selection(version.path)
    return True
