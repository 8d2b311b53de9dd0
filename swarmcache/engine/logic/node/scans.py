"""This node's requests for snapshots of directories. A part of ``NodeState``.

The tracker either names a snapshot or lets this node scan (see ``tracker/scans.py``). The node
scans on its own if the tracker is too old to coordinate scans, or has been away for ``stall_s``.
Until then a request waits and is sent to the next tracker, so a restart does not make a crowd scan.

Invariant: a request is answered exactly once, unless it is withdrawn first.
"""

from __future__ import annotations

from swarmcache.engine.logic.node.events import AnswerScan, NodeEffect, ScanWanted, SendToTracker
from swarmcache.engine.wire.control import EndScan, ScanResult, ScanTurn, SnapshotId, WantScan

# Time spent waiting here is understated by this factor, in case the tracker's clock is slower.
CLOCK_RATE_MIN = 0.998


class Scans:
    """The open requests, and the scans to which this node has the right."""

    def __init__(self, stall_s: float) -> None:
        self._stall_s = stall_s
        self._waiting: dict[int, tuple[ScanWanted, float]] = {}  # with the time of the event
        self._sent_s: dict[int, float] = {}  # when each request went to the current tracker
        self._scan_rights: set[int] = set()  # the requests that the tracker lets scan
        self._has_tracker = False
        self._lost_s: float | None = None  # since when there has been no tracker

    def __bool__(self) -> bool:
        """Whether heartbeats must be frequent, to renew a scan right."""
        return bool(self._waiting or self._scan_rights)

    def want(self, event: ScanWanted, now_s: float, effects: list[NodeEffect]) -> None:
        self._waiting[event.request] = (event, now_s)
        if self._has_tracker:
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
        self._has_tracker, self._lost_s = True, None
        self._scan_rights.clear()
        self._sent_s.clear()
        for request in list(self._waiting):
            self._ask(request, now_s, effects)

    def tracker_lost(self, now_s: float) -> None:
        self._has_tracker = False
        self._scan_rights.clear()
        self._sent_s.clear()
        if self._lost_s is None:
            self._lost_s = now_s

    def on_answer(
        self, message: ScanTurn | ScanResult, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Pass on the tracker's answer: the right to scan, or a recent snapshot."""
        request = message.request_id
        sent_s = self._sent_s.pop(request, None)
        if sent_s is None:
            return
        del self._waiting[request]
        if isinstance(message, ScanTurn):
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
        if not self._has_tracker:
            assert not self._waiting or self._lost_s is not None, "a scan request has no timeout"
        else:
            assert self._sent_s.keys() == self._waiting.keys(), "a scan request was not sent"

    def _ask(self, request: int, now_s: float, effects: list[NodeEffect]) -> None:
        """Send a request to the tracker."""
        event, since_s = self._waiting[request]
        self._sent_s[request] = now_s
        max_age_s = event.max_age_s + (now_s - since_s) * CLOCK_RATE_MIN
        effects.append(SendToTracker(WantScan(request, event.key, max_age_s)))
