"""The record of what ``run`` has put into a job's views (``values/views.py``) on this node.

The fetcher writes it into the job's directory of links. The job's own requests read and extend it
(``follower.py``).
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from itertools import islice

from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.values.views import behind_view

# The kinds of paths in the record.
VIEW = b"V"  # a view of the job (``values/views.py``)
INPUT = b"I"  # a file or directory in a view that stands for a shared copy
REQUESTED = b"R"  # only the path "/": the job itself has requested a copy

# Each node lists a directory to link its entries, which takes an NFS call for about 200 names.
LISTED_MAX = 20_000
_FILE_NAME = b"/.swarmcache-surroundings"


class Surroundings:
    """One job's record. ``paths``: for each kind, its paths with their globs of ``--writable``."""

    def __init__(self, link_directories: Iterable[bytes]) -> None:
        """Each of the node's directories of links has the record, since a job sees only one."""
        self.paths: defaultdict[bytes, dict[bytes, list[bytes]]] = defaultdict(dict)
        self._files = [directory + _FILE_NAME for directory in link_directories]

        for name in self._files:
            with suppress(OSError), open(name, "rb") as file:
                for entry in file.read().split(b"\0")[:-1]:
                    kind, detail, path = entry.split(b" ", 2)
                    self.paths[kind][path] = _globs_in(detail)

    def add(self, kind: bytes, path: bytes, writable: Sequence[bytes] = ()) -> None:
        """Record a path. Raises OSError."""
        if self.paths[kind].get(path) != list(writable):
            self.paths[kind][path] = list(writable)
            detail = ",".join(glob.hex() for glob in writable).encode()
            for name in self._files:
                with open(name, "ab", buffering=0) as file:
                    file.write(b"%s %s %s\0" % (kind, detail, path))


def _globs_in(detail: bytes) -> list[bytes]:
    return [bytes.fromhex(glob) for glob in detail.decode().split(",") if glob]


def link_missing_entries(directory: bytes, inputs: Container[bytes]) -> None:
    """Complete a view's directory with links into the cached directory that it stands for.

    ``inputs`` are complete already. Raises OSError.
    """
    pending = [directory]
    while pending:
        path = pending.pop()
        if path in inputs or os.path.islink(path) or not os.path.isdir(path):
            continue
        shared = behind_view(path)
        for name in first_names(shared):
            create_link(path + b"/" + name, shared + b"/" + name)
            pending.append(path + b"/" + name)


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
