"""Decides which request may change a name that several copies, or single files, share.

A *sighting* says what a scan saw below a root, between the start of the scan and the arrival of its
snapshot. A *mark* says only that something at or below a path was current at some time. The owner
of a name is whichever of them is latest. Scans that overlap in time have no order: the one that
began first may have seen the name last.

Invariant: a sighting may change a name only if every other sighting that disagrees on it, and every
mark on it, ended before its own scan began. So a name never returns to an older state.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

from swarmcache.directories.logic.indexes import PathIndex
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.values.ids import NO_DIGEST, Digest, DirectoryId
from swarmcache.values.paths import is_within, with_ancestors

# Beyond this many marks the oldest is merged into one for all paths, which only costs rescans.
MARKS_MAX = 16384
_SOME_DIRECTORY = Entry(b"", Kind.DIRECTORY)


class Owner(Enum):
    """Whose state a name must have, from the view of one sighting."""

    THIS = "this sighting is the latest, or agrees with the later ones"
    LATER = "a scan that began later has seen another state"
    UNKNOWN = "only another scan can tell"


@dataclass(frozen=True, eq=False)
class Sighting:
    """What one scan saw below ``root``, and between which times.

    ``whole``: the scan listed everything, so a name that it lacks did not exist. ``digest``
    identifies its snapshot, and ``entry`` looks up a relative name in that.
    """

    root: bytes
    whole: bool
    digest: Digest
    entry: Callable[[bytes], Entry | None]
    began_s: float
    ended_s: float
    root_entry: Entry = _SOME_DIRECTORY

    def state(self, path: bytes) -> Entry | None:
        """What the scan saw at a path. For a hard link, that is the file."""
        if is_within(self.root, path):
            return self.root_entry if path == self.root else _SOME_DIRECTORY
        if not is_within(path, self.root):
            return None
        entry = self.entry(path[len(self.root) + 1 :])
        return self.entry(entry.target) if entry and entry.kind is Kind.HARD_LINK else entry

    def covers(self, path: bytes) -> bool:
        """Whether the scan tells the state of a path, which may be that it did not exist."""
        return (self.whole and is_within(path, self.root)) or self.state(path) is not None


@dataclass(frozen=True, slots=True)
class PassedCheck:
    """A check that found a copy intact: when it began, and the time of the scan that it used.

    ``scanned_s`` is minus infinity unless the check was exact.
    """

    began_s: float
    scanned_s: float

    def serves(self, asked_s: float, oldest_s: float) -> bool:
        """Whether a request could have made this check itself.

        It arrived at ``asked_s``, and needs a comparison with a scan from ``oldest_s`` or later.
        """
        return self.began_s > asked_s and self.scanned_s >= oldest_s


class Recency:
    """The sightings and marks on the names of one user. Not thread-safe."""

    def __init__(self) -> None:
        self.sightings: dict[DirectoryId, Sighting] = {}  # by the id of the copy
        self._first_seen_s: dict[DirectoryId, float] = {}  # since when its scans have agreed
        self._by_root: PathIndex[DirectoryId] = PathIndex()
        self.generation = 0  # grows with each change of the sightings
        self.marked_s = -math.inf  # the latest mark
        # By path: the time, and the digest of a snapshot that is known to agree.
        self._marks: OrderedDict[bytes, tuple[float, bytes]] = OrderedDict()
        self._everywhere_s = -math.inf

    def add_sighting(self, key: DirectoryId, sighting: Sighting) -> None:
        """Record the latest scan of the copy whose id is ``key``."""
        if key not in self.sightings or self.sightings[key].digest != sighting.digest:
            self._first_seen_s[key] = sighting.ended_s
        self.sightings[key] = sighting
        self._by_root.add(sighting.root, key)
        self.generation += 1

    def withdraw(self, key: DirectoryId) -> None:
        """Turn the sighting of a removed copy into a mark, since the files that it shared stay."""
        if (sighting := self.sightings.pop(key, None)) is not None:
            self.generation += 1
            del self._first_seen_s[key]
            self._by_root.remove(sighting.root, key)
            marked_s, digest = self._marks.get(sighting.root, (-math.inf, b""))
            agrees = digest == sighting.digest or marked_s <= sighting.began_s
            self.mark(sighting.root, sighting.ended_s, sighting.digest if agrees else NO_DIGEST)

    def overlapping(self, path: bytes) -> dict[DirectoryId, Sighting]:
        """The sightings whose root is above, at or below a path."""
        return {key: self.sightings[key] for key in self._by_root.overlapping(path)}

    def mark(self, path: bytes, at_s: float, digest: Digest = NO_DIGEST) -> None:
        """Record that something at or below a path was current at ``at_s``.

        The snapshot with ``digest`` is known to agree, so the mark does not restrict it.
        """
        if path in self._marks:
            former_s, _ = self._marks.pop(path)
            at_s = max(at_s, former_s)
        self._marks[path] = (at_s, digest)
        self.marked_s = max(self.marked_s, at_s)
        if len(self._marks) > MARKS_MAX:
            _, (oldest_s, _) = self._marks.popitem(last=False)
            self._everywhere_s = max(self._everywhere_s, oldest_s)

    def is_marked(self, path: bytes, after_s: float, digest: Digest) -> bool:
        """Whether a mark after that time forbids the snapshot with this digest to change a path."""
        marks = filter(None, map(self._marks.get, with_ancestors(path)))
        return self._everywhere_s > after_s or any(
            at_s > after_s and agreeing_digest != digest for at_s, agreeing_digest in marks
        )

    def may_copy_target(self, sighting: Sighting, entry: Entry) -> bool:
        """Whether an entry that was reached through a link out of the directory may replace a link.

        A parent's copy has put the link there, so it shows whatever is cached of ``entry.source``.
        A scan that has only confirmed the parent's snapshot has cached nothing later.
        """
        source, began_s = entry.source, sighting.began_s
        others = (
            rival
            for key, rival in self.overlapping(source).items()
            if self._first_seen_s[key] > began_s
        )
        later = [
            rival for rival in others if rival.digest != sighting.digest and rival.covers(source)
        ]
        if entry.kind is Kind.DIRECTORY:
            marks = (at_s for path, (at_s, _) in self._marks.items() if is_within(path, source))
            changed = bool(later) or any(at_s > began_s for at_s in marks)
        else:
            changed = any(
                _essence(rival.state(source), source) != _essence(entry, source) for rival in later
            )
        return not (changed or self.is_marked(source, began_s, sighting.digest))

    def rivals(self, key: DirectoryId, sighting: Sighting) -> list[Sighting]:
        """The other sightings that overlap this one and are not certainly older."""
        return [
            other
            for other_key, other in self.overlapping(sighting.root).items()
            if other_key != key and other.ended_s > sighting.began_s
        ]


def owner_among(sighting: Sighting, rivals: list[Sighting], path: bytes) -> Owner:
    """Decide whose state a path must have, by the rivals that disagree with the sighting on it."""
    others = [each for each in rivals if each.covers(path) and not _agree(sighting, each, path)]
    if not others:
        return Owner.THIS
    return (
        Owner.LATER if any(each.began_s >= sighting.began_s for each in others) else Owner.UNKNOWN
    )


def latest_directory(sighting: Sighting, rivals: list[Sighting], path: bytes) -> Entry:
    """A directory's mtime and rights by the scan that began last, of those that recorded any."""
    for each in sorted([sighting, *rivals], key=lambda each: each.began_s, reverse=True):
        state = each.state(path)
        if state is not None and state.kind is Kind.DIRECTORY and (state.mtime_ns or state.mode):
            return state
    return _SOME_DIRECTORY


def _agree(ours: Sighting, theirs: Sighting, path: bytes) -> bool:
    """Whether the other sighting has no objection to the state that ours saw at a path."""
    our_state, their_state = ours.state(path), theirs.state(path)
    if our_state is not None and our_state.kind is Kind.ORIGINAL:
        return True  # a link to the source is always current
    if _essence(our_state, path) == _essence(their_state, path):
        return True
    # A link that leaves one directory is a copy of its target there, but a link in a parent.
    for copied, link, parent in ((our_state, their_state, theirs), (their_state, our_state, ours)):
        if copied is not None and copied.source and (link is None or link.kind is Kind.SYMLINK):
            return _essence(parent.state(copied.source), path) == _essence(copied, path)
    return False


def _essence(entry: Entry | None, path: bytes) -> tuple[object, ...]:
    """What is equal in all snapshots that saw the same state, whatever their roots."""
    if entry is None:
        return ()
    if entry.kind is Kind.FILE:
        return entry.kind, entry.size_bytes, entry.mtime_ns, entry.ctime_ns
    if entry.kind is not Kind.SYMLINK:
        return (entry.kind,)

    # Normalise the link's target to the components of an absolute path.
    target = [] if entry.target.startswith(b"/") else path.split(b"/")[1:-1]
    for part in entry.target.split(b"/"):
        if part == b"..":
            del target[-1:]
        elif part not in (b"", b"."):
            target.append(part)
    return entry.kind, *target
