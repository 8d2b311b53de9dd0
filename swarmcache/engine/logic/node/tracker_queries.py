"""What local clients ask the tracker: its status, holders, groups of packs, and snapshots."""

from __future__ import annotations

from swarmcache.engine.logic.node.events import (
    AnswerHolders,
    AnswerPacks,
    AnswerScan,
    AnswerStatus,
    HoldersWanted,
    NodeEffect,
    PacksWanted,
    ScanWanted,
    SendToTracker,
    StatusWanted,
)
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.wire.control import (
    DividePacks,
    EndScan,
    Locate,
    Located,
    PacksDivided,
    ScanResult,
    ScanRight,
    SnapshotId,
    Status,
    StatusRequest,
    WantScan,
)

# Time spent waiting here is understated by this factor, in case the tracker's clock is slower.
CLOCK_RATE_MIN = 0.998


class TrackerQueries:
    """The pending queries for the status, for holders and for groups of packs.

    Invariant: unless its client is gone, a query gets exactly one reply: the tracker's, or the
    reason why the tracker is unavailable.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._status: set[int] = set()
        self._holders: dict[int, int] = {}  # the number of file versions in each query
        self._packs: set[int] = set()

    # --- clients --------------------------------------------------------------------------------

    def want_status(self, event: StatusWanted, effects: list[NodeEffect]) -> None:
        """Forward a status request, or fail it if the tracker is unavailable."""
        if not self._session.connected:
            effects.append(AnswerStatus(event.request, None, self._session.reason))
        else:
            self._status.add(event.request)
            self._session.send(StatusRequest(event.request), effects)

    def want_holders(self, event: HoldersWanted, effects: list[NodeEffect]) -> None:
        """Forward a request for holders, or fail it if the tracker is unavailable."""
        if not self._session.connected:
            effects.append(AnswerHolders(event.request, None, self._session.reason))
        else:
            self._holders[event.request] = len(event.version_ids)
            query = Locate(event.request, event.version_ids, event.nodes_max)
            self._session.send(query, effects)

    def want_packs(self, event: PacksWanted, effects: list[NodeEffect]) -> None:
        """Forward a request for groups, if there is a tracker."""
        if self._session.is_registered:
            self._packs.add(event.request)
            self._session.send(DividePacks(event.request, event.version_ids), effects)
        else:
            effects.append(AnswerPacks(event.request, []))

    def gone(self, request: int) -> None:
        """Forget the query of a client that is gone."""
        self._status.discard(request)
        self._packs.discard(request)
        self._holders.pop(request, None)

    # --- the tracker ----------------------------------------------------------------------------

    def status_received(self, message: Status, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the client."""
        if message.request_id in self._status:
            self._status.remove(message.request_id)
            effects.append(AnswerStatus(message.request_id, message.cluster))

    def holders_received(self, message: Located, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the client, if it has one entry per file version."""
        asked = self._holders.pop(message.request_id, None)
        if asked == len(message.holders):
            effects.append(AnswerHolders(message.request_id, message.holders))
        elif asked is not None:
            reason = "the tracker's reply has the wrong number of entries"
            effects.append(AnswerHolders(message.request_id, None, reason))

    def packs_divided(self, message: PacksDivided, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the request."""
        if message.request_id in self._packs:
            self._packs.remove(message.request_id)
            effects.append(AnswerPacks(message.request_id, message.groups, message.later))

    def tracker_lost(self, effects: list[NodeEffect]) -> None:
        """Fail all pending queries. Call this after ``Session.end``."""
        reason = self._session.reason
        effects.extend(AnswerStatus(request, None, reason) for request in sorted(self._status))
        self._status.clear()
        effects.extend(AnswerHolders(request, None, reason) for request in sorted(self._holders))
        self._holders.clear()
        effects.extend(AnswerPacks(request, []) for request in sorted(self._packs))
        self._packs.clear()

    def check(self) -> None:
        """Assert the invariant."""
        assert self._session.connected or not (self._status or self._holders or self._packs), (
            "a pending query without a tracker"
        )


class Scans:
    """The open requests for snapshots, and the scans to which this node has the right.

    The tracker either names a snapshot or lets this node scan (see ``tracker/scans.py``). The node
    scans on its own if the tracker is too old to coordinate scans, or has been away for
    ``stall_s``. Until then a request waits and is sent to the next tracker, so a restart does not
    make a crowd scan.

    Invariant: a request is answered exactly once, unless it is withdrawn first.
    """

    def __init__(self, session: Session, stall_s: float) -> None:
        self._session = session
        self._stall_s = stall_s
        self._waiting: dict[int, tuple[ScanWanted, float]] = {}  # with the time of the event
        self._sent_s: dict[int, float] = {}  # when each request went to the current tracker
        self._scan_rights: set[int] = set()  # the requests that the tracker lets scan
        self._lost_s: float | None = None  # since when there has been no tracker

    def __bool__(self) -> bool:
        """Whether heartbeats must be frequent, to renew a scan right."""
        return bool(self._waiting or self._scan_rights)

    def want(self, event: ScanWanted, now_s: float, effects: list[NodeEffect]) -> None:
        self._waiting[event.request] = (event, now_s)
        if self._session.is_registered:
            self._ask(event.request, now_s, effects)
            return
        if self._lost_s is None:
            self._lost_s = now_s
        self.tick(now_s, effects)

    def end(self, request: int, snapshot: SnapshotId | None, effects: list[NodeEffect]) -> None:
        """Report the result of a scan, or withdraw the request."""
        self._waiting.pop(request, None)
        if self._sent_s.pop(request, None) is not None or request in self._scan_rights:
            self._scan_rights.discard(request)
            effects.append(SendToTracker(EndScan(request, snapshot)))

    def registered(self, now_s: float, effects: list[NodeEffect]) -> None:
        """A tracker has accepted this node. It knows none of its requests."""
        self._lost_s = None
        self._scan_rights.clear()
        self._sent_s.clear()
        for request in list(self._waiting):
            self._ask(request, now_s, effects)

    def tracker_lost(self, now_s: float) -> None:
        self._scan_rights.clear()
        self._sent_s.clear()
        if self._lost_s is None:
            self._lost_s = now_s

    def on_answer(
        self, message: ScanRight | ScanResult, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Pass on the tracker's answer: the right to scan, or a recent snapshot."""
        request = message.request_id
        sent_s = self._sent_s.pop(request, None)
        if sent_s is None:
            return
        del self._waiting[request]
        if isinstance(message, ScanRight):
            self._scan_rights.add(request)
            effects.append(AnswerScan(request, None, now_s))
        else:
            effects.append(AnswerScan(request, message.snapshot, sent_s - message.age_s))

    def wake_at_s(self) -> float | None:
        return self._lost_s + self._stall_s if self._waiting and self._lost_s is not None else None

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Let the waiting requests scan on their own, once the tracker is away for too long."""
        due_s = self.wake_at_s()
        if due_s is not None and now_s >= due_s:
            effects.extend(AnswerScan(each, None, now_s, tracker=False) for each in self._waiting)
            self._waiting.clear()

    def check(self) -> None:
        """Assert the invariant."""
        if not self._session.is_registered:
            assert not self._waiting or self._lost_s is not None, "a scan request has no timeout"
        else:
            assert self._sent_s.keys() == self._waiting.keys(), "a scan request was not sent"

    def _ask(self, request: int, now_s: float, effects: list[NodeEffect]) -> None:
        """Send a request to the tracker."""
        event, since_s = self._waiting[request]
        self._sent_s[request] = now_s
        max_age_s = event.max_age_s + (now_s - since_s) * CLOCK_RATE_MIN
        effects.append(SendToTracker(WantScan(request, event.key, max_age_s)))
