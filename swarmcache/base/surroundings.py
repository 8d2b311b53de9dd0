"""The record of what ``run`` has put around a job's ``--data`` files on this node.

The fetcher writes it into the job's directory of links. The job's own requests read and extend it
(``client/surroundings.py``), and the agent cleans up by it.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from swarmcache.base.locations import LINK_MTIME_NS

# The kinds of paths in the record.
VIEW = b"V"  # a view of the job (``views.py``)
HARD_LINK = b"H"  # a file in a view that is a hard link to the shared copy
LINKED = b"L"  # a directory outside the views that has links to its uncached entries
WHOLE = b"W"  # the copy of a directory, which needs no such links
REQUESTED = b"R"  # only the path "/": the job itself has requested a copy

# Each node lists a directory to link its entries, which takes an NFS call for about 200 names.
LISTED_MAX = 20_000
_FILE_NAME = b"/.swarmcache-surroundings"


class Surroundings:
    """One job's record. ``paths``: for each kind, its paths with their latest details."""

    def __init__(self, link_directories: Iterable[bytes]) -> None:
        """Each of the node's directories of links has the record, since a job sees only one."""
        self.paths: defaultdict[bytes, dict[bytes, bytes]] = defaultdict(dict)
        self._files = [directory + _FILE_NAME for directory in link_directories]

        for name in self._files:
            with suppress(OSError), open(name, "rb") as file:
                for entry in file.read().split(b"\0")[:-1]:
                    kind, detail, path = entry.split(b" ", 2)
                    self.paths[kind][path] = detail

    def add(self, kind: bytes, path: bytes) -> None:
        """Record a path; a hard link with its ``identity_of``. Raises OSError."""
        detail = identity_of(path) if kind == HARD_LINK else b""
        if self.paths[kind].get(path) != detail:
            self.paths[kind][path] = detail
            for name in self._files:
                with open(name, "ab", buffering=0) as file:
                    file.write(b"%s %s %s\0" % (kind, detail, path))


def identity_of(path: bytes) -> bytes:
    """What changes when a file is edited or replaced. Raises OSError."""
    status = os.lstat(path)
    return b"%d,%d,%d" % (status.st_ino, status.st_size, status.st_mtime_ns)


def create_link(path: bytes, target: bytes) -> None:
    """Create a symbolic link that is not taken for the job's, unless the path exists."""
    with suppress(FileExistsError):
        os.symlink(target, path)
        os.utime(path, ns=(LINK_MTIME_NS, LINK_MTIME_NS), follow_symlinks=False)


def first_names(directory: bytes) -> list[bytes]:
    """Up to ``LISTED_MAX`` names in a directory; none if it is missing or unreadable."""
    try:
        with os.scandir(directory) as entries:
            return [entry.name for entry in islice(entries, LISTED_MAX)]
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []
