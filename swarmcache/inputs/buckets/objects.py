"""The versions of objects, and the entries that their keys become in a directory. No I/O."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any, NamedTuple

from blake3 import blake3

from swarmcache.engine.wire.relay import OBJECT_MODE, ObjectVersion
from swarmcache.engine.wire.snapshot import Entry, Kind, is_safe_name
from swarmcache.errors import SourceUnreadable

NAME_MAX_BYTES = 255
NO_ETAG = "the endpoint sends no ETag, so a change would go unnoticed"


class NoVersion(SourceUnreadable):
    """A reply lacks the size or the ETag of an object. ``has_data``: it has a size above 0."""

    def __init__(self, reason: str, *, has_data: bool = False) -> None:
        super().__init__(reason)
        self.has_data = has_data


class Listed(NamedTuple):
    """An object in a listing."""

    key: str
    version: ObjectVersion


def tag_of(etag: str | None) -> int:
    """A hash of an ETag, with or without its quotes. Raises SourceUnreadable if there is none."""
    if not etag:
        raise SourceUnreadable(NO_ETAG)
    digest = blake3(etag.removeprefix("W/").strip('"').encode()).digest(8)
    return int.from_bytes(digest) >> 1


def version_of(size_bytes: int, modified_s: float, etag: str | None) -> ObjectVersion:
    """The version of an object. Raises SourceUnreadable.

    A reply to HEAD has whole seconds, and a listing may have more digits, so those are dropped. The
    tag takes their place: whatever compares sizes and mtimes then notices a replacement within one
    second too.
    """
    tag = tag_of(etag)
    return ObjectVersion(size_bytes, max(int(modified_s), 0) * 10**9 + tag % 10**9, tag)


def version_from(fields: dict[str, Any], size_field: str) -> ObjectVersion:
    """The version in the reply to a HEAD, or in an item of a listing. Raises NoVersion."""
    if size_field not in fields:
        raise NoVersion("the endpoint does not tell the size of an object")
    if not fields.get("ETag"):
        raise NoVersion(NO_ETAG, has_data=fields[size_field] > 0)

    modified_s = fields["LastModified"].timestamp() if "LastModified" in fields else 0
    return version_of(fields[size_field], modified_s, fields["ETag"])


def version_in(entry: Entry) -> ObjectVersion:
    """The version that ``entries_of`` has put into an entry."""
    return ObjectVersion(entry.size_bytes, entry.mtime_ns, entry.inode)


def is_file_name(key: bytes) -> bool:
    """Whether a key is a normalised relative path that a file can have."""
    return is_safe_name(key) and max(map(len, key.split(b"/"))) <= NAME_MAX_BYTES


def prefix_of(key: str) -> str:
    """The prefix that a key stands for: empty, or with a final slash."""
    return key if not key or key.endswith("/") else key + "/"


def entries_of(prefix: str, listing: Iterable[Listed]) -> list[Entry]:
    """The sorted entries of the directory that a prefix becomes. Raises SourceUnreadable.

    ``prefix`` is empty or ends in a slash. A *folder marker* is skipped: an empty object whose
    key ends in a slash, or that has other objects below its name.
    """
    files: dict[bytes, Entry] = {}
    for key, version in listing:
        if key.endswith("/") and not version.size_bytes:
            continue

        name = key.removeprefix(prefix).encode()
        if not key.startswith(prefix) or not is_file_name(name):
            raise SourceUnreadable(f"the key {key!r} cannot be the name of a file")
        marks = (version.size_bytes, version.mtime_ns, version.mtime_ns, version.tag)
        files[name] = Entry(name, Kind.FILE, *marks, mode=OBJECT_MODE)

    directories: dict[bytes, Entry] = {}
    for name in files:
        parent = os.path.dirname(name)
        while parent and parent not in directories:
            if parent in files and files[parent].size_bytes:
                keys = f"{prefix + parent.decode()!r} and {prefix + name.decode()!r}"
                raise SourceUnreadable(f"the keys {keys} cannot both be the names of files")
            directories[parent] = Entry(parent, Kind.DIRECTORY)
            parent = os.path.dirname(parent)

    entries = files | directories  # a directory replaces its marker
    return [entries[name] for name in sorted(entries)]
