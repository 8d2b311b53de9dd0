"""Decides what ``cp -r`` leaves out when it has not caught up with a running job. Pure logic.

An entry is *late* if it has appeared or changed after the main copy. A *gap* is a late entry that
has no current copy. A *marker* declares other files complete. All paths are real paths at the
destination.

Invariant: no late directory with a gap is delivered, and no late marker that may refer to one.
No late copy replaces an entry of a directory that has a gap.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from typing import NamedTuple

from swarmcache.core.finished_results import parents


class LateCopy(NamedTuple):
    """A late file or link that has a copy.

    ``is_needed``: without this copy, a new directory would lack the name. ``replaces``: the
    destination has an entry of that name.
    """

    mtime_ns: int
    may_be_marker: bool
    is_needed: bool
    replaces: bool


def left_out(
    copies: Mapping[bytes, LateCopy], late_directories: Set[bytes], gaps: Mapping[bytes, float]
) -> set[bytes]:
    """The gaps, copies and directories to leave out. ``gaps`` has the mtime of each."""
    incomplete = late_directories & {each for gap in gaps for each in (gap, *parents(gap))}

    missing = dict(gaps)
    for path, copy in copies.items():
        if not incomplete.isdisjoint(parents(path)):
            missing[path] = copy.mtime_ns

    lacking = {directory for path in missing for directory in parents(path)}
    mixed = {path for path, copy in copies.items() if copy.replaces and _parent(path) in lacking}

    return {*missing, *incomplete, *mixed, *_markers_of(missing, copies)}


def _markers_of(missing: Mapping[bytes, float], copies: Mapping[bytes, LateCopy]) -> set[bytes]:
    """The possible markers that are newer than a missing entry, and so may declare it complete.

    A copy with ``is_needed`` is compared only with the missing entries below its own directory.
    """
    oldest_ns = min(missing.values(), default=math.inf)
    oldest_below_ns: dict[bytes, float] = {}
    for path, mtime_ns in missing.items():
        for directory in parents(path):
            oldest_below_ns[directory] = min(mtime_ns, oldest_below_ns.get(directory, math.inf))

    markers = set()
    for path, copy in copies.items():
        directory = _parent(path)
        since_ns = oldest_below_ns.get(directory, math.inf) if copy.is_needed else oldest_ns
        if copy.may_be_marker and copy.mtime_ns >= since_ns:
            markers.add(path)
    return markers


def _parent(path: bytes) -> bytes:
    return path.rpartition(b"/")[0]
