"""Decides which request may change a path that several copies, or single files, share.

Example: job A requests ``/data`` and scans it at 10:00. Then ``/data/train/x`` changes, and job B
requests ``/data/train`` and caches the new ``x`` at 10:01. Both copies have the same file on the
disk. If A is slow and comes to ``x`` at 10:02, it must not write the old one: it scans again.

The rule is "last writer wins", by the time at which the source was seen. Two things tell that time:

- A ``ScanResult`` has a snapshot, so it tells exactly what a scan saw at each path. Scans that
  overlap in time have no order, because the one that began first may have reached the path last.
- ``ScanHistory.note_current`` stores only that a path was up to date at some time. That is all that
  is known after a request for a single file, or after a copy was removed.

Invariant: a scan may change a path only if it began after the end of each scan that saw something
else there, and after each such time. So a path never returns to an older state.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from enum import Enum

from msgspec import Struct

from swarmcache.directories.logic.indexes import PathIndex
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.values.ids import NO_DIGEST, Digest, DirectoryId
from swarmcache.values.paths import is_within, with_ancestors

# ``note_current`` remembers this many paths. The time of a dropped one then applies to all paths,
# which only costs further scans.
CURRENT_PATHS_MAX = 16384
_SOME_DIRECTORY = Entry(b"", Kind.DIRECTORY)


class Winner(Enum):
    """Which request has seen the latest state of a path, as far as one scan can tell.

    Only ``THIS`` allows a change. Otherwise the request scans again, except that after ``LATER`` it
    just skips a removal.
    """

    THIS = "this scan is the latest, or agrees with the later ones"
    LATER = "a scan that began later has seen another state"
    UNKNOWN = "only another scan can tell"


class ScanResult(Struct, frozen=True, eq=False):
    """What one scan saw below ``root``, and between which times of ``time.monotonic``.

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


class PassedCheck(Struct, frozen=True):
    """A check that found a copy intact, which other requests may reuse.

    ``began_s``: when the check began. ``scanned_s``: when the scan began with which it compared
    every entry; minus infinity after a quick check (``store/directories/checks.py``).
    """

    began_s: float
    scanned_s: float

    def serves(self, asked_s: float, oldest_s: float) -> bool:
        """Whether a request could have made this check itself.

        It arrived at ``asked_s``, and needs a comparison with a scan from ``oldest_s`` or later.
        """
        return self.began_s > asked_s and self.scanned_s >= oldest_s


class ScanHistory:
    """What one user's requests have seen of the sources, and when. Not thread-safe."""

    def __init__(self) -> None:
        self.scans: dict[DirectoryId, ScanResult] = {}  # by the id of the copy
        self._first_seen_s: dict[DirectoryId, float] = {}  # when its snapshot was first seen
        self._by_root: PathIndex[DirectoryId] = PathIndex()
        self.generation = 0  # grows with each change of ``scans``
        self.current_s = -math.inf  # the latest time in ``_current``
        # By path: when it was up to date, and the digest of the snapshot that it then matched.
        self._current: OrderedDict[bytes, tuple[float, bytes]] = OrderedDict()
        self._everywhere_s = -math.inf

    def add_scan(self, key: DirectoryId, scan: ScanResult) -> None:
        """Record the latest scan of the copy whose id is ``key``."""
        if key not in self.scans or self.scans[key].digest != scan.digest:
            self._first_seen_s[key] = scan.ended_s
        self.scans[key] = scan
        self._by_root.add(scan.root, key)
        self.generation += 1

    def withdraw(self, key: DirectoryId) -> None:
        """Forget the scan of a removed copy, but keep its time: the files that it shared stay."""
        if (scan := self.scans.pop(key, None)) is not None:
            self.generation += 1
            del self._first_seen_s[key]
            self._by_root.remove(scan.root, key)
            current_s, digest = self._current.get(scan.root, (-math.inf, b""))
            agrees = digest == scan.digest or current_s <= scan.began_s
            self.note_current(scan.root, scan.ended_s, scan.digest if agrees else NO_DIGEST)

    def overlapping(self, path: bytes) -> dict[DirectoryId, ScanResult]:
        """The scans whose root is above, at or below a path."""
        return {key: self.scans[key] for key in self._by_root.overlapping(path)}

    def note_current(self, path: bytes, at_s: float, digest: Digest = NO_DIGEST) -> None:
        """Record that something at or below a path was up to date at ``at_s``.

        Scans that began earlier may then change nothing there. The exception is a scan whose
        snapshot has this ``digest``, since it would write the same files.
        """
        if path in self._current:
            former_s, _ = self._current.pop(path)
            at_s = max(at_s, former_s)
        self._current[path] = (at_s, digest)
        self.current_s = max(self.current_s, at_s)
        if len(self._current) > CURRENT_PATHS_MAX:
            _, (oldest_s, _) = self._current.popitem(last=False)
            self._everywhere_s = max(self._everywhere_s, oldest_s)

    def was_current_after(self, path: bytes, after_s: float, digest: Digest) -> bool:
        """Whether a path, or a directory above it, was up to date after ``after_s``.

        A time that was recorded with this ``digest`` does not count.
        """
        times = filter(None, map(self._current.get, with_ancestors(path)))
        return self._everywhere_s > after_s or any(
            at_s > after_s and agreeing_digest != digest for at_s, agreeing_digest in times
        )

    def may_copy_target(self, scan: ScanResult, entry: Entry) -> bool:
        """Whether a symbolic link on the disk may be replaced by a copy of its target.

        Say ``/data/a/x`` is a link to ``../b/x``. The copy of ``/data`` has that link. The copy of
        ``/data/a`` needs a real file there, because the link leads out of it. The link shows
        whatever is cached of ``/data/b/x``, so it must stay if a request has cached that since this
        scan began.

        A later scan that has only found its copy unchanged has cached nothing, and does not count.
        """
        source, began_s = entry.source, scan.began_s
        others = (
            rival
            for key, rival in self.overlapping(source).items()
            if self._first_seen_s[key] > began_s
        )
        later = [rival for rival in others if rival.digest != scan.digest and rival.covers(source)]
        if entry.kind is Kind.DIRECTORY:
            times = (at_s for path, (at_s, _) in self._current.items() if is_within(path, source))
            changed = bool(later) or any(at_s > began_s for at_s in times)
        else:
            changed = any(
                _comparable(rival.state(source), source) != _comparable(entry, source)
                for rival in later
            )
        return not (changed or self.was_current_after(source, began_s, scan.digest))

    def rivals(self, key: DirectoryId, scan: ScanResult) -> list[ScanResult]:
        """The scans of overlapping copies that ended after this one began, and so may be newer."""
        return [
            other
            for other_key, other in self.overlapping(scan.root).items()
            if other_key != key and other.ended_s > scan.began_s
        ]


def winner_among(scan: ScanResult, rivals: list[ScanResult], path: bytes) -> Winner:
    """Decide whose state a path must have, by the other scans that saw something else there."""
    others = [each for each in rivals if each.covers(path) and not _agree(scan, each, path)]
    if not others:
        return Winner.THIS
    return Winner.LATER if any(each.began_s >= scan.began_s for each in others) else Winner.UNKNOWN


def latest_directory(scan: ScanResult, rivals: list[ScanResult], path: bytes) -> Entry:
    """A directory's mtime and rights by the scan that began last, of those that recorded any."""
    for each in sorted([scan, *rivals], key=lambda each: each.began_s, reverse=True):
        state = each.state(path)
        if state is not None and state.kind is Kind.DIRECTORY and (state.mtime_ns or state.mode):
            return state
    return _SOME_DIRECTORY


def _agree(ours: ScanResult, theirs: ScanResult, path: bytes) -> bool:
    """Whether writing what our scan saw at a path would undo nothing that theirs saw."""
    our_state, their_state = ours.state(path), theirs.state(path)
    if our_state is not None and our_state.kind is Kind.ORIGINAL:
        return True  # a link to the source is always current
    if _comparable(our_state, path) == _comparable(their_state, path):
        return True
    # A link that leads out of a scan's root is recorded as its target, with the real path in
    # ``source``. The scan of a parent directory may record the same entry as a link.
    for copied, link, parent in ((our_state, their_state, theirs), (their_state, our_state, ours)):
        if copied is not None and copied.source and (link is None or link.kind is Kind.SYMLINK):
            return _comparable(parent.state(copied.source), path) == _comparable(copied, path)
    return False


def _comparable(entry: Entry | None, path: bytes) -> tuple[object, ...]:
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
