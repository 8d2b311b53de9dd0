"""Jobs that share a swarm (``run --share``): a state machine that finds or becomes their tracker.

It takes the place of ``Failover`` in a swarm without a standing tracker. One daemon is the acting
tracker, and the *meeting place*, a directory on the file server, says which. The place holds
numbered *terms*, each with the address of its tracker. Only one node can create a number, and the
highest is never removed, so the file server decides every election.

* A node reads the latest term and connects to its tracker. If that refuses the connection, or stays
  silent for ``PATIENCE_S``, the node bids for the next term. The bid tells it who has won.
* A reading of the place may be stale. That is harmless: it leads to a bid, which no cache
  answers.
* A job's other nodes ask one of them, the *delegate*, and visit the place only if it is lost.
* A new tracker grants nothing until its predecessor's leases have expired and the members have
  announced their copies. A tracker that leaves as the last member marks the next term as vacant,
  which spares its successor that wait.
* A tracker may have been replaced while it was suspended or cut off. So it reads the place again
  now and then, and steps down once it has reached its successor.
* If the place fails or hangs, the node becomes the tracker of its own job *alone*, and retries.

Invariants: this node has at most one session, and is tracker only while it has none with another
node. Unless it has one, exactly one visit, query or timer is pending.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from random import Random
from typing import TypeAlias

from msgspec import Struct

from swarmcache.engine.logic.timers import backoff_s
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.engine.wire.control import ElectionState
from swarmcache.membership.logic.failover import (
    ActingTrackerGone,
    AskNode,
    BeginActing,
    CloseConnection,
    EndActing,
    LeaveActingTracker,
    NodeReplied,
    NodeUnreachable,
    UseActingTracker,
)
from swarmcache.system.logic.time_passed import TimePassed

# The timeout of a query. A thousand nodes may connect to a new tracker at once.
ASK_S = 5.0
# A node that neither refuses nor replies for this long is given up: its host may be down.
PATIENCE_S = 8.0
# Exponential backoff between the queries to such a node.
RETRY_S = 0.05
RETRY_MAX_S = 1.0
# Nodes that have lost their tracker wait a random part of this. Otherwise the oldest job would
# win every election, and it is the next to end.
SPREAD_S = 0.25
# A visit that takes longer means that the place hangs. It is counted in ticks, which leaves out the
# time in which the job was suspended.
VISIT_MAX_S = 15.0
# How often the tracker reads the place, and the backoff of a job that is alone.
WATCH_S = 30.0
ALONE_RETRY_S = 2.0
ALONE_RETRY_MAX_S = 600.0
# The timer of a tracker or a visit. A tracker whose timer is late by half of ``PATIENCE_S`` may
# have a successor.
TICK_S = 1.0
# ``get.stall`` in a shared swarm: a request must outlast the replacement of a silent tracker, which
# takes a ping timeout (7.5 s) and two queries, or else a visit that hangs.
STALL_S = 30.0

VACANT = ""


class Term(Struct, frozen=True):
    """``tracker``: its address, or ``VACANT``; None if a cache hides it, or it was just removed.

    An empty place has term 0, which is vacant.
    """

    number: int
    tracker: str | None


class Started(Struct):
    """The first event. ``delegate``: the job's node that visits the place; may be this one."""

    delegate: str


class TermSeen(Struct):
    """A visit has ended, and this is the latest term that it has found."""

    term: Term


class PlaceFailed(Struct):
    """A visit has failed."""

    reason: str


class Exiting(Struct):
    """The last event: the daemon exits. ``idle``: its tracker has no other node and no lease."""

    idle: bool


SharingEvent: TypeAlias = (
    Started
    | TermSeen
    | PlaceFailed
    | NodeReplied
    | NodeUnreachable
    | ActingTrackerGone
    | Exiting
    | TimePassed
)


class ReadTerm(Struct):
    """A visit: read the latest term. Ends in ``TermSeen`` or ``PlaceFailed``, however late."""


class BidForTerm(Struct):
    """A visit: create this term unless its number exists. Ends like ``ReadTerm``.

    If the term was created, the result is the highest one, and all lower ones are removed.
    """

    term: Term


class WarnAlone(Struct):
    """Tell the job that it does not share, for now."""

    reason: str


class WarnReplaced(Struct):
    """Tell the job that it has replaced a tracker that may still be running."""

    node: str


SharingEffect: TypeAlias = (
    ReadTerm
    | BidForTerm
    | WarnAlone
    | WarnReplaced
    | AskNode
    | UseActingTracker
    | CloseConnection
    | LeaveActingTracker
    | BeginActing
    | EndActing
)


class Role(Enum):
    """``ELECTED``: the tracker of a term. ``ALONE``: a tracker for lack of the place."""

    MEMBER = auto()
    ELECTED = auto()
    ALONE = auto()


class Visit(Struct):
    """A pending ``ReadTerm``, or a ``BidForTerm`` with how long its winner must not grant.

    ``silent``: the tracker that it replaces without proof of its end.
    """

    began_s: float
    bid: Term | None = None
    hold_s: float = LEASE_S
    silent: str = ""
    waited_s: float = 0.0


class Sharing:
    """The state machine of one node. ``session``: the tracker that it uses."""

    def __init__(self, node: str, rng: Random) -> None:
        self.node = node
        self.with_tracker = False  # there is no standing tracker
        self.session: str | None = None
        self.role = Role.MEMBER
        self._rng = rng
        self._running = False
        self._delegate: str | None = None
        self._term = Term(0, None)  # the latest that this node has seen
        self._lost_s = -math.inf  # when its last session with another node ended
        self._grants_from_s = 0.0
        self._tick_at_s = math.inf
        self._alone_retry_s = ALONE_RETRY_S
        # What is pending. The timer leads to a query to ``_ask_next``, or else to a visit.
        self._visit: Visit | None = None
        self._asked: str | None = None
        self._next_at_s = math.inf
        self._ask_next: str | None = None
        # The node that is being tried, or None for a term that cannot be read.
        self._tried: str | None = None
        self._failures = 0
        self._trying_since_s = 0.0

    # --- state machine interface ------------------------------------------------------------------

    @property
    def is_acting(self) -> bool:
        """Whether this node is a tracker."""
        return self.role is not Role.MEMBER

    def handle(self, event: SharingEvent, now_s: float) -> list[SharingEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[SharingEffect] = []
        if not (self._running or isinstance(event, Started)):
            return effects
        match event:
            case Started():
                self._running = True
                self._begin_trying(event.delegate, now_s)
                self._delegate = None if event.delegate == self.node else event.delegate
                self._ask_or_read(self._delegate, now_s, effects)
            case TermSeen():
                self._on_term(event.term, now_s, effects)
            case PlaceFailed():
                self._visit = None
                self._without_place(event.reason, effects)
                self._read_later(now_s)
            case NodeReplied() if event.node == self.node:
                self._on_own_reply(event.answer, effects)
            case NodeReplied():
                self._on_reply(event.node, event.answer, now_s, effects)
            case NodeUnreachable() if event.node != self.node:
                self._on_no_tracker(event.node, now_s, effects, gone=event.gone)
            case ActingTrackerGone() if event.node == self.session:
                self._on_session_end(now_s)
            case Exiting():
                self._leave(now_s, effects, idle=event.idle)
            case TimePassed():
                self._on_time(now_s, effects)
        ticks = self.is_acting or self._visit is not None
        self._tick_at_s = min(self._tick_at_s, now_s + TICK_S) if ticks else math.inf
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TimePassed`` is next due, or None. Ask again after every ``handle``."""
        at_s = min(self._next_at_s, self._tick_at_s)
        return at_s if self._running and at_s < math.inf else None

    def check(self) -> None:
        """Assert the invariants."""
        elsewhere = self.session not in (None, self.node)
        assert not (self.is_acting and elsewhere), "is a tracker, and uses another"
        assert self.session != self.node or self.is_acting, "uses itself, and is no tracker"
        pending = (self._visit is not None, self._asked is not None, self._next_at_s < math.inf)
        assert not self._running or sum(pending) == (0 if elsewhere else 1), f"pending: {pending}"

    def answer(self, node: str, now_s: float) -> ElectionState:
        """The reply to a query. ``able``: this node may have won a term without knowing it yet."""
        by = self.node if self.is_acting else self.session or ""
        return ElectionState(by, able=self._visit is not None and self._visit.bid is not None)

    # --- the meeting place ------------------------------------------------------------------------

    def _on_term(self, term: Term, now_s: float, effects: list[SharingEffect]) -> None:
        """Act on the latest term: become its tracker, connect to its tracker, or bid for a term."""
        visit, self._visit = self._visit, None
        assert visit is not None, "a term without a visit"
        self._term = term
        if term.tracker == self.node:
            self._take_office(visit if visit.bid == term else Visit(now_s), now_s, effects)
        elif term.tracker == VACANT:
            self._bid(Visit(now_s, Term(term.number + 1, self.node), hold_s=0.0), effects)
        elif term.tracker is not None:
            if term.tracker != self._tried:
                self._begin_trying(term.tracker, now_s)
            self._ask_or_read(term.tracker, now_s, effects)
        elif visit.bid is None:
            # To bid for the same number harms no tracker, and it refreshes the caches.
            self._bid(Visit(now_s, Term(term.number, self.node)), effects)
        else:
            self._on_hidden_term(now_s, effects)

    def _on_hidden_term(self, now_s: float, effects: list[SharingEffect]) -> None:
        """Retry a term that is unreadable even after a bid, and finally go on alone."""
        if self._tried is not None:
            self._begin_trying(None, now_s)
        if self._is_out_of_patience(now_s):
            self._without_place("its latest entry cannot be read", effects)
            self._read_later(now_s)
        else:
            self._retry(None, now_s)

    def _bid(self, visit: Visit, effects: list[SharingEffect]) -> None:
        assert visit.bid is not None
        self._visit = visit
        effects.append(BidForTerm(visit.bid))

    def _without_place(self, reason: str, effects: list[SharingEffect]) -> None:
        """Become the tracker of this job alone, unless this node is a tracker already."""
        if not self.is_acting:
            effects.append(WarnAlone(reason))
            self._begin(Role.ALONE, self._lost_s + LEASE_S, effects)

    def _read_later(self, now_s: float) -> None:
        pause_s = WATCH_S
        if self.role is Role.ALONE:
            pause_s = self._alone_retry_s * self._rng.uniform(0.5, 1.0)
            self._alone_retry_s = min(2 * self._alone_retry_s, ALONE_RETRY_MAX_S)
        self._next_at_s, self._ask_next = now_s + pause_s, None

    # --- being the tracker ------------------------------------------------------------------------

    def _take_office(self, visit: Visit, now_s: float, effects: list[SharingEffect]) -> None:
        """Become the elected tracker, since the latest term names this node."""
        if self.role is Role.ELECTED:
            self._read_later(now_s)
            return
        self._end("the meeting place works again", effects)
        if visit.silent:
            effects.append(WarnReplaced(visit.silent))
        # On a slow file server the other members need as long to find this node.
        slow_s = min(2 * (now_s - visit.began_s), VISIT_MAX_S) if visit.hold_s else 0.0
        grants_from_s = max(now_s + visit.hold_s + slow_s, self._lost_s + LEASE_S)
        self._begin(Role.ELECTED, grants_from_s, effects)
        self._read_later(now_s)
        if now_s > visit.began_s + PATIENCE_S / 2:  # others may have given up on this node
            self._next_at_s = now_s + TICK_S

    def _begin(self, role: Role, grants_from_s: float, effects: list[SharingEffect]) -> None:
        self.role = role
        self._grants_from_s = max(grants_from_s, 0.0)
        self._alone_retry_s = ALONE_RETRY_S
        effects += (BeginActing(self._grants_from_s), AskNode(self.node))

    def _end(self, reason: str, effects: list[SharingEffect]) -> None:
        """Step down, if this node is a tracker."""
        if self.is_acting:
            if self.session is not None:
                effects.append(LeaveActingTracker(self.session, reason))
            self.role, self.session = Role.MEMBER, None
            effects.append(EndActing(reason))

    def _on_own_reply(self, answer: ElectionState, effects: list[SharingEffect]) -> None:
        """Use the connection to this node's own tracker, or close it if it is not needed."""
        if answer.by != self.node:
            return
        if self.is_acting and self.session is None:
            self.session = self.node
            effects.append(UseActingTracker(self.node))
        else:
            effects.append(CloseConnection(self.node))

    def _leave(self, now_s: float, effects: list[SharingEffect], *, idle: bool) -> None:
        """Stop. An idle tracker marks the next term as vacant, so its successor need not wait."""
        latest = self.role is Role.ELECTED and self._term.tracker == self.node
        self._end("its job has ended", effects)
        self._running = False
        if latest and idle and now_s >= self._grants_from_s:
            effects.append(BidForTerm(Term(self._term.number + 1, VACANT)))

    # --- finding the tracker ----------------------------------------------------------------------

    def _ask_or_read(self, node: str | None, now_s: float, effects: list[SharingEffect]) -> None:
        """Query a node or, given None, read the meeting place."""
        if node is None:
            self._visit = Visit(now_s)
            effects.append(ReadTerm())
        else:
            self._asked = node
            effects.append(AskNode(node))

    def _on_reply(
        self, node: str, answer: ElectionState, now_s: float, effects: list[SharingEffect]
    ) -> None:
        """Act on a reply. ``answer.by`` is the tracker that the queried node is or uses."""
        assert node == self._asked, "a reply without a query"
        self._asked = None
        if answer.by == node:
            self._end("another node is the tracker", effects)
            self.session = node
            effects.append(UseActingTracker(node))
        elif node == self._delegate:
            self._trying_since_s = now_s
            if answer.by in ("", self.node):
                self._retry(node, now_s)
            else:
                self._ask_or_read(answer.by, now_s, effects)
        elif answer.able and self._delegate is None and not self._is_out_of_patience(now_s):
            self._retry(node, now_s)
        else:  # it has stepped down, or another daemon has got its port
            self._on_no_tracker(node, now_s, effects, gone=not answer.able)

    def _on_no_tracker(
        self, node: str, now_s: float, effects: list[SharingEffect], *, gone: bool
    ) -> None:
        """A query has found no tracker: retry, do without the delegate, or bid for the next term.

        ``gone``: the node is certainly no tracker, as opposed to being silent.
        """
        self._asked = None
        given_up = gone or self._is_out_of_patience(now_s)
        if node == self._delegate and given_up:
            self._delegate = None
            self._ask_or_read(None, now_s, effects)
        elif self._delegate is not None or not given_up:
            self._retry(self._delegate, now_s)
        elif self.role is Role.ELECTED and not gone:
            self._read_later(now_s)  # a partition, in which each side keeps its tracker
        else:
            visit = Visit(now_s, Term(self._term.number + 1, self.node))
            if not gone:  # other members may have just begun another query
                visit.hold_s, visit.silent = LEASE_S + ASK_S + RETRY_MAX_S, node
            self._bid(visit, effects)

    def _begin_trying(self, node: str | None, now_s: float) -> None:
        self._tried, self._failures, self._trying_since_s = node, 0, now_s

    def _is_out_of_patience(self, now_s: float) -> bool:
        """Whether to give up the node or term that is being tried.

        One failure does not suffice, since this node may have been suspended itself.
        """
        return self._failures > 0 and now_s >= self._trying_since_s + PATIENCE_S

    def _retry(self, node: str | None, now_s: float) -> None:
        pause_s = backoff_s(self._failures + 1, RETRY_S, RETRY_MAX_S)
        self._failures += 1
        self._next_at_s, self._ask_next = now_s + pause_s, node

    def _on_session_end(self, now_s: float) -> None:
        """Schedule a query to the delegate or the same tracker, which may still be running."""
        tracker, self.session = self.session, None
        if tracker == self.node:
            return  # the next tick reconnects
        self._lost_s = now_s
        self._next_at_s = now_s + self._rng.uniform(0.0, SPREAD_S)
        self._ask_next = self._delegate or tracker
        self._begin_trying(self._ask_next, now_s)

    # --- time -------------------------------------------------------------------------------------

    def _on_time(self, now_s: float, effects: list[SharingEffect]) -> None:
        if now_s >= self._tick_at_s:
            self._tick(now_s, effects)
        if now_s >= self._next_at_s:
            self._next_at_s = math.inf
            self._ask_or_read(self._ask_next, now_s, effects)

    def _tick(self, now_s: float, effects: list[SharingEffect]) -> None:
        # After a late tick this node may have been replaced, so do the next step at once.
        if now_s > self._tick_at_s + PATIENCE_S / 2 and self._next_at_s < math.inf:
            self._next_at_s = now_s
        self._tick_at_s = math.inf
        if self.is_acting and self.session is None:
            effects.append(AskNode(self.node))
        if self._visit is not None:
            self._visit.waited_s += TICK_S
            if self._visit.waited_s >= VISIT_MAX_S:
                self._without_place(f"it has not responded for {VISIT_MAX_S:g} s", effects)
