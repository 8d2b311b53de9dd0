"""Checks whether a directory of a copy would show its source if it were mounted whole.

It may not, for two reasons. Another job may have added or removed names. And a file may be a link:
to another place in the cache, or back to the original.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container

from msgspec import Struct, field

from swarmcache.system.copies import user_directory_of

_SHARED_LIBRARY = re.compile(rb"\.so(\.\d+)*$")


class Listing(Struct):
    """What a directory of a copy has."""

    names_hash: int = 0  # the sum over its names, which saves keeping a million of them
    # The files that are links, by name: the cached file that each leads to, or else b"".
    linked_files: dict[bytes, bytes] = field(default_factory=dict)


def list_copy(directory: bytes, expected_links: Container[bytes]) -> Listing | None:
    """Read a directory, given the paths at which the snapshot has links. None if it is gone."""
    if os.path.islink(directory):
        return None

    listing = Listing()
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                listing.names_hash += hash(entry.name)
                if entry.is_symlink() and entry.path not in expected_links:
                    listing.linked_files[entry.name] = _cached_file_behind(entry.path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return listing


def _cached_file_behind(link: bytes) -> bytes:
    """The file in the cache that a link leads to; empty if it leads anywhere else."""
    text = os.readlink(link)
    if text.startswith(b"/") and not user_directory_of(text):
        return b""

    target = os.path.realpath(link)
    return target if os.path.isfile(target) and user_directory_of(target) else b""


def is_noexec(path: bytes) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_NOEXEC)


def needs_exec(copy: bytes) -> bool:
    """Whether a file is a program or a shared library."""
    if not os.path.isfile(copy):
        return False
    if _SHARED_LIBRARY.search(copy):
        return True
    if not os.stat(copy).st_mode & 0o111:
        return False

    with open(copy, "rb") as file:  # on some file servers all files are executable
        return file.read(4).startswith((b"#!", b"\x7fELF"))
