"""Decides what a request does to one name in a view, a job's private directory in the cache.

Example: ``run --data`` has put ``a`` and ``b`` into a job's view. The job edits ``a``, both files
change at the source, and the job requests the directory again. Then ``b`` is replaced. The edited
``a`` stays, and is reported as a conflict.

This is a three-way merge. Its base is the entry that the daemon has put into the view (``Given``),
and its two sides are the entry that is there now and that of the copy which the user's jobs share.

Invariant: what the job has written is never replaced or removed.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class EntryVersion(NamedTuple):
    """One state of a file or symbolic link."""

    inode: int
    size_bytes: int
    mtime_ns: int


class Given(NamedTuple):
    """An entry as the daemon has put it into a view.

    ``source`` tells what it was made from: the inode of the shared file, or a checksum of a link's
    text. The size and mtime are those of that source too.
    """

    inode: int
    size_bytes: int
    mtime_ns: int
    source: int

    @property
    def in_view(self) -> EntryVersion:
        return EntryVersion(self.inode, self.size_bytes, self.mtime_ns)

    @property
    def shared(self) -> EntryVersion:
        return EntryVersion(self.source, self.size_bytes, self.mtime_ns)

    @property
    def is_hard_link(self) -> bool:
        return self.inode == self.source


# Stands for every directory, whose size and times say nothing about its origin.
DIRECTORY = EntryVersion(0, -1, 0)
GIVEN_DIRECTORY = Given(*DIRECTORY, source=0)


class Step(Enum):
    """What becomes of a name."""

    KEEP = auto()
    FOLLOW = auto()  # make it like the shared copy, which may mean to remove it
    CONFLICT = auto()  # keep the job's edit of a changed original, or its removal of an entry


def step_for(given: Given | None, found: EntryVersion | None, shared: EntryVersion | None) -> Step:
    """The step for one name. ``found``: what the view has now. None stands for no entry."""
    was_in_view = given.in_view if given else None
    was_shared = given.shared if given else None
    if found == was_in_view:
        return Step.KEEP if shared == was_shared else Step.FOLLOW

    # The job has changed it. Ignore the shared file's inode: an edit through the hard link makes
    # the daemon restore that file, with a new inode.
    if _version(shared) == _version(was_shared):
        return Step.CONFLICT if found is None else Step.KEEP
    if found is None:
        return Step.FOLLOW
    return Step.KEEP if found == shared == DIRECTORY else Step.CONFLICT


def _version(state: EntryVersion | None) -> tuple[int, int] | None:
    return state and (state.size_bytes, state.mtime_ns)
