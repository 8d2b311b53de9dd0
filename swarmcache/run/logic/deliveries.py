"""Decides whether a copy tool may overwrite the original of a mounted file. Pure logic.

To *release* a file is to unmount its copy for the rest of the job. The job has decided from that
copy, so it may overwrite the original only where the two cannot differ in a way that matters.

Invariant: only a singly mounted file is released, and only if its original is as it was mounted.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from swarmcache.engine.wire.deliveries import Manner
from swarmcache.run.logic.protocol import Mount


class Refusal(Enum):
    """Why a result is saved instead of delivered, as a message with a place for the files."""

    CLOSED = (
        "the job could not copy its result to {}, because the directory is mounted read-only: give"
        " results a directory of their own, or name that one with --exclude"
    )
    CHANGED = (
        "the job could not copy its result to {}, because the original has changed since it was"
        " mounted: compare the two"
    )
    KEPT = (
        "the job could not copy its result to {}, because it had failed to rename, link or unlink"
        " the mounted file: name that with --exclude"
    )
    HARD_LINKED = (
        "the job could not copy its result to {}, because the mounted file has other hard links:"
        " name it with --exclude"
    )
    DIRECTORY = (
        "the job could not move its result to {}, because the earlier directory has mounted files:"
        " name it with --exclude"
    )


class WriteFate(Enum):
    """What happens to a write that is not refused."""

    RELEASE = auto()
    DENIED = auto()  # it would fail without swarmcache too


class Original(NamedTuple):
    """A destination on the file server. ``state``: the size and mtime of a regular file.

    ``is_replaceable``: the user may write its directory, or the nearest one that exists.
    """

    exists: bool
    is_writable: bool
    is_replaceable: bool
    state: tuple[int, int] | None = None
    link_count: int = 1


def judge(
    manner: Manner, mount: Mount | None, original: Original, *, is_kept: bool
) -> WriteFate | Refusal:
    """Decide on a write to a read-only path. ``mount``: the one whose point is that path.

    ``is_kept``: the job has tried to keep the present content under another name. A script may
    ignore that error, and its next step would then destroy the only copy. It may also have tried
    to remove a hard link first, in order to spare the other names.
    """
    is_in_place = manner is Manner.IN_PLACE or (manner is Manner.FORCED and original.is_writable)
    is_in_place &= original.exists
    if not (original.is_writable if is_in_place else original.is_replaceable):
        return WriteFate.DENIED

    if manner is Manner.WITH_DIRECTORY:
        return Refusal.DIRECTORY
    if mount is None or mount.is_whole:
        return Refusal.CLOSED
    if original.state != (mount.size_bytes, mount.mtime_ns):
        return Refusal.CHANGED
    if is_kept:
        return Refusal.KEPT
    if is_in_place and original.link_count > 1:
        return Refusal.HARD_LINKED
    return WriteFate.RELEASE
