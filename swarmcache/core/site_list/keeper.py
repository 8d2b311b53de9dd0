"""Decides when a daemon gets, pins and unpins the paths of the site list.

A *check* of a path is an ordinary ``get``, and then a pin. It accepts a scan of half an interval
ago, and the next check is due one interval after that scan. So nodes that have started at different
times fall into step, and the whole cluster shares one scan per interval. No check begins without a
tracker, because each node would then scan for itself.

What the node holds is read from the disks (``Survey``), and never remembered across a restart.

The daemon (``daemon/site_list/driver.py``) and the simulator carry out the effects.

Invariants: a path has at most one check at a time; at most ``CHECKS_MAX`` run, not counting the
abandoned ones; whatever fails, a listed path is unpinned only if it is an outdated file and its new
version lacks room.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from msgspec import Struct

from swarmcache.core.site_list import events as ev
from swarmcache.core.site_list.events import PinnedCopy, SiteEffect, SiteEvent
from swarmcache.core.site_list.owners import owner_of
from swarmcache.errors import ReasonCode
from swarmcache.protocol.control import SITE_REASON_MAX, SiteCopy

CHECKS_MAX = 4  # each is a process; a few let small paths pass a large one
# A ``get`` hears from its daemon every second, unless it is blocked in a call to the file server.
SILENT_S = 60.0
SURVEY_S = 10.0
# The delay after a failure doubles from the first to the second, or to the interval.
RETRY_MIN_S = 10.0
RETRY_MAX_S = 600.0
STALE_PART = 0.5  # of the interval


class _Phase(Enum):
    GETTING = auto()
    PINNING = auto()
    ABANDONED = auto()


class _Check(Struct):
    """A check that has not ended. ``oldest_s``: the earliest scan that it accepts."""

    oldest_s: float
    heard_s: float
    phase: _Phase = _Phase.GETTING


class _Entry(Struct):
    """A listed path. ``checked_s``: when ``copy`` last equalled the source.

    ``failing_s``: the time of the first failure since the last success.
    """

    due_s: float = 0.0
    retry_s: float = RETRY_MIN_S
    copy: PinnedCopy | None = None
    checked_s: float = 0.0
    failing_s: float | None = None
    problem: str = ""
    reason: str = ""


class SiteKeeper:
    """The state machine of one daemon's site list. Call ``handle`` with ``Listed`` first."""

    def __init__(self) -> None:
        self._entries: dict[bytes, _Entry] = {}
        self._checks: dict[bytes, _Check] = {}
        self._interval_s = math.inf
        self._connected = False
        self._survey_at_s = math.inf
        self._reported: list[SiteCopy] | None = None

    def handle(self, event: SiteEvent, now_s: float) -> list[SiteEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[SiteEffect] = []
        match event:
            case ev.Listed():
                self._listed(event, now_s, effects)
            case ev.TrackerChanged():
                self._connected = event.connected
            case ev.GetAdvanced():
                self._advanced(event, now_s)
            case ev.Got() | ev.Pinned() | ev.Failed():
                self._step_ended(event, now_s, effects)
            case ev.Surveyed():
                self._surveyed(event.copies, now_s, effects)
            case ev.TimePassed():
                self._abandon_silent(now_s, effects)

        if now_s >= self._survey_at_s:
            self._survey_at_s = math.inf
            effects.append(ev.Survey())
        self._begin_due(now_s, effects)

        copies = [_described(path, entry) for path, entry in self._entries.items()]
        if copies != self._reported:
            self._reported = copies
            effects.append(ev.Report(copies))
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        times_s = [self._survey_at_s]
        times_s += (check.heard_s + SILENT_S for check in self._getting().values())
        if self._may_begin():
            times_s += (entry.due_s for entry in self._idle().values())

        at_s = min(times_s)
        return None if at_s == math.inf else at_s

    def check(self) -> None:
        """Assert the invariants."""
        assert len(self._running()) <= CHECKS_MAX, "too many checks run"
        assert self._running().keys() <= self._entries.keys(), "an unlisted path is being checked"

    # --- the list and the disks -------------------------------------------------------------------

    def _listed(self, event: ev.Listed, now_s: float, effects: list[SiteEffect]) -> None:
        """Take over a list. All its paths are due, and a survey finds the pins that must go."""
        self._interval_s = event.interval_s
        self._entries = {path: self._entries.get(path, _Entry()) for path in event.paths}
        for entry in self._entries.values():
            entry.due_s, entry.retry_s = now_s, RETRY_MIN_S

        for path in self._running():
            if path not in self._entries:
                self._abandon(path, effects)
        self._survey_at_s = now_s

    def _surveyed(
        self, copies: dict[int, PinnedCopy | None], now_s: float, effects: list[SiteEffect]
    ) -> None:
        """Note which copies are there, and remove the pins of paths that are not listed."""
        for path, entry in self._entries.items():
            copy = copies.get(owner_of(path))
            if entry.copy is None and copy is not None:
                entry.checked_s = now_s - copy.age_s
            elif entry.copy is not None and copy is None:
                # Not at once: a ``forget`` may still be on its way to the other nodes.
                entry.due_s = min(entry.due_s, now_s + RETRY_MIN_S)
            entry.copy = copy

        unlisted = frozenset(copies) - set(map(owner_of, self._entries))
        if unlisted:
            effects.append(ev.Unpin(unlisted))
        if unlisted or self._entries:
            self._survey_at_s = now_s + SURVEY_S

    # --- checks -----------------------------------------------------------------------------------

    def _running(self) -> dict[bytes, _Check]:
        return {path: it for path, it in self._checks.items() if it.phase is not _Phase.ABANDONED}

    def _getting(self) -> dict[bytes, _Check]:
        return {path: it for path, it in self._checks.items() if it.phase is _Phase.GETTING}

    def _idle(self) -> dict[bytes, _Entry]:
        return {path: entry for path, entry in self._entries.items() if path not in self._checks}

    def _may_begin(self) -> bool:
        return self._connected and len(self._running()) < CHECKS_MAX

    def _begin_due(self, now_s: float, effects: list[SiteEffect]) -> None:
        """Begin the checks that have been due for longest, and otherwise in the list's order."""
        max_stale_s = STALE_PART * self._interval_s
        for path, entry in sorted(self._idle().items(), key=lambda item: item[1].due_s):
            if entry.due_s > now_s or not self._may_begin():
                return
            self._checks[path] = _Check(now_s - max_stale_s, now_s)
            effects.append(ev.Get(path, max_stale_s))

    def _advanced(self, event: ev.GetAdvanced, now_s: float) -> None:
        check = self._getting().get(event.path)
        if check is None:
            return

        check.heard_s = now_s
        if event.has_data:  # so the last attempt's problem is over
            entry = self._entries[event.path]
            entry.problem = entry.reason = ""

    def _step_ended(
        self, event: ev.Got | ev.Pinned | ev.Failed, now_s: float, effects: list[SiteEffect]
    ) -> None:
        """Take a check from its ``get`` to its pin, or end it."""
        check = self._checks.pop(event.path)
        if check.phase is _Phase.ABANDONED:
            return

        entry = self._entries[event.path]
        match event:
            case ev.Got():
                check.phase = _Phase.PINNING
                self._checks[event.path] = check
                effects.append(ev.Pin(event.path, event.copy_path, event.from_server))
            case ev.Pinned():
                # The scan is older only below ``get.immutable``, where any scan is current.
                checked_s = max(now_s - event.copy.age_s, check.oldest_s)
                # A check that has taken longer than the interval is not repeated at once.
                due_s = max(checked_s + self._interval_s, now_s + STALE_PART * self._interval_s)
                self._entries[event.path] = _Entry(due_s, copy=event.copy, checked_s=checked_s)
            case ev.Failed() if check.phase is _Phase.GETTING and _is_in_the_way(entry, event):
                # Eviction may now take it for the next check, which is still due.
                entry.copy = None
                effects.append(ev.Unpin(frozenset({owner_of(event.path)})))
            case ev.Failed():
                self._retry_later(entry, event.problem, event.reason, now_s)

    def _abandon_silent(self, now_s: float, effects: list[SiteEffect]) -> None:
        """Give up the checks that hang, so that the paths on other mounts get their turn."""
        for path, check in self._getting().items():
            if now_s >= check.heard_s + SILENT_S:
                self._abandon(path, effects)
                reason = f"its file server has not responded for {SILENT_S:g} s"
                self._retry_later(self._entries[path], ReasonCode.FILE_SERVER_HANGS, reason, now_s)

    def _abandon(self, path: bytes, effects: list[SiteEffect]) -> None:
        check = self._checks[path]
        if check.phase is _Phase.GETTING:
            effects.append(ev.Abandon(path))
        check.phase = _Phase.ABANDONED

    def _retry_later(self, entry: _Entry, problem: str, reason: str, now_s: float) -> None:
        entry.problem, entry.reason = problem, reason[:SITE_REASON_MAX]
        if entry.failing_s is None:
            entry.failing_s = now_s

        entry.due_s = now_s + min(entry.retry_s, self._interval_s)
        entry.retry_s = min(2 * entry.retry_s, RETRY_MAX_S)


def _is_in_the_way(entry: _Entry, failure: ev.Failed) -> bool:
    """Whether the pinned copy is an outdated file that takes room which its new version lacks.

    The ``get`` of a current file needs no room. A directory reuses the room of its own files.
    """
    is_file = entry.copy is not None and entry.copy.is_file
    return is_file and failure.problem == ReasonCode.NO_SPACE


def _described(path: bytes, entry: _Entry) -> SiteCopy:
    """What the tracker is told about a path."""
    described = SiteCopy(path, entry.problem, entry.reason, entry.failing_s)
    if (copy := entry.copy) is not None:
        described.checked_s = entry.checked_s
        described.size_bytes = copy.size_bytes
        described.files = copy.files
        described.originals = copy.originals
    return described
