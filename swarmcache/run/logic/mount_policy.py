"""Decides what ``run --mount`` does with each entry of a directory. Pure logic.

A file that stays the original is only slower, whereas one that is wrongly mounted can cost a job
its results. So in doubt an entry stays the original. All paths are absolute.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import NamedTuple

from msgspec import Struct

from swarmcache.directories.logic.layout import LOCK_ENDINGS, Layout, is_in_any, may_be_lock

RECENT_DAYS = 30
GIT = b".git"
_TELLING_ENDINGS = (b"/" + GIT, *LOCK_ENDINGS)


class Treatment(Enum):
    """What the job sees at a path."""

    ORIGINAL = auto()  # with everything below it
    RECENT_WORK = auto()  # the original, but entries below it have verdicts of their own
    ONE_MOUNT = auto()  # the copy of the directory as a whole, or else nothing of it
    COPY = auto()  # mounted singly, or with its directory if that is crowded


class Candidate(NamedTuple):
    """An entry that could be mounted."""

    path: bytes
    is_empty_file: bool = False
    is_excluded: bool = False  # it matches ``--exclude`` or ``--writable``, or is the job's log


class Project(Struct, frozen=True):
    """A mounted directory that contains the working directory. By default there is none."""

    recent_work: AbstractSet[bytes] = frozenset()  # its top-level entries with recent changes
    named: AbstractSet[bytes] = frozenset()  # the paths in it with a ``--mount`` of their own


def decide(entry: Candidate, layout: Layout, project: Project) -> Treatment:
    """The verdict on an entry whose parent is not ``ORIGINAL``. The first matching rule wins."""
    path = entry.path
    if entry.is_excluded or path.endswith(b"/" + GIT):
        return Treatment.ORIGINAL

    # Every container image has stale locks, and cannot be started with a mount inside it.
    is_lock = may_be_lock(path, is_empty=entry.is_empty_file)
    if (is_lock or path in layout.open_databases) and not is_in_any(path, layout.container_roots):
        return Treatment.ORIGINAL

    if path in layout.container_roots:
        return Treatment.ONE_MOUNT

    if not is_in_any(path, project.recent_work):
        return Treatment.COPY
    if is_in_any(path, project.named) or layout.is_software(path):
        return Treatment.COPY
    return Treatment.RECENT_WORK


def exceptional_among(paths: Iterable[bytes], layout: Layout, project: Project) -> set[bytes]:
    """Those of some files for which ``decide`` has a rule of their own.

    The others get the same verdict as each other if they have the same parent and are not excluded.
    """
    paths = set(paths)
    exceptional = {path for path in paths if path.endswith(_TELLING_ENDINGS)}
    for listed in (layout.open_databases, project.recent_work, project.named):
        exceptional |= paths & listed
    return exceptional
