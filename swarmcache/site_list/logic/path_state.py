"""What a daemon knows about one path of its site list, and what it tells others about it."""

from __future__ import annotations

import math

from msgspec import Struct

from swarmcache.directories.logic.site import PERMIT_AGE_MAX_S
from swarmcache.engine.wire.control import SITE_REASON_MAX, SiteCopy
from swarmcache.engine.wire.status import INCOMPLETE
from swarmcache.site_list.logic.events import Got, PinnedCopy
from swarmcache.values.paths import is_within, overlap

# The delay after a failure doubles from the first to the second, or to the interval.
RETRY_MIN_S = 10.0
RETRY_MAX_S = 600.0


class Confirmation(Struct, frozen=True):
    """Evidence from a recent check that earlier scans of a listed directory are still valid.

    ``root``: the directory's real path. It did not change between ``oldest_scan_s`` and the check
    at ``checked_s``, so any scan since ``oldest_scan_s`` is as good as one at ``checked_s``.
    """

    root: bytes
    oldest_scan_s: float
    checked_s: float


class PathState(Struct):
    """The state of a listed path in ``SiteKeeper``."""

    # Its checks:
    due_s: float = 0.0
    retry_s: float = RETRY_MIN_S
    scan_after_s: float = -math.inf  # a reload has asked for a scan from this time on
    awaits_room: bool = True  # it is about to reserve room, which later paths must not take
    unpinned: frozenset[int] = frozenset()  # the owners that have just given way to it

    # Its copy:
    copy: PinnedCopy | None = None
    checked_s: float = 0.0  # when it last equalled the source
    unchanged_s: float = math.inf  # no check or prefetch has shown a change since this time
    mtime_ns: int = 0  # of the source's top, which no snapshot has
    is_outdated: bool = False
    is_incomplete: bool = False

    # Its problem, as in ``SiteCopy``:
    failing_s: float | None = None
    problem: str = ""
    reason: str = ""

    def note_copy(self, copy: PinnedCopy | None, now_s: float) -> None:
        """Record the pinned copy that the disks have now."""
        if copy is None or self.copy is None or copy.snapshot_id != self.copy.snapshot_id:
            self.unchanged_s = now_s
        self.copy = copy

    def note_success(self, copy: PinnedCopy, got: Got, now_s: float) -> None:
        """Record a check that has ended with a pinned copy."""
        self.note_copy(copy, now_s)
        if got.mtime_ns != self.mtime_ns:
            self.unchanged_s, self.mtime_ns = now_s, got.mtime_ns

        self.awaits_room, self.unpinned = False, frozenset()
        self.retry_s = RETRY_MIN_S
        self.is_outdated = False
        self.is_incomplete = bool(got.lacks)
        if self.is_incomplete:
            self._note_problem(INCOMPLETE, got.lacks, now_s)
        else:
            self.failing_s, self.problem, self.reason = None, "", ""

    def note_failure(self, problem: str, reason: str, interval_s: float, now_s: float) -> None:
        """Record a check that has failed, and when to retry it."""
        self._note_problem(problem, reason, now_s)
        self.awaits_room, self.unpinned = False, frozenset()
        self.due_s = now_s + min(self.retry_s, interval_s)
        self.retry_s = min(2 * self.retry_s, RETRY_MAX_S)

    def _note_problem(self, problem: str, reason: str, now_s: float) -> None:
        self.problem, self.reason = problem, reason[:SITE_REASON_MAX]
        if self.failing_s is None:
            self.failing_s = now_s

    def note_prefetch(self, path: bytes, now_s: float) -> None:
        """Record the prefetch of a real path, which may bring a change that no check has seen."""
        if self.copy is not None and self.copy.root and overlap(path, self.copy.root):
            self.unchanged_s = now_s

    def confirmation(self, root: bytes, max_stale_s: float, now_s: float) -> Confirmation | None:
        """The ``Confirmation`` for ``root``, if this path contains it and has a recent check.

        The check may be ``max_stale_s`` old. Root makes the checks, so they do not show whether a
        user still has access. A user's scan is therefore valid for ``PERMIT_AGE_MAX_S`` at most.
        """
        copy = self.copy
        if copy is None or self.is_outdated or not (copy.root and is_within(root, copy.root)):
            return None
        if not max_stale_s or self.checked_s < now_s - max_stale_s:
            return None
        if self.checked_s < self.scan_after_s:  # a reload has announced a change
            return None
        if copy.originals:  # the checks do not see what changes behind those links
            return None

        oldest_scan_s = max(self.unchanged_s, now_s - PERMIT_AGE_MAX_S)
        return Confirmation(copy.root, oldest_scan_s, self.checked_s)

    def described(self, path: bytes) -> SiteCopy:
        """This path's state, as the daemon reports it to the tracker."""
        described = SiteCopy(path, self.problem, self.reason, self.failing_s)
        if self.copy is None or self.is_outdated:
            return described

        described.size_bytes = self.copy.size_bytes
        described.files = self.copy.files
        described.originals = self.copy.originals
        if not self.is_incomplete:
            described.checked_s = self.checked_s
        return described
