"""The records of a pass of ``cp -r``: what is staged, what has failed, and what that withholds.

An entry is *staged* when it is written under a temporary name, and *published* by a rename. It is
*withheld*, and so never published, if it may refer to data that could not be copied.
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Set

from msgspec import Struct

from swarmcache.writeback.logic.late_entries import File, is_awaited, is_within
from swarmcache.writeback.replica import Written
from swarmcache.writeback.session import CopyOutcome
from swarmcache.writeback.source_changes import MARKER_MAX_BYTES
from swarmcache.writeback.tree.entries import Entry

GROWING = "it is still being written, and is not a log"
_RANKS = {stat.S_IFDIR: 0, stat.S_IFREG: 1, stat.S_IFLNK: 2}


class Unit(Struct, eq=False):
    """What one rename publishes: a new directory, or a file or link in an existing one.

    ``staged``: empty if nothing is to be renamed. ``lacks``: a source in it that failed.
    ``newest_ns``: the latest mtime of its files and links.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes = b""  # ``target`` after a link that the user named
    staged: bytes = b""
    files: list[Written] = []
    lacks: bytes = b""
    newest_ns: int = 0
    is_named: bool = False  # by the user
    replaces_link: bool = False  # a directory, for a named link whose target is a link
    published: bool = False

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def key(self) -> tuple[int, int, int]:
        return publication_key(self.status, self.newest_ns)


class Directory(Struct):
    """A directory of the destination, at ``path`` for now. ``unit``: the new one that holds it.

    ``closed``: the owner's permissions that the source lacks, which are removed after the copy.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: Unit | None
    closed: int
    entry: Entry


class Leaf(Struct):
    """A file or link of the destination. In a new directory, it is at ``path`` for now."""

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: Unit
    entry: Entry
    facts: File  # for the decisions about it
    staged: bytes = b""  # where its copy is, if it has one
    written: Written | None = None

    @property
    def read_status(self) -> os.stat_result:
        """That of the source when it was read, or else when it was listed."""
        return self.written.source_status if self.written else self.status

    def miss(self) -> None:
        """Record that the job has changed the source before it had a usable copy."""
        self.facts = self.facts._replace(is_missed=True)


class Ledger:
    """The state that all steps of one pass share.

    ``pairs``: each source with its target. ``destination``: the path that the user named.
    """

    def __init__(self, pairs: list[tuple[bytes, bytes]], destination: bytes) -> None:
        self.pairs = pairs
        self.destination = destination

        self.units: list[Unit] = []
        self.directories: dict[bytes, Directory] = {}  # by real path, parents first
        self.leaves: dict[bytes, Leaf] = {}  # by real path

        self.listed: dict[bytes, os.stat_result] = {}  # the status of each file and link
        self.growing: dict[bytes, CopyOutcome] = {}  # by source: those that grow and are not logs
        self.notes: list[CopyOutcome] = []  # about the links that ``--update`` has skipped
        self.is_marked = False  # the new destination has the mark of an unfinished copy
        self._has_skipped = False
        self.missing = b""  # a named source that does not exist
        self.failed = b""  # the first source whose data is missing
        self._failed_ns = math.inf  # the earliest mtime of such a source

    @property
    def is_complete(self) -> bool:
        """Whether nothing has been left out so far."""
        return not (self._has_skipped or self.growing)

    def written(self) -> list[Written]:
        return [file for unit in self.units for file in unit.files]

    def forget(self, paths: Set[bytes]) -> None:
        """Drop the records of the leaves and new directories at and below these real paths."""
        if not paths:
            return

        self.leaves = {
            real: leaf for real, leaf in self.leaves.items() if not is_within(real, paths)
        }
        self.directories = {
            real: directory
            for real, directory in self.directories.items()
            if directory.unit is None or not is_within(real, paths)
        }

        units = {each.unit for each in (self.leaves | self.directories).values()}
        files = {leaf.written for leaf in self.leaves.values()}
        self.units = [unit for unit in self.units if unit in units]
        for unit in self.units:
            unit.files = [file for file in unit.files if file in files]

    def skip(self, source: bytes, target: bytes, error: str) -> CopyOutcome:
        """Report a source that is left out."""
        self._has_skipped = True
        return CopyOutcome(source, target, error=error)

    def fail(self, source: bytes, target: bytes, error: str, unit: Unit | None) -> CopyOutcome:
        """Report a source whose data is missing, which withholds what may refer to it."""
        self.failed = self.failed or source

        listed = self.listed.get(source)
        mtime_ns = listed.st_mtime_ns if listed else -math.inf
        self._failed_ns = min(self._failed_ns, mtime_ns)

        if unit is not None:
            unit.lacks = unit.lacks or source
        return self.skip(source, target, error)

    def note_growth(self, leaf: Leaf, error: str = GROWING) -> None:
        """Record a growing file that is not a log, with the error that it may end in."""
        if is_awaited(leaf.facts):
            leaf.miss()
        else:
            self.growing[leaf.source] = CopyOutcome(leaf.source, leaf.target, error=error)

    def withheld_by(self, unit: Unit) -> bytes:
        """The failed source because of which a unit is not published, if any."""
        if unit.lacks:
            return unit.lacks
        if unit.is_directory:
            return self.failed if unit.newest_ns >= self._failed_ns else b""
        if self.failed:
            return self.failed

        # A job that is cut short often lacks one of its results, which must not cost it the others.
        is_named_marker = unit.is_named and unit.status.st_size <= MARKER_MAX_BYTES
        return self.missing if is_named_marker else b""


def withheld_outcome(source: bytes, target: bytes, cause: bytes) -> CopyOutcome:
    reason = f"withheld, because {os.fsdecode(cause)!r} was not copied"
    return CopyOutcome(source, target, error=reason)


def publication_key(status: os.stat_result, newest_ns: int = 0) -> tuple[int, int, int]:
    """Sorts entries so that a marker follows the data that it points to.

    Directories come first and links last. Files go oldest first, which is the order in which their
    writer finished them. Of two with the same mtime, the smaller is more likely the marker.
    ``newest_ns``: the latest mtime below a directory.
    """
    rank = _RANKS[stat.S_IFMT(status.st_mode)]
    return rank, max(status.st_mtime_ns, newest_ns), -status.st_size


def newest_file(keys: dict[bytes, tuple[int, int, int]]) -> bytes | None:
    """Of entries with their ``publication_key``, the regular file that is published last."""
    files = (name for name in reversed(keys) if keys[name][0] == _RANKS[stat.S_IFREG])
    return max(files, key=keys.__getitem__, default=None)
