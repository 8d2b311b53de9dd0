"""The records of a recursive copy: what is staged, what has failed, and what that withholds.

An entry is *staged* when it is written under a temporary name, and *published* by a rename. It is
*withheld*, and so never published, if it may refer to data that could not be copied.
"""

from __future__ import annotations

import math
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from swarmcache.client.cp.publication import publication_key
from swarmcache.client.cp.replica import Written
from swarmcache.client.cp.run import CopyOutcome
from swarmcache.client.cp.source_changes import MARKER_MAX_BYTES, names_checkpoint
from swarmcache.client.files.source import real_path_of

GROWING = "it is still being written, and is not a log"


@dataclass(slots=True, eq=False)
class Unit:
    """What one rename publishes: a new directory, or a file or link in an existing one.

    ``staged``: empty if nothing is to be renamed. ``lacks``: a source in it that failed.
    ``newest_ns``: the latest mtime of its files and links.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes = b""  # ``target`` after a link that the user named
    staged: bytes = b""
    files: list[Written] = field(default_factory=list)
    lacks: bytes = b""
    newest_ns: int = 0
    is_named: bool = False  # by the user
    published: bool = False

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.status.st_mode)

    @property
    def key(self) -> tuple[int, int, int]:
        return publication_key(self.status, self.newest_ns)


@dataclass(slots=True)
class Directory:
    """A directory of the destination, at ``path`` for now. ``unit``: the new one that holds it.

    ``closed``: the owner's permissions that the source lacks, which are removed after the copy.
    """

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: Unit | None
    closed: int


@dataclass(slots=True)
class Leaf:
    """A file or link of the destination. In a new directory, it is at ``path`` for now."""

    source: bytes
    target: bytes
    status: os.stat_result
    path: bytes
    unit: Unit
    real_source: bytes
    staged: bytes = b""  # where its copy is, if it has one
    written: Written | None = None


class Ledger:
    """The state that all steps of one recursive copy share.

    ``pairs``: each source with its target. ``destination``: the path that the user named.
    """

    def __init__(self, pairs: list[tuple[bytes, bytes]], destination: bytes) -> None:
        self.pairs = list(dict.fromkeys(pairs))
        self.destination = destination

        self.units: list[Unit] = []
        self.directories: dict[bytes, Directory] = {}  # by real path, parents first
        self.leaves: dict[bytes, Leaf] = {}  # by real path

        self.listed: dict[bytes, os.stat_result] = {}  # the first status of each file and link
        self.done: set[tuple[bytes, bytes]] = set()  # sources with their targets
        self.deferred: dict[tuple[bytes, bytes], Unit | None] = {}  # to the second listing

        self.growing: set[bytes] = set()  # the sources that grow and are not logs
        self._has_skipped = False
        self._ignores_failures = False
        self.missing = b""  # a named source that does not exist
        self.failed = b""  # the first source whose data is missing
        self._failed_ns = math.inf  # the earliest mtime of such a source

    @property
    def is_complete(self) -> bool:
        """Whether nothing has been left out so far."""
        return not (self._has_skipped or self.growing)

    def written(self) -> list[Written]:
        return [file for unit in self.units for file in unit.files]

    def remove_leaf(self, real_target: bytes) -> Leaf:
        """Drop the records of a file or link, so that the next listing has it again."""
        leaf = self.leaves.pop(real_target)
        self.done.discard((leaf.source, leaf.target))

        if not leaf.unit.is_directory:
            self.units.remove(leaf.unit)
        elif leaf.written is not None:
            leaf.unit.files.remove(leaf.written)
        return leaf

    def restore_leaf(self, real_target: bytes, leaf: Leaf) -> None:
        """Undo ``remove_leaf``, for a leaf in a new directory."""
        self.leaves[real_target] = leaf
        self.done.add((leaf.source, leaf.target))
        if leaf.written is not None:
            leaf.unit.files.append(leaf.written)

    def remove_directory(self, real_target: bytes) -> Directory:
        """Drop the records of a new directory that has no entries left."""
        directory = self.directories.pop(real_target)
        if directory.unit is not None and directory.unit.staged == directory.path:
            self.units.remove(directory.unit)
        return directory

    @contextmanager
    def ignoring_failures(self) -> Iterator[None]:
        """Record no failure during the block, because the caller will try those sources again."""
        self._ignores_failures = True
        try:
            yield
        finally:
            self._ignores_failures = False

    def skip(self, source: bytes, target: bytes, error: str) -> CopyOutcome:
        """Report a source, and do not try it again."""
        if not self._ignores_failures:
            self.done.add((source, target))
            self._has_skipped = True
        return CopyOutcome(source, target, error=error)

    def fail(self, source: bytes, target: bytes, error: str, unit: Unit | None) -> CopyOutcome:
        """Report a source whose data is missing, which withholds what may refer to it."""
        if self._ignores_failures:
            return self.skip(source, target, error)

        self.failed = self.failed or source

        listed = self.listed.get(source)
        mtime_ns = listed.st_mtime_ns if listed else -math.inf
        self._failed_ns = min(self._failed_ns, mtime_ns)

        if unit is not None:
            unit.lacks = unit.lacks or source
        return self.skip(source, target, error)

    def note_growth(self, source: bytes, target: bytes, unit: Unit) -> None:
        """Record a growing file that is not a log. If it is part of a checkpoint, it has failed."""
        if self.is_in_checkpoint(source):
            self.fail(source, target, GROWING, unit)
        elif not self._ignores_failures:
            self.growing.add(source)

    def is_in_checkpoint(self, source: bytes) -> bool:
        """Whether a file seems to belong to a checkpoint, judged by names.

        These count: the source and target that the user gave, and the file's path below that
        source.
        """
        named_source, named_target = next(
            pair for pair in self.pairs if (source + b"/").startswith(os.path.join(pair[0], b""))
        )
        names = [os.path.basename(real_path_of(path)) for path in (named_source, named_target)]
        return any(map(names_checkpoint, [*names, source.removeprefix(named_source)]))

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
