"""Decides when a daemon gets, pins and unpins the paths of the site list.

The rule: once sources and jobs are quiet, the node holds the current version of each listed path
that fits beside the earlier ones, and the list pins nothing else.

A *check* of a path is an ordinary ``get``, and then a pin. It accepts a scan of half an interval
ago, and the next check is due one interval after that scan. So nodes that have started at different
times fall into step, and the whole cluster shares one scan per interval. No check begins without a
tracker, because each node would then scan for itself.

What the node holds is read from the disks (``Survey``), and never remembered across a restart.

The daemon (``driver.py``) and the simulator carry out the effects.

Invariants: a path has at most one check at a time; at most ``CHECKS_MAX`` run, not counting the
abandoned ones; whatever fails, a listed path is unpinned only to make room for its own new version
or for an earlier path (``room.py``).
"""

from __future__ import annotations

import math
from collections.abc import Container
from enum import Enum, auto

from msgspec import Struct

from swarmcache.engine.logic.pin_owners import owner_of
from swarmcache.engine.wire.control import SiteCopy
from swarmcache.errors import ReasonCode
from swarmcache.site_list.logic import events as ev
from swarmcache.site_list.logic.events import PinnedCopy, SiteEffect, SiteEvent
from swarmcache.site_list.logic.path_state import RETRY_MIN_S, Confirmation, PathState
from swarmcache.site_list.logic.room import CapacityAndPins, giving_way
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.ids import VersionId

CHECKS_MAX = 4  # each is a process; a few let small paths pass a large one
# A ``get`` hears from its daemon every second, unless it is blocked in a call to the file server.
SILENT_S = 60.0
SURVEY_S = 10.0
STALE_PART = 0.5  # of the interval
# The checks after a reload wait so long, so that the nodes that are reloaded meanwhile share
# one scan.
RELOAD_DELAY_S = 5.0
GAVE_WAY = "an earlier path of site.paths needs its room"
# The check of a current copy never fails for these reasons.
_PROOFS_OF_CHANGE = (ReasonCode.NO_SPACE, ReasonCode.SOURCE_CHANGED)


class _Phase(Enum):
    GETTING = auto()
    PINNING = auto()
    MEASURING = auto()
    ABANDONED = auto()


class _Check(Struct):
    """A check that has not ended. ``oldest_s``: the earliest scan that it accepts.

    ``result``: that of its ``Get``.
    """

    oldest_s: float
    heard_s: float
    phase: _Phase = _Phase.GETTING
    result: ev.Got | ev.Failed | None = None


class SiteKeeper:
    """The state machine of one daemon's site list. Call ``handle`` with ``Listed`` first."""

    def __init__(self) -> None:
        self._entries: dict[bytes, PathState] = {}
        self._checks: dict[bytes, _Check] = {}
        self._interval_s = math.inf
        self._max_stale_s = 0.0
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
            case ev.Got() | ev.Pinned() | ev.Failed() | ev.RoomMeasured():
                self._step_ended(event, now_s, effects)
            case ev.Surveyed():
                self._surveyed(event.copies, now_s, effects)
            case ev.Prefetched():
                for entry in self._entries.values():
                    entry.note_prefetch(event.path, now_s)
            case TimePassed():
                self._abandon_silent(now_s, effects)

        if now_s >= self._survey_at_s:
            self._survey_at_s = math.inf
            effects.append(ev.Survey())
        self._begin_due(now_s, effects)

        copies = [entry.described(path) for path, entry in self._entries.items()]
        if copies != self._reported:
            self._reported = copies
            effects.append(ev.Report(copies))
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        times_s = [self._survey_at_s]
        times_s += (check.heard_s + SILENT_S for check in self._getting().values())
        if self._may_begin():
            times_s += (entry.due_s for entry in self._ready().values())

        at_s = min(times_s)
        return None if at_s == math.inf else at_s

    def confirmation(
        self, root: bytes, stored: Container[VersionId], now_s: float
    ) -> Confirmation | None:
        """The recent check, if any, that lets a request for the directory ``root`` skip its scan.

        ``site.max_stale`` says how recent it must be. If several listed paths contain ``root``, the
        outermost with such a check counts. ``stored``: the snapshots that the pinned copies have
        now. A ``get`` by root may have updated one.
        """
        entries = (it for it in self._entries.values() if it.copy and it.copy.snapshot_id in stored)
        found = (entry.confirmation(root, self._max_stale_s, now_s) for entry in entries)
        return min(filter(None, found), key=lambda each: len(each.root), default=None)

    def check(self) -> None:
        assert len(self._running()) <= CHECKS_MAX, "too many checks run"
        assert self._running().keys() <= self._entries.keys(), "an unlisted path is being checked"

    # --- the list and the disks -------------------------------------------------------------------

    def _listed(self, event: ev.Listed, now_s: float, effects: list[SiteEffect]) -> None:
        """Take over a list. All its paths are due, and a survey finds the pins that must go."""
        is_reload = self._reported is not None
        self._interval_s, self._max_stale_s = event.interval_s, event.max_stale_s
        self._entries = {path: self._entries.get(path, PathState()) for path in event.paths}
        if is_reload:
            for entry in self._entries.values():
                entry.scan_after_s, entry.retry_s = now_s, RETRY_MIN_S
                entry.due_s = now_s + min(RELOAD_DELAY_S, STALE_PART * self._interval_s)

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
                entry.awaits_room = False
            elif entry.copy is not None and copy is None:
                # Not at once: a ``forget`` may still be on its way to the other nodes.
                entry.due_s = min(entry.due_s, now_s + RETRY_MIN_S)
            entry.note_copy(copy, now_s)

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

    def _ready(self) -> dict[bytes, PathState]:
        """The paths whose check may begin once it is due.

        A path without a copy waits until the earlier ones have got their room, or have failed to.
        """
        ready = {}
        is_earlier_waiting = False
        for path, entry in self._entries.items():
            must_wait = is_earlier_waiting and entry.copy is None
            if not must_wait and path not in self._checks:
                ready[path] = entry

            check = self._checks.get(path)
            may_hang = check is not None and check.phase is _Phase.ABANDONED
            is_earlier_waiting |= entry.awaits_room and not may_hang
        return ready

    def _may_begin(self) -> bool:
        return self._connected and len(self._running()) < CHECKS_MAX

    def _begin_due(self, now_s: float, effects: list[SiteEffect]) -> None:
        """Begin the checks that have been due for longest, and otherwise in the list's order."""
        for path, entry in sorted(self._ready().items(), key=lambda item: item[1].due_s):
            if entry.due_s > now_s or not self._may_begin():
                return

            oldest_s = max(now_s - STALE_PART * self._interval_s, entry.scan_after_s)
            self._checks[path] = _Check(oldest_s, now_s)
            effects.append(ev.Get(path, now_s - oldest_s))

    def _advanced(self, event: ev.GetAdvanced, now_s: float) -> None:
        check = self._getting().get(event.path)
        if check is None:
            return

        check.heard_s = now_s
        if event.has_data:
            entry = self._entries[event.path]
            entry.problem = entry.reason = ""  # that of the last attempt
            entry.is_outdated = True
            entry.awaits_room = False

    def _step_ended(self, event: ev.StepEnded, now_s: float, effects: list[SiteEffect]) -> None:
        """Advance a check whose current step (get, pin or measure) has ended, or finish it."""
        path = event.path
        check = self._checks.pop(path)
        if check.phase is _Phase.ABANDONED:
            return

        entry = self._entries[path]
        match event, check.result:
            case ev.Got() as got, _:
                self._checks[path] = _Check(check.oldest_s, now_s, _Phase.PINNING, got)
                effects.append(ev.Pin(path, got.copy_path, got.from_server))
            case ev.Pinned(copy=copy), ev.Got() as got:
                self._pinned(got, copy, check.oldest_s, now_s)
            case ev.Failed() as failure, _ if failure.need is not None:
                entry.is_outdated = True
                self._checks[path] = _Check(check.oldest_s, now_s, _Phase.MEASURING, failure)
                effects.append(ev.MeasureRoom(path))
            case ev.RoomMeasured(room=room), ev.Failed() as failure:
                self._make_room(failure, room, now_s, effects)
            case ev.Failed() as failure, _:
                entry.is_outdated |= failure.problem in _PROOFS_OF_CHANGE
                self._retry_later(path, failure.problem, failure.reason, now_s)

        if check.oldest_s < entry.scan_after_s:  # a reload came meanwhile
            entry.due_s = min(entry.due_s, entry.scan_after_s + RELOAD_DELAY_S)

    def _pinned(self, got: ev.Got, copy: PinnedCopy, oldest_s: float, now_s: float) -> None:
        entry = self._entries[got.path]
        entry.note_success(copy, got, now_s)

        # The scan is older only below ``get.immutable``, where any scan is current.
        entry.checked_s = max(now_s - copy.age_s, oldest_s)
        # A check that has taken longer than the interval is not repeated at once.
        entry.due_s = max(entry.checked_s + self._interval_s, now_s + STALE_PART * self._interval_s)

    def _make_room(
        self, failure: ev.Failed, room: CapacityAndPins, now_s: float, effects: list[SiteEffect]
    ) -> None:
        """Unpin copies so that a path fits at its next check. If that cannot help, retry later."""
        assert failure.need is not None
        paths = list(self._entries)
        later = {owner_of(path): path for path in paths[paths.index(failure.path) + 1 :]}
        owner = owner_of(failure.path)
        going = giving_way(room, failure.need, owner, list(later))

        entry = self._entries[failure.path]
        if going <= entry.unpinned:  # also if a failing disk keeps its pins
            self._retry_later(failure.path, failure.problem, failure.reason, now_s)
            return

        for path in (later[other] for other in sorted(going - {owner})):
            if path in self._checks:
                self._abandon(path, effects)
            self._entries[path].note_copy(None, now_s)
            self._retry_later(path, ReasonCode.NO_SPACE, GAVE_WAY, now_s)

        entry.awaits_room = True
        entry.unpinned |= going
        effects.append(ev.Unpin(going))

    def _retry_later(self, path: bytes, problem: str, reason: str, now_s: float) -> None:
        self._entries[path].note_failure(problem, reason, self._interval_s, now_s)

    def _abandon_silent(self, now_s: float, effects: list[SiteEffect]) -> None:
        """Give up the checks that hang, so that the paths on other mounts are checked."""
        for path, check in self._getting().items():
            if now_s >= check.heard_s + SILENT_S:
                self._abandon(path, effects)
                reason = f"its file server has not responded for {SILENT_S:g} s"
                self._retry_later(path, ReasonCode.FILE_SERVER_HANGS, reason, now_s)

    def _abandon(self, path: bytes, effects: list[SiteEffect]) -> None:
        check = self._checks[path]
        if check.phase is _Phase.GETTING:
            effects.append(ev.Abandon(path))
        check.phase = _Phase.ABANDONED
