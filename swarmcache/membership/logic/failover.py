"""Tracker failover: a state machine that elects an acting tracker while the tracker is down.

``tracker_session.py`` and the simulator make the connections and report how they
ended. A route and two JSON keys call the acting tracker a *stand-in*.

An acting tracker accepts the same sessions and runs the same state machine as the tracker, and
discards its state when it steps down. The candidates are the live gossip members, ranked by a hash
of their address. A node that ranks first in its own view and cannot reach the tracker takes over.
Gossip lags, so the election also queries nodes directly:

* A node queries the higher-ranked candidates, and takes over only if none of them replies or is
  eligible.
* It also queries some lower-ranked ones, and does not take over if one is connected to the tracker
  or to another acting tracker. So a new node that ranks first cannot cause a split brain.
* An acting tracker keeps querying and retrying the tracker, and steps down when it finds either.

An acting tracker grants nothing until its predecessor's leases must have expired. The predecessor
may be a partitioned acting tracker: it notices within ``WATCH_S + CONNECT_S``, and its successor
has waited ``CONNECT_S`` for its reply. A tracker that was down long enough for a failover waits
likewise (``engine/logic/tracker/handover.py``).

Invariants: this node has at most one session, and is acting tracker only while it has none with the
tracker or another node. After a rejection for its encryption, it has no session and is not acting
tracker until the tracker accepts it: rejected nodes would otherwise exchange files in clear. This
holds across restarts (``StoreRejection``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache
from heapq import nsmallest
from itertools import dropwhile, islice, takewhile
from random import Random
from typing import Any, Protocol, TypeAlias

from blake3 import blake3
from msgspec import Struct, field

from swarmcache.engine.logic.tracker.handover import ACTING_GRANTS_S, LEASE_S
from swarmcache.engine.wire.control import ACTING_TRACKERS_MAX, ElectionState, FailoverReport
from swarmcache.system.logic.time_passed import TimePassed

# Exponential backoff between attempts to reach the tracker. ``ACTING_NOTICES_S``, the time to
# notice its return, is the maximum plus one attempt.
RETRY_S = 0.1
RETRY_MAX_S = 1.0
# An acting tracker retries this often. Its nodes follow it at once when it steps down.
ACTING_RETRY_S = 0.2
# The retry interval after the tracker has rejected this node, which needs an administrator.
REFUSED_RETRY_S = 10.0
# The timeout for connecting to the tracker and for querying a node. An attempt that takes longer
# has connected: the tracker has just started and is busy, unless earlier attempts hung too.
CONNECT_S = 1.5
BUSY_S = CONNECT_S + 0.5
# How long the tracker may be down before an election starts. A restart takes no longer, and a node
# has retried several times by then.
AWAY_S = 1.0
# The interval between election rounds: for a node without a tracker, and for an acting tracker.
SEEK_S = 0.5
WATCH_S = 1.0
# Candidates queried per round, and lower-ranked nodes queried before taking over.
CANDIDATES_MAX = 6
CHECKS = 3
# A daemon that has just started may need some seconds to learn of an acting tracker.
NEWCOMER_S = 15.0
# For how long nodes that have queried us count as alive, and how many are kept.
ASKER_S = 10.0
ASKERS_MAX = 64
ORDERS_MAX = 1 << 14
# For how long a node names an acting tracker that it has used: longer than ``ROSTER_AGE_MAX_S`` and
# the roll call after it.
REPORTED_S = 20.0


class Candidate(Struct, frozen=True):
    """A live member, according to the gossip."""

    node: str
    is_acting: bool = False


class TrackerReached(Struct):
    """A connection to the tracker is up."""


class TrackerUnreachable(Struct):
    """A connection attempt has failed: the tracker is down or refuses the connection."""


class TrackerHangs(Struct):
    """A connection attempt has failed: the tracker accepted it but never replied."""


class TrackerGone(Struct):
    """The connection to the tracker has ended."""


class TrackerRefuses(Struct):
    """The tracker has rejected this node, in the handshake or later, and closed the connection."""

    for_encryption: bool = False


class NodeReplied(Struct):
    """The reply to ``AskNode``. If that node is the acting tracker, the connection is still
    open."""

    node: str
    answer: ElectionState


class NodeUnreachable(Struct):
    """``AskNode`` has failed. ``gone``: no process has that address, as opposed to a timeout."""

    node: str
    gone: bool = False


class ActingTrackerGone(Struct):
    """The session with the acting tracker has ended."""

    node: str


FailoverEvent: TypeAlias = (
    TrackerReached
    | TrackerUnreachable
    | TrackerHangs
    | TrackerGone
    | TrackerRefuses
    | NodeReplied
    | NodeUnreachable
    | ActingTrackerGone
    | TimePassed
)


class TryTracker(Struct):
    """Connect to the tracker. Ends in ``TrackerReached``, ``TrackerUnreachable``,
    ``TrackerHangs`` or ``TrackerRefuses``."""


class AskNode(Struct):
    """Ask a node which tracker it uses. Ends in ``NodeReplied`` or ``NodeUnreachable``."""

    node: str


class UseTracker(Struct):
    """The connection to the tracker is this node's session, until ``TrackerGone`` or
    ``TrackerRefuses``. ``report`` is for its registration."""

    report: FailoverReport | None = None


class UseActingTracker(Struct):
    """The connection on which this node replied is the session, until ``ActingTrackerGone`` or
    ``LeaveActingTracker``."""

    node: str


class CloseConnection(Struct):
    """Close the unneeded connection on which this node replied."""

    node: str


class LeaveActingTracker(Struct):
    """Close the session with this node. No ``ActingTrackerGone`` follows."""

    node: str
    reason: str


class BeginActing(Struct):
    """Become the acting tracker, and grant nothing before ``grants_from_s``."""

    grants_from_s: float


class EndActing(Struct):
    """Step down: close all sessions and discard their state."""

    reason: str


class StoreRejection(Struct):
    """Store the argument ``barred`` for the next start. Every rejection repeats it."""

    barred: bool


FailoverEffect: TypeAlias = (
    TryTracker
    | AskNode
    | UseTracker
    | UseActingTracker
    | CloseConnection
    | LeaveActingTracker
    | BeginActing
    | EndActing
    | StoreRejection
)


class Election(Protocol):
    """What the drivers need of ``Failover``, or of ``Sharing`` in its place."""

    with_tracker: bool
    session: str | None

    @property
    def is_acting(self) -> bool:
        """Whether this node is the acting tracker."""

    def handle(self, event: Any, now_s: float) -> list[Any]:
        """Apply one event and return its effects."""

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due."""

    def check(self) -> None:
        """Assert the invariants."""

    def answer(self, node: str, now_s: float) -> ElectionState:
        """The reply to another node's query."""


class Round(Struct):
    """One election round.

    ``order``: the ranked candidates. ``checking``: lower-ranked nodes are being queried. ``sent``:
    this node follows a redirect and will not take over. ``heard``: some node has replied.
    """

    order: list[str]
    to_ask: deque[str]
    asked: set[str] = field(default_factory=set)
    waiting: set[str] = field(default_factory=set)
    checking: bool = False
    sent: bool = False
    heard: bool = False


@lru_cache(ORDERS_MAX)
def order_of(label: str, node: str) -> bytes:
    """A node's election rank in its cluster; the smallest comes first."""
    return blake3(f"{label}\n{node}".encode()).digest(length=16)


class Failover:
    """The failover state machine of one node.

    ``members`` returns the live members, which may include this node. ``barred``: the tracker's
    last reply was a rejection for encryption.
    """

    def __init__(
        self,
        node: str,
        label: str,
        members: Callable[[], Iterable[Candidate]],
        rng: Random,
        now_s: float,
        *,
        barred: bool = False,
    ) -> None:
        self.node = node
        self.with_tracker = False
        self.session: str | None = None  # the acting tracker that this node uses
        self.is_acting = False
        self._label = label
        self._members = members
        self._rng = rng
        self._began_s = now_s
        self._others = False  # the last round saw other members
        self._newcomer = True  # has never had a session
        self._lost_s = now_s  # when the last session ended
        self._attempt_s: float | None = None  # when the pending attempt began
        self._hangs = False
        self._barred = barred
        self._failed = False  # an attempt has failed since the tracker was lost
        self._wait_s = RETRY_S
        self._try_at_s: float | None = now_s
        # Higher-ranked nodes that have queried us, and so are alive whatever the gossip says.
        self._askers: dict[str, float] = {}
        self._used_until_s: dict[str, float] = {}  # by acting tracker
        self._grants_from_s = now_s  # as acting tracker
        self._leases_until_s = now_s + LEASE_S  # the previous daemon may have been acting tracker
        self._round: Round | None = None
        self._round_at_s: float | None = now_s + AWAY_S

    # --- state machine interface ------------------------------------------------------------------

    def handle(self, event: FailoverEvent, now_s: float) -> list[FailoverEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[FailoverEffect] = []
        match event:
            case TrackerReached():
                was_newcomer = self._newcomer
                self._reached(now_s, effects)
                self.with_tracker = True
                self._bar(False, effects)
                effects.append(UseTracker(None if was_newcomer else self._report(now_s)))
            case TrackerUnreachable() | TrackerHangs():
                self._hangs = isinstance(event, TrackerHangs)
                self._failed = True
                self._attempt_s = None
                self._try_again(now_s)
            case TrackerGone():
                self.with_tracker = False
                self._lose(now_s)
                self._failed = self._hangs = False
                self._wait_s = RETRY_S
                self._try_again(now_s)
            case TrackerRefuses():
                if not self.with_tracker:
                    self._reached(now_s, effects)
                self.with_tracker = False
                self._bar(event.for_encryption, effects)
                self._lose(now_s)
                self._failed = self._hangs = False
                self._try_at_s = now_s + REFUSED_RETRY_S * self._rng.uniform(0.5, 1.0)
            case NodeReplied():
                self._on_reply(event.node, event.answer, now_s, effects)
            case NodeUnreachable():
                self._on_no_tracker(event.node, now_s, effects)
            case ActingTrackerGone():
                if self.session == event.node:
                    self._end_session(now_s)
                    self._lose(now_s)
                    self._try_soon(now_s)
            case TimePassed():
                self._time(now_s, effects)
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due, or None. Ask again after every ``handle``."""
        busy_at_s = None
        if self.is_acting and self._attempt_s is not None and not self._hangs:
            busy_at_s = self._attempt_s + BUSY_S
        times_s = (self._try_at_s, self._round_at_s, busy_at_s)
        return min((at_s for at_s in times_s if at_s is not None), default=None)

    def check(self) -> None:
        assert not (self.with_tracker and self.session is not None), "two sessions"
        assert not (self.with_tracker and self.is_acting), "stands in for a tracker that is there"
        assert not (self._barred and (self.session or self.is_acting)), "barred, and in failover"
        elsewhere = self.session not in (None, self.node)
        assert not (self.is_acting and elsewhere), "stands in, and is with another"
        assert self.session != self.node or self.is_acting, "with itself, and does not stand in"
        assert self.with_tracker or self._attempt_s is not None or self._try_at_s is not None, (
            "the tracker is not tried any more"
        )
        if self._round is not None:
            assert self._round.waiting, "a round without pending queries"
            assert self._round_at_s is None, "two rounds"
        elif not self.with_tracker and (self.session is None or self.is_acting):
            assert self._barred or self._round_at_s is not None, "no election round is scheduled"

    # --- queries from other nodes -----------------------------------------------------------------

    def answer(self, node: str, now_s: float) -> ElectionState:
        """The reply to another node's query. If we are the acting tracker, it starts a session."""
        if self._before(node, self.node):
            self._askers[node] = now_s
            if len(self._askers) > ASKERS_MAX:
                del self._askers[next(iter(self._askers))]
        by = self.node if self.is_acting else self.session or ""
        return ElectionState(by, tracker=self.with_tracker, able=self._able(now_s))

    def _able(self, now_s: float) -> bool:
        """Whether this node is eligible to take over."""
        if self.with_tracker or self._barred or not self._failed or self._tracker_busy(now_s):
            return False
        if now_s < self._lost_s + AWAY_S:
            return False
        if self._newcomer and now_s < self._began_s + NEWCOMER_S:
            return False
        return self._others

    def _tracker_busy(self, now_s: float) -> bool:
        """Whether the tracker's address has accepted a connection but not replied yet."""
        pending = self._attempt_s is not None and now_s >= self._attempt_s + BUSY_S
        return pending and not self._hangs

    # --- the tracker ----------------------------------------------------------------------------

    def _reached(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """The tracker has replied: step down, leave any acting tracker and end the election."""
        self._attempt_s = self._try_at_s = None
        self._end("the tracker is back", now_s, effects)
        self._leave("the tracker is back", now_s, effects)
        self._newcomer = False
        self._round = self._round_at_s = None

    def _bar(self, barred: bool, effects: list[FailoverEffect]) -> None:
        """Record whether the tracker has rejected this node for its encryption."""
        if barred or self._barred:
            effects.append(StoreRejection(barred))
        self._barred = barred

    def _report(self, now_s: float) -> FailoverReport | None:
        """What a restarted tracker needs to end its grace period early; None if it is too long."""
        acting_trackers = sorted(self._recently_used(now_s))
        if len(acting_trackers) > ACTING_TRACKERS_MAX:
            return None
        return FailoverReport(acting_trackers, self._leases_until_s)

    def _recently_used(self, now_s: float) -> dict[str, float]:
        used = self._used_until_s.items()
        return {node: until_s for node, until_s in used if now_s <= until_s + REPORTED_S}

    def _try_again(self, now_s: float) -> None:
        wait_s = ACTING_RETRY_S if self.is_acting else self._wait_s
        self._try_at_s = now_s + wait_s * self._rng.uniform(0.5, 1.0)
        self._wait_s = min(self._wait_s * 2, RETRY_MAX_S)

    def _try_soon(self, now_s: float) -> None:
        """Retry the tracker early: the acting tracker may have stepped down because it is back."""
        if self._try_at_s is not None:
            self._try_at_s = min(self._try_at_s, now_s + RETRY_S * self._rng.uniform(0.5, 1.0))

    def _time(self, now_s: float, effects: list[FailoverEffect]) -> None:
        if self._try_at_s is not None and now_s >= self._try_at_s:
            self._try_at_s = None
            self._attempt_s = now_s
            effects.append(TryTracker())
        if self.is_acting and self._tracker_busy(now_s):
            self._end("the tracker accepts connections again", now_s, effects)
            self._lose(now_s)
        if self._round_at_s is not None and now_s >= self._round_at_s:
            self._begin_round(now_s, effects)

    # --- sessions -------------------------------------------------------------------------------

    def _lose(self, now_s: float) -> None:
        """The session has ended: schedule an election round."""
        self._lost_s = now_s
        if self._round is None:
            self._round_at_s = now_s + AWAY_S * self._rng.uniform(1.0, 1.5)

    def _use(self, node: str, now_s: float, effects: list[FailoverEffect]) -> None:
        """Make the connection to this acting tracker the node's session."""
        self._leave("another node is acting tracker", now_s, effects)
        self.session = node
        self._newcomer = False
        effects.append(UseActingTracker(node))

    def _leave(self, reason: str, now_s: float, effects: list[FailoverEffect]) -> None:
        if self.session is not None:
            effects.append(LeaveActingTracker(self.session, reason))
            self._end_session(now_s)

    def _end_session(self, now_s: float) -> None:
        assert self.session is not None, "no session with an acting tracker"
        self._used_until_s = self._recently_used(now_s) | {self.session: now_s}
        self.session = None

    def _begin(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """Become the acting tracker, and connect to it like any other node."""
        self.is_acting = True
        self._grants_from_s = max(self._lost_s + ACTING_GRANTS_S, now_s + LEASE_S + WATCH_S)
        effects += (BeginActing(self._grants_from_s), AskNode(self.node))

    def _end(self, reason: str, now_s: float, effects: list[FailoverEffect]) -> None:
        """Step down, if this node is the acting tracker."""
        if self.is_acting:
            if self.session == self.node:
                self._leave(reason, now_s, effects)
            self.is_acting = False
            if now_s >= self._grants_from_s:
                self._leases_until_s = now_s + LEASE_S
            effects.append(EndActing(reason))

    # --- election rounds --------------------------------------------------------------------------

    def _before(self, node: str, other: str) -> bool:
        """Whether ``node`` ranks higher than ``other``."""
        return order_of(self._label, node) < order_of(self._label, other)

    def _begin_round(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """Rank the known nodes and start querying them, unless no election is needed."""
        self._round_at_s = None
        if self.with_tracker or self._barred or (self.session is not None and not self.is_acting):
            return

        members = {member.node: member.is_acting for member in self._members()}
        self._others = bool(members.keys() - {self.node})
        members[self.node] = self.is_acting
        for node, asked_s in self._askers.items():
            if now_s <= asked_s + ASKER_S:
                members.setdefault(node, False)

        key = {node: order_of(self._label, node) for node in members}
        first = nsmallest(CANDIDATES_MAX + CHECKS, members, key=key.__getitem__)
        # Known acting trackers are queried first.
        known = sorted((node for node in members if members[node]), key=key.__getitem__)
        known = [node for node in known if node != self.node][:CHECKS]
        to_ask = deque(dict.fromkeys([*known, *first[:CANDIDATES_MAX]]))
        self._round = Round(first, to_ask)
        if self.is_acting:
            self._ask_in_parallel(now_s, effects)
        else:
            self._ask_next(now_s, effects)

    def _end_round(self, now_s: float) -> None:
        self._round = None
        pause_s = WATCH_S if self.is_acting else SEEK_S
        self._round_at_s = None
        if not self.with_tracker and (self.session is None or self.is_acting):
            self._round_at_s = now_s + pause_s * self._rng.uniform(0.5, 1.0)

    def _ask_next(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """Query the next candidate; if that is this node, query the lower-ranked ones."""
        asking = self._round
        assert asking is not None, "asking outside of a round"
        while asking.to_ask:
            node = asking.to_ask.popleft()
            if node in asking.asked:
                continue
            if node != self.node:
                self._ask(node, effects)
                return
            if asking.sent or not self._able(now_s):
                continue
            self._check_others(now_s, effects)
            return
        self._end_round(now_s)

    def _ask(self, node: str, effects: list[FailoverEffect]) -> None:
        assert self._round is not None
        self._round.asked.add(node)
        self._round.waiting.add(node)
        effects.append(AskNode(node))

    def _ask_in_parallel(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """An acting tracker sends all its queries in parallel, so that it notices a partition
        within one timeout."""
        asking = self._round
        assert asking is not None
        before = takewhile(lambda node: node != self.node, list(asking.to_ask))
        asking.to_ask.clear()
        for node in before:
            self._ask(node, effects)
        self._check_others(now_s, effects)

    def _check_others(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """Query a few lower-ranked nodes, in case one of them has a tracker."""
        asking = self._round
        assert asking is not None
        behind = dropwhile(lambda node: node != self.node, asking.order)
        asking.checking = True
        for node in islice((node for node in behind if node != self.node), CHECKS):
            if node not in asking.asked:
                self._ask(node, effects)
        if not asking.waiting:
            self._conclude(now_s, effects)

    def _conclude(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """End a round in which no node objected. A node that reached no other node is isolated, and
        leaves the file server to the rest."""
        assert self._round is not None
        if not self.is_acting:
            if self._round.heard and self._able(now_s):
                self._begin(now_s, effects)
        elif not self._round.heard:
            self._end("no other node is reachable", now_s, effects)
            self._lost_s = now_s
        elif self.session is None:
            effects.append(AskNode(self.node))
        self._end_round(now_s)

    def _on_reply(
        self, node: str, answer: ElectionState, now_s: float, effects: list[FailoverEffect]
    ) -> None:
        """Act on a node's reply.

        ``answer.by``: the acting tracker that it uses. ``answer.tracker``: it is connected to the
        real tracker. ``answer.able``: it is eligible to take over.
        """
        acts = answer.by == node and not answer.tracker
        if node == self.node:
            if acts and self.is_acting and self.session is None:
                self._use(node, now_s, effects)
            elif acts:
                effects.append(CloseConnection(node))
            return
        asking = self._round
        if asking is None or node not in asking.waiting:
            if acts:
                effects.append(CloseConnection(node))
            return

        asking.heard = True
        if acts and (not self.is_acting or self._before(node, self.node)):
            self._end("a higher-ranked node is acting tracker", now_s, effects)
            self._use(node, now_s, effects)
            self._end_round(now_s)
        elif answer.tracker:
            self._end_for_tracker(now_s, effects)
        elif answer.by and not acts and answer.by != self.node:
            # A redirect. That node may be unknown to us, or gone by now.
            asking.checking = False
            asking.sent = True
            asking.to_ask = deque([answer.by])
            asking.waiting &= {answer.by}
            if not asking.waiting:
                self._ask_next(now_s, effects)
        elif answer.able and not self.is_acting and self._before(node, self.node):
            self._end_round(now_s)  # That node is about to take over.
        else:
            if acts:
                effects.append(CloseConnection(node))  # It will step down and connect to us.
            self._on_no_tracker(node, now_s, effects)

    def _end_for_tracker(self, now_s: float, effects: list[FailoverEffect]) -> None:
        """Another node is connected to the tracker, so no failover is needed."""
        if self.is_acting:
            self._end("other nodes are connected to the tracker", now_s, effects)
            self._lost_s = now_s
        self._end_round(now_s)

    def _on_no_tracker(self, node: str, now_s: float, effects: list[FailoverEffect]) -> None:
        """The queried node knows of no tracker, or did not reply."""
        asking = self._round
        if asking is None or node not in asking.waiting:
            return
        asking.waiting.discard(node)
        if asking.waiting:
            return
        if asking.checking:
            self._conclude(now_s, effects)
        else:
            self._ask_next(now_s, effects)
