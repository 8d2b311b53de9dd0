"""One request for a directory: get a snapshot, then make the copy equal to it.

If a file no longer matches the snapshot, the directory is scanned again; what was copied is kept.
A prefetch is a request without a client. It is given its snapshot, so it cannot scan again, and it
leaves the large files to the user's first ``get``. If site copies have some of the files, the
request gets a permit for them before it builds (``site.py``).

The daemon (``daemon/driver.py``) and the simulator carry out the effects.

Invariants: a copy is answered only if it equals a snapshot whose scan began after the call did,
less the staleness that is allowed; there is exactly one ``Conclude``, and nothing is held by then.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.events import RequestEffect, RequestEvent, Scanned
from swarmcache.directories.logic.pack_queue import PackBudget, PackQueue
from swarmcache.directories.logic.revision import DirectoryQuota, OverQuota, Revised, Revision
from swarmcache.directories.logic.scan_limits import SCANS_PER_REQUEST_MAX, scan_right_timeout_s
from swarmcache.engine.logic.node.events import AnswerOriginal
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.wire.directories import Done, EntryUnreadable, Quota, Tick
from swarmcache.engine.wire.snapshot import SEGMENT_ENTRIES_MAX, Entry, Segment, Snapshot
from swarmcache.errors import NoSpace, NotCached, ReasonCode, SourceChanged
from swarmcache.system.logic.time_passed import TimePassed

# A pack is one large chunk, so its transfer from a peer shows no progress until it is complete.
PACK_STALL_FACTOR = 4
# A portion's size is an estimate, and knows no limit on inodes. Each refusal halves it.
PORTIONS_MAX = 4


class Phase(Enum):
    """The stages of an attempt, in order. ``RELEASING`` leads to the next one or to the answer."""

    RECALLING = auto()
    WAITING_FOR_SCAN = auto()
    SCANNING = auto()
    PUBLISHING = auto()
    LOOKING_UP = auto()
    LOADING = auto()
    WAITING_FOR_PERMIT = auto()
    CHECKING_ACCESS = auto()
    PLANNING = auto()
    FILLING = auto()
    COMMITTING = auto()
    RELEASING = auto()
    ANSWERED = auto()


_GETTING_PERMIT = (Phase.WAITING_FOR_PERMIT, Phase.CHECKING_ACCESS)
_BUILDING = (Phase.LOADING, *_GETTING_PERMIT, Phase.PLANNING, Phase.FILLING, Phase.COMMITTING)
_AT_FILE_SERVER = (Phase.SCANNING, Phase.CHECKING_ACCESS)  # the scan right may have ended


class TimedOut(NotCached):
    """A deadline of the ``Goal`` has passed. The driver knows what the request waited for."""


class ScanHangs(NotCached):
    """The scan, or the check of access, has made no progress for ``FILE_SERVER_WAIT_S``."""


def pack_error(answer: AnswerOriginal) -> SourceChanged | NotCached:
    """The error of a ``FillSegment`` or ``FillGroup`` whose download has failed."""
    changed = EntryUnreadable if answer.unreadable else SourceChanged
    kind = changed if answer.source_changed else NotCached
    return kind(answer.reason, reason_code=answer.reason_code)


class Goal(Struct, frozen=True):
    """What is asked for.

    ``stale_s``: how long before ``called_s`` the scan may have begun. Nothing is built after
    ``build_until_s``, but until ``until_s`` a complete copy is still found. ``copy``: if false, the
    snapshot is all that is wanted. ``selection``: of a list of files. ``offered``: the snapshot of
    a prefetch. ``allowed``: the room for the copy, if a portion of the directory will do.
    ``has_originals``: the copy may link to a file that keeps changing, unlike that of a prefix.
    """

    called_s: float
    stale_s: float = 0.0
    build_until_s: float = math.inf
    until_s: float = math.inf
    copy: bool = True
    selection: bool = False
    offered: Scanned | None = None
    allowed: DirectoryQuota | None = None
    has_originals: bool = True


class DirectoryRequest:
    """The state machine of one request. Call ``handle`` with ``Started`` first.

    ``stall_s`` is the setting ``get.stall``.

    ``progress`` has the figures of the current build, and ``totals`` those of all attempts.
    """

    def __init__(self, goal: Goal, budget: PackBudget, stall_s: float) -> None:
        self.goal = goal
        self.phase = Phase.RECALLING
        self.progress = Tick({}, "")
        self.totals = Done(b"", 0, 0, [])
        self._budget = budget
        self._scan_right_timeout_s = scan_right_timeout_s(stall_s)
        self._scanned = goal.offered
        self._revised: Revised | None = None
        self._outcome: ev.Finished | None = None  # once no further attempt follows

        # The scan:
        self._started_s = goal.called_s
        self._has_scan_right = self._scan_runs = False
        self._advanced_s = -math.inf  # when the scan last made progress

        # The results of failed attempts:
        self._attempts = 0
        self._failures = 0  # the failed attempts, except those with a snapshot from before the call
        self._careful = False  # the next scan must test which files are readable
        self._previous: Snapshot | None = None
        self._no_room: NoSpace | None = None
        self._allowed = goal.allowed
        self._portions = 0  # how many portions were refused for lack of room

        # The build:
        self._packs: PackQueue | None = None
        self._large: list[Entry] = []  # the first ``SEGMENT_ENTRIES_MAX`` have been asked for
        self._stage = False  # commit without the large files, as a prefetch does

    def handle(self, event: RequestEvent, now_s: float) -> list[RequestEffect]:
        """Apply one event and return its effects, in order."""
        if self.phase is Phase.ANSWERED:
            return []
        if self.phase is Phase.RELEASING:
            return self._handle_releasing(event, now_s)
        match event:
            case ev.Started():
                self._started_s = now_s
                return self._start()
            case ev.CopyReady():
                return self._finish(None)
            case ev.CopyMissing() if self.phase is Phase.RECALLING:
                return self._find_snapshot(self.goal.called_s - self.goal.stale_s)
            case ev.CopyMissing():
                return self._load()
            case ev.ScanRightGranted() if self.phase is Phase.WAITING_FOR_PERMIT:
                return self._check_access(event, now_s)
            case ev.ScanRightGranted() | ev.ScanBegun() | ev.ClientAdvanced() | ev.CheckAdvanced():
                return self._handle_scan(event, now_s)
            case ev.SnapshotFound():
                self.totals.scan_s = self.totals.scan_s or now_s - self._started_s
                return self._snapshot_found(event.scanned)
            case ev.SnapshotPublished():
                self._has_scan_right = False
                return [ev.EndScanRight(event.snapshot), *self._use_snapshot()]
            case ev.SnapshotLoaded():
                return self._snapshot_loaded(event)
            case ev.PermitSettled():
                return self._permit_settled(event)
            case _ if isinstance(event, ev.BuildEvent):
                return self._handle_build(event, now_s)
            case ev.OperationFailed():
                return self._failed(event.error)
            case TimePassed():
                return self._handle_time(now_s)
            case _:
                raise AssertionError("nothing was to be released")

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due. Ask again after every ``handle``."""
        if self.phase in (Phase.RELEASING, Phase.ANSWERED):
            return None
        at_s = min(self._deadline_s(), self._scan_right_ends_s(), self._scan_hangs_s())
        if self._packs is not None:
            at_s = min(at_s, self._packs.ask_again_at_s)
        return None if at_s == math.inf else at_s

    def check(self) -> None:
        if self.phase in _BUILDING:
            assert self._scanned is not None, "building without a snapshot"
        if self.phase is Phase.FILLING:
            assert self._packs is not None, "filling without a plan"
            assert not self._packs.done or self._large, "a build waits for nothing"
            self._packs.check()
        elif self.phase is not Phase.RELEASING:
            assert self._packs is None or self._packs.done, "memory for packs is not given back"
        assert self.phase in (*_AT_FILE_SERVER, Phase.PUBLISHING) or not self._has_scan_right
        assert self._attempts <= SCANS_PER_REQUEST_MAX, "a request scans for ever"

    @property
    def waits_for_scan(self) -> bool:
        """Whether it waits for a pass over the source: for a snapshot, or for a permit."""
        getting_snapshot = (Phase.WAITING_FOR_SCAN, Phase.SCANNING, Phase.PUBLISHING)
        return self.phase in (*getting_snapshot, *_GETTING_PERMIT)

    # --- the snapshot ---------------------------------------------------------------------------

    def _start(self) -> list[RequestEffect]:
        goal = self.goal
        if goal.offered is not None:
            return self._use_snapshot()
        if goal.stale_s and goal.copy:
            return [ev.Recall(goal.called_s - goal.stale_s)]
        return self._find_snapshot(goal.called_s - goal.stale_s)

    def _find_snapshot(self, oldest_s: float) -> list[RequestEffect]:
        self.phase = Phase.WAITING_FOR_SCAN
        return [ev.FindSnapshot(oldest_s)]

    def _handle_scan(
        self,
        event: ev.ScanRightGranted | ev.ScanBegun | ev.ClientAdvanced | ev.CheckAdvanced,
        now_s: float,
    ) -> list[RequestEffect]:
        self._advanced_s = now_s
        if isinstance(event, ev.ScanRightGranted):
            self.phase, self._has_scan_right, self._scan_runs = Phase.SCANNING, True, False
            return [ev.ScanSource(event.use_slot, self._careful)]
        self._scan_runs |= isinstance(event, ev.ScanBegun)
        return []

    def _snapshot_found(self, scanned: Scanned) -> list[RequestEffect]:
        self._scanned = scanned
        if self.phase is not Phase.SCANNING:
            return self._use_snapshot()
        self.phase = Phase.PUBLISHING
        return [ev.PublishSnapshot(scanned)]

    def _use_snapshot(self) -> list[RequestEffect]:
        """Compare the copy with the snapshot, or just load the snapshot if no copy is wanted."""
        assert self._scanned is not None
        if not self.goal.copy:
            return self._load()
        self.phase = Phase.LOOKING_UP
        self.totals.left_out_bytes = 0
        return [ev.LookUp(self._scanned)]

    def _load(self) -> list[RequestEffect]:
        assert self._scanned is not None
        self.phase = Phase.LOADING
        originals = self._revised.originals if self._revised else {}
        revision = Revision(
            originals,
            self.goal.selection,
            self._previous if self.goal.has_originals else None,
            self._failures,
            bool(self._no_room),
            self._allowed,
        )
        return [ev.LoadSnapshot(self._scanned, revision)]

    def _snapshot_loaded(self, event: ev.SnapshotLoaded) -> list[RequestEffect]:
        assert self._scanned is not None
        revised = event.revised
        if not self.goal.copy:
            return self._finish(None)
        # The copy did not fit, and the revision has found nothing more to leave out.
        if self._no_room and self._revised and revised.originals == self._revised.originals:
            return self._finish(self._no_room)
        self._revised, self._previous = revised, revised.scanned
        self._scanned = replace(self._scanned, data=revised.scanned.data)

        if not event.needs_permit:
            return self._plan()
        self.phase = Phase.WAITING_FOR_PERMIT
        return [ev.FindPermit()]

    # --- the permit -----------------------------------------------------------------------------

    def _check_access(self, granted: ev.ScanRightGranted, now_s: float) -> list[RequestEffect]:
        self.phase = Phase.CHECKING_ACCESS
        self._has_scan_right = self._scan_runs = True
        self._advanced_s = now_s
        return [ev.CheckAccess(granted.use_slot)]

    def _permit_settled(self, event: ev.PermitSettled) -> list[RequestEffect]:
        if self.phase is Phase.WAITING_FOR_PERMIT:
            return self._plan()
        self._has_scan_right = False
        return [ev.EndScanRight(event.published), *self._plan()]

    # --- the build ------------------------------------------------------------------------------

    def _plan(self) -> list[RequestEffect]:
        assert self._scanned is not None and self._revised is not None
        revised = self._revised
        self.phase = Phase.PLANNING
        if revised.is_portion:
            self.totals.left_out_bytes = revised.scanned.size_bytes - revised.snapshot.size_bytes
        return [ev.BeginBuild(revised.snapshot, self._scanned.began_s, revised.is_portion)]

    def _handle_build(self, event: ev.BuildEvent, now_s: float) -> list[RequestEffect]:
        """Apply an event of the build, request what is still missing, and commit at the end."""
        assert self._revised is not None
        snapshot = self._revised.snapshot
        if isinstance(event, ev.Planned):
            self._planned(snapshot, event)
        assert self._packs is not None, "building without a plan"

        effects: list[RequestEffect] = []
        match event:
            case ev.GroupsFound():
                effects += self._packs.divided(event, now_s)
            case ev.GroupEnded():
                self._packs.group_ended()
            case ev.SegmentFilled():
                self._packs.filled(event.index)
                self._count_pack(self._packs.packs[event.index], event)
            case ev.LargeFilesCached():
                del self._large[:SEGMENT_ENTRIES_MAX]
                self.totals.hit &= not (event.from_peers_bytes or event.from_file_server_bytes)
                self.totals.from_peers_bytes += event.from_peers_bytes
                self.totals.from_file_server_bytes += event.from_file_server_bytes

        if self._large and isinstance(event, ev.Planned | ev.LargeFilesCached):
            effects.append(ev.GetLargeFiles(self._large[:SEGMENT_ENTRIES_MAX]))
        effects += self._packs.advance(now_s)
        if self._packs.done and not self._large:
            self.phase = Phase.COMMITTING
            effects.append(ev.Commit(self._stage))
        return effects

    def _planned(self, snapshot: Snapshot, event: ev.Planned) -> None:
        """Queue the missing packs and large files, and reset the progress."""
        self.phase = Phase.FILLING
        self._packs = PackQueue(snapshot, event, self._budget)
        self._stage = bool(event.large) and self.goal.offered is not None
        self._large = [] if self._stage else list(event.large)

        missing = event.packs.values()
        files = len(event.large) + sum(segment.pack_files for segment in missing)
        size_bytes = sum(e.size_bytes for e in event.large) + sum(e.pack_bytes for e in missing)
        self.progress = Tick({}, "", snapshot.files, snapshot.files - files, snapshot.size_bytes)
        self.progress.present_bytes = snapshot.size_bytes - size_bytes

    def _count_pack(self, segment: Segment, event: ev.SegmentFilled) -> None:
        self.progress.done_files += segment.pack_files
        # The request remains a hit only if the pack is empty, or came wholly from cached files.
        self.totals.hit &= not segment.pack_files or 0 < event.reused_bytes == segment.pack_bytes
        moved_bytes = event.from_peers_bytes + event.from_file_server_bytes
        self.progress.present_bytes += segment.pack_bytes - moved_bytes
        for figures in (self.progress, self.totals):
            figures.from_peers_bytes += event.from_peers_bytes
            figures.from_file_server_bytes += event.from_file_server_bytes

    # --- failures and the end -------------------------------------------------------------------

    def _failed(self, error: Exception) -> list[RequestEffect]:
        """Decide whether an error ends the request, or leads to a smaller copy or a new scan."""
        if self.phase not in (Phase.LOOKING_UP, *_BUILDING) or not self.goal.copy:
            return self._finish(error)
        if self.goal.offered is not None:
            if isinstance(error, SourceChanged):
                error = SourceChanged(f"the directory has changed since it was scanned: {error}")
            return self._finish(error)
        if isinstance(error, NoSpace) and self.phase is not Phase.LOADING:
            return self._try_less(error)
        if isinstance(error, NotCached) and self.phase is Phase.LOADING:
            error = SourceChanged(f"no peer sent its snapshot: {error}")
        return self._scan_again(error) if isinstance(error, SourceChanged) else self._finish(error)

    def _try_less(self, error: NoSpace) -> list[RequestEffect]:
        """Retry with a smaller copy after a lack of room, or give up.

        Without a quota there is one retry, which omits the directories behind outward links. With a
        quota the request tries a portion, and halves it after each refusal.
        """
        if self._allowed is None or self._revised is None:
            if self._no_room:
                return self._finish(error)
            self._no_room = error
            return self._release()

        quota = self._allowed.quota
        has_tried_portion = quota.whole_max_bytes == 0
        self._portions += has_tried_portion
        if self._portions == PORTIONS_MAX or not quota.portion_bytes:
            size_bytes = self._revised.scanned.size_bytes
            return self._finish(OverQuota(size_bytes) if size_bytes else error)

        portion_bytes = quota.portion_bytes // 2 if has_tried_portion else quota.portion_bytes
        self._allowed = replace(self._allowed, quota=Quota(0, portion_bytes, quota.subtrees_max))
        return self._release()

    def _scan_again(self, error: SourceChanged) -> list[RequestEffect]:
        """Drop the outdated snapshot and begin a new attempt, unless too many have failed."""
        scanned, self._scanned, self._no_room = self._scanned, None, None
        assert scanned is not None
        self._attempts += 1
        if self._attempts == SCANS_PER_REQUEST_MAX:
            reason = f"it did not settle in {SCANS_PER_REQUEST_MAX} scans: {error}"
            return self._finish(NotCached(reason, reason_code=ReasonCode.SOURCE_CHANGED))
        self._careful |= isinstance(error, EntryUnreadable)
        if self.goal.stale_s and scanned.began_s < self.goal.called_s:
            self._previous = None  # a file that changed before the call may be stable now
        else:
            self._failures += 1
        return self._release()

    def _finish(self, error: Exception | None) -> list[RequestEffect]:
        self._outcome = ev.Finished(error)
        return self._release()

    def _release(self) -> list[RequestEffect]:
        self.phase, self._has_scan_right = Phase.RELEASING, False
        return [ev.Release()]

    def _handle_releasing(self, event: RequestEvent, now_s: float) -> list[RequestEffect]:
        """Wait for ``Released``. Then answer, or begin the next attempt."""
        if isinstance(event, ev.OperationFailed):  # with all cancelled, only a withdrawal fails
            self._outcome = self._outcome or ev.Finished(event.error)
        if not isinstance(event, ev.Released):
            return []
        if self._packs is not None:
            self._packs.release()
            self._packs = None
        if self._outcome is not None:
            self.phase = Phase.ANSWERED
            self._scanned = self._revised = self._previous = None  # they may be large
            return [self._outcome]
        return self._use_snapshot() if self._scanned else self._find_snapshot(now_s)

    # --- time -----------------------------------------------------------------------------------

    def _deadline_s(self) -> float:
        building = self.phase in _BUILDING and self.goal.copy
        return self.goal.build_until_s if building else self.goal.until_s

    def _scan_right_ends_s(self) -> float:
        scanning = self.phase in _AT_FILE_SERVER and self._has_scan_right
        return self._advanced_s + self._scan_right_timeout_s if scanning else math.inf

    def _scan_hangs_s(self) -> float:
        scanning = self.phase in _AT_FILE_SERVER and self._scan_runs
        return self._advanced_s + FILE_SERVER_WAIT_S if scanning else math.inf

    def _handle_time(self, now_s: float) -> list[RequestEffect]:
        if now_s >= self._deadline_s():
            return self._finish(TimedOut())
        if now_s >= self._scan_hangs_s():
            return self._finish(ScanHangs())
        if now_s >= self._scan_right_ends_s():
            self._has_scan_right = False
            return [ev.EndScanRight(None)]
        return [] if self._packs is None else self._packs.advance(now_s)
