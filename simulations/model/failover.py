"""Tracker failover of simulated nodes; models ``swarmcache/membership/tracker_session.py``.

Each node's ``Failover`` state machine decides when to retry the tracker, which node to ask, and
whether to become the acting tracker. Gossip is not simulated: all nodes see the membership as it
was ``GOSSIP_S`` ago.
"""

from __future__ import annotations

import math
from random import Random

from simulations.model.control_plane import ControlPlane
from simulations.model.nodes import Node
from simulations.model.runtime import Runtime
from simulations.model.tracker_host import ActingTrackerHost
from simulations.model.wires import TRACKER
from swarmcache.engine.logic.node.events import TrackerLost
from swarmcache.engine.wire.control import ElectionState
from swarmcache.membership.logic.failover import (
    CONNECT_S,
    ActingTrackerGone,
    AskNode,
    BeginActing,
    Candidate,
    CloseConnection,
    EndActing,
    Failover,
    FailoverEffect,
    FailoverEvent,
    LeaveActingTracker,
    NodeReplied,
    NodeUnreachable,
    TrackerHangs,
    TrackerReached,
    TrackerUnreachable,
    TryTracker,
    UseActingTracker,
    UseTracker,
)
from swarmcache.membership.logic.sharing import SharingEvent
from swarmcache.system.logic.time_passed import TimePassed

# The time until nearly all of 1,000 nodes know of a change.
GOSSIP_S = 5.0
# As in engine/net/link.py: the timeout for a server that accepts a connection and stays silent.
HANDSHAKE_S = 5.0
POLL_S = 0.1


class FailoverDriver:
    """Drives the ``Failover`` state machines of all nodes."""

    _ask_s = CONNECT_S  # the timeout of ``AskNode``

    def __init__(self, runtime: Runtime, control: ControlPlane) -> None:
        self._control = control
        control.on_tracker_lost = self.post
        self.acting: dict[Node, ActingTrackerHost] = {}
        self._runtime = runtime
        self._engine = runtime.engine
        self._known = {node.name: Candidate(node.name) for node in runtime.node_list}
        self._gossiped: dict[str, tuple[bool, bool]] = {}

    def begin_daemon(self, node: Node) -> None:
        """Start a daemon. It knows its peers immediately, as if from its peers file."""
        settings = self._runtime.settings
        seed = f"{settings.seed} {node.name} {node.incarnation} stand-in"
        now_s = node.clock.read(self._engine.now_s)
        node.failover = Failover(node.name, "", self._known.values, Random(seed), now_s)
        node.failover_armed_s = math.inf
        self.changed(node)
        self._arm(node)

    def end_daemon(self, node: Node) -> None:
        """A daemon has exited, and with it its acting tracker."""
        self._resign(node)
        self.changed(node)

    def changed(self, node: Node) -> None:
        """Gossip whether this node is alive and whether it is an acting tracker."""
        state = (node.alive, node.alive and node.failover.is_acting)
        if self._gossiped.get(node.name) != state:
            self._gossiped[node.name] = state
            self._engine.at(
                self._engine.now_s + GOSSIP_S, self._gossip_arrives, (node.name, *state)
            )

    def _gossip_arrives(self, item: tuple[str, bool, bool]) -> None:
        name, alive, is_acting = item
        if alive:
            self._known[name] = Candidate(name, is_acting)
        else:
            self._known.pop(name, None)

    # --- the state machine ------------------------------------------------------------------------

    def post(self, node: Node, event: FailoverEvent | SharingEvent) -> None:
        """Deliver an event now, or when the daemon resumes."""
        self._deliver((node, node.incarnation, event))

    def _deliver(self, item: tuple[Node, int, FailoverEvent | SharingEvent]) -> None:
        node, incarnation, event = item
        if node.incarnation != incarnation or not node.alive:
            return
        if node.stopped:
            node.inbox.append((self._deliver, item))
            return
        effects = node.failover.handle(event, node.clock.read(self._engine.now_s))
        if self._runtime.strict:
            node.failover.check()
        for effect in effects:
            self._carry_out(node, effect)
        self.changed(node)
        self._arm(node)

    def _arm(self, node: Node) -> None:
        wake_at_s = node.failover.wake_at_s()
        if wake_at_s is None:
            return
        at_s = max(node.clock.when(wake_at_s), math.nextafter(self._engine.now_s, math.inf))
        if at_s < node.failover_armed_s:
            node.failover_armed_s = at_s
            self._engine.at(at_s, self._wake, (node, node.incarnation))

    def _wake(self, woken: tuple[Node, int]) -> None:
        node, incarnation = woken
        if (
            node.incarnation != incarnation
            or not node.alive
            or node.failover_armed_s > self._engine.now_s
        ):
            return
        if node.stopped:
            node.inbox.append((self._wake, woken))
            return
        node.failover_armed_s = math.inf
        wake_at_s = node.failover.wake_at_s()
        if wake_at_s is not None and wake_at_s <= node.clock.read(self._engine.now_s):
            self.post(node, TimePassed())
        else:
            self._arm(node)

    def _carry_out(self, node: Node, effect: FailoverEffect) -> None:
        control = self._control
        match effect:
            case TryTracker():
                self._later(0.0, self._try_tracker, node, self._engine.now_s)
            case AskNode():
                self._later(0.0, self._ask, node, (effect.node, self._engine.now_s))
            case UseTracker():
                control.begin_session(node, self._runtime.tracker, effect.report)
            case UseActingTracker():
                acting = self.acting.get(self._runtime.nodes[effect.node])
                if acting is not None and acting.alive:
                    control.begin_session(node, acting)
                else:  # it has just resigned
                    self._later(0.0, self._lost, node, effect.node)
            case LeaveActingTracker():
                control.leave_session(node, effect.reason)
            case BeginActing():
                host = ActingTrackerHost(self._runtime.settings, node)
                host.begin(self._engine.now_s, effect.grants_from_s)
                self.acting[node] = host
                self._runtime.arm_tracker(host)
            case EndActing():
                self._resign(node)
            case CloseConnection():
                pass

    def _lost(self, node: Node, name: str) -> None:
        self.post(node, ActingTrackerGone(name))

    def _resign(self, node: Node) -> None:
        acting = self.acting.pop(node, None)
        if acting is not None:
            acting.closed = True
            for session in list(acting.sessions):
                self._control.lose_session(session, "stands in no longer")

    # --- connection attempts ----------------------------------------------------------------------

    def _later(self, delay_s: float, action: object, node: Node, what: object) -> None:
        delay_s += self._runtime.settings.latency_s
        self._engine.at(
            self._engine.now_s + delay_s, self._act, (action, node, node.incarnation, what)
        )

    def _act(self, late: tuple[object, Node, int, object]) -> None:
        action, node, incarnation, what = late
        if node.incarnation != incarnation or not node.alive:
            return
        if node.stopped:
            node.inbox.append((self._act, late))
        else:
            action(node, what)  # type: ignore[operator]

    def _blocked(self, name: str, other: str) -> bool:
        wires = self._runtime.wires
        return wires.partitioned and (wires.blocked(name, other) or wires.blocked(other, name))

    def _try_tracker(self, node: Node, began_s: float) -> None:
        tracker = self._runtime.tracker
        waited_s = self._engine.now_s - began_s
        if self._blocked(node.name, TRACKER):
            if waited_s < CONNECT_S:
                self._later(POLL_S, self._try_tracker, node, began_s)
            else:
                self._unreachable(node, TrackerUnreachable())
        elif not tracker.alive:
            self._unreachable(node, TrackerUnreachable())
        elif not tracker.stopped:
            self.post(node, TrackerReached())
        elif waited_s < HANDSHAKE_S:
            self._later(POLL_S, self._try_tracker, node, began_s)
        else:
            self._unreachable(node, TrackerHangs())

    def _unreachable(self, node: Node, event: TrackerUnreachable | TrackerHangs) -> None:
        if node.session is None:
            self._runtime.post(node, TrackerLost("no connection to the tracker"))
        self.post(node, event)

    def _ask(self, node: Node, asked: tuple[str, float]) -> None:
        name, began_s = asked
        other = self._runtime.nodes[name]
        if not other.alive and other.powered and not self._blocked(node.name, name):
            self.post(node, NodeUnreachable(name, gone=True))
        elif other.alive and not other.stopped and not self._blocked(node.name, name):
            answer = other.failover.answer(node.name, other.clock.read(self._engine.now_s))
            # The acting tracker may have resigned by the time the reply arrives.
            self._later(0.0, self._answered, node, (name, answer))
        elif self._engine.now_s - began_s >= self._ask_s:
            self.post(node, NodeUnreachable(name))
        else:
            self._later(POLL_S, self._ask, node, asked)

    def _answered(self, node: Node, item: tuple[str, ElectionState]) -> None:
        self.post(node, NodeReplied(*item))
