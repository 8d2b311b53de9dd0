"""The control plane: connections and messages between simulated daemons and the tracker.

Models ``swarmcache/engine/net/link.py``: a connection carries messages in order, and each side
notices its end separately. ``wires.py`` models delays and partitions.

Invariant: a message arrives on the connection on which it was sent, or not at all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from simulations.engine.event_queue import SimulationFailed
from simulations.model.nodes import Node
from simulations.model.runtime import Runtime
from simulations.model.source_reads import Readings
from simulations.model.tracker_host import Host
from simulations.model.transfers import Transfers
from simulations.model.wires import TRACKER, Partition
from swarmcache.engine.logic.node.events import (
    DialPeer,
    NodeEvent,
    PeerConnected,
    PeerLost,
    PeerMessage,
    TrackerConnected,
    TrackerLost,
    TrackerMessage,
)
from swarmcache.engine.logic.tracker.events import MessageReceived, NodeConnected, NodeLost
from swarmcache.engine.logic.tracker.handover import HANDOVER_S
from swarmcache.engine.wire.control import (
    MESSAGE_MAX_BYTES,
    BetweenNodes,
    FailoverReport,
    FromTracker,
    Register,
    Renewed,
    ToTracker,
    decode_between_nodes,
    decode_from_tracker,
    decode_to_tracker,
    encode,
)
from swarmcache.membership.logic.failover import ActingTrackerGone, FailoverEvent, TrackerGone

# As in engine/net/link.py: the timeout of a dial, and that of a silent connection (a ping every 5
# s, and half of that for the pong).
HANDSHAKE_S = 5.0
SILENCE_S = 7.5
SILENCE_APART_S = 2.0

# Messages that arrive at the same time: the event, its receivers, and the session if the sender is
# the tracker.
Delivery: TypeAlias = list[tuple[NodeEvent, list[Node], int | None]]


class ControlPlane:
    """All control connections of a cluster."""

    def __init__(self, runtime: Runtime, transfers: Transfers, readings: Readings) -> None:
        self._transfers = transfers
        self._readings = readings
        self._runtime = runtime
        self._engine = runtime.engine
        self._settings = runtime.settings
        self._trace = runtime.trace
        self._links = 0
        self._hosts: dict[int, Host] = {}  # by session
        self._next_session = 0
        self._wires = runtime.wires
        self.on_tracker_lost: Callable[[Node, FailoverEvent], None] | None = None

    def checked(self, message: BetweenNodes) -> BetweenNodes:
        return decode_between_nodes(_bounded(encode(message))) if self._runtime.strict else message

    def deliver(self, delivery: Delivery) -> None:
        post, dispatch = self._runtime.post, self._runtime.dispatch
        costs_time = self._runtime.settings.cpu_cost > 0
        for event, receivers, session in delivery:
            if type(event) is PeerMessage:
                sender = event.node
                for node in receivers:
                    # Messages in flight on a closed connection are lost.
                    if sender in node.connected:
                        if costs_time:
                            cpu = self._runtime.cpus[node.name]
                            cpu.run("messages", self._peer_message_decoded, (node, event))
                        elif node.stopped or not node.alive:
                            post(node, event)
                        else:
                            dispatch(node, event)
            else:
                for node in receivers:
                    self._message_from_tracker_arrives((node, session, event))

    def _peer_message_decoded(self, decoded: tuple[Node, PeerMessage]) -> None:
        node, event = decoded
        if event.node in node.connected:
            self._runtime.post(node, event)

    def send_to_peer(self, node: Node, other: Node, message: BetweenNodes) -> None:
        """Send one message to a peer, subject to faults."""
        self._trace.message(node.name, encode(message), 1)
        link = node.connected.get(other.name)
        if link is None:
            return
        if fault := node.trap("peer message late"):
            self.partition_for(
                Partition(frozenset([node.name]), frozenset([other.name])), fault.duration_s
            )
        if node.trap("peer connection reset in a message"):
            self.break_link(node, other)
            return
        sent = (other, link, PeerMessage(node.name, self.checked(message)))
        self._wires.send(node.name, other.name, self._peer_message_arrives, sent)

    def _peer_message_arrives(self, arrived: tuple[Node, int, PeerMessage]) -> None:
        node, link, sent = arrived
        if node.connected.get(sent.node) == link:
            self._runtime.post(node, sent)

    def send_to_tracker(self, node: Node, message: ToTracker) -> None:
        session = node.session
        data = encode(message)
        self._trace.message(node.name, data, 1)
        self._runtime.cpus[node.name].charge("messages")
        if session is None:
            return
        if self._runtime.strict:
            message = decode_to_tracker(_bounded(data))
            if isinstance(message, Register):
                self._check_register(node, message)
        host = self._hosts[session]
        sent = (host, MessageReceived(session, message))
        if fault := node.trap("message to tracker late"):
            self.partition_for(
                Partition(frozenset([node.name]), frozenset([host.name])), fault.duration_s
            )
        if node.trap("tracker connection reset in a message to it"):
            self.lose_session(session, "reset")
            return
        self._wires.send(node.name, host.name, self._message_to_tracker_arrives, sent)

    def _check_register(self, node: Node, message: Register) -> None:
        """A registration must list every lease under which the node is reading."""
        listed = {lease.lease_id for lease in message.leases}
        now_s = self._engine.now_s
        for reading in self._readings.active[node]:
            if reading.effect.lease_id not in listed and not reading.lease_is_over(now_s):
                raise SimulationFailed(f"{node.name} registered without a lease that it uses")

    def _message_to_tracker_arrives(self, arrived: tuple[Host, MessageReceived]) -> None:
        cpu = self._runtime.cpus[arrived[0].name]
        cpu.run("messages", self._message_to_tracker_decoded, arrived)

    def _message_to_tracker_decoded(self, arrived: tuple[Host, MessageReceived]) -> None:
        host, sent = arrived
        if sent.session in host.sessions:
            self._runtime.dispatch_tracker(host, sent)

    def send_from_tracker(
        self, host: Host, session: int, message: FromTracker, batch: Delivery
    ) -> None:
        data = encode(message)
        self._trace.message(host.name, data, 1)
        self._runtime.cpus[host.name].charge("messages")
        node = host.sessions.get(session)
        if node is None:
            return
        if self._runtime.strict:
            message = decode_from_tracker(_bounded(data))
        if not node.traps and not self._wires.partitioned:
            batch.append((TrackerMessage(message), [node], session))
            return
        if fault := node.trap("message from tracker late"):
            self.partition_for(
                Partition(frozenset([host.name]), frozenset([node.name])), fault.duration_s
            )
        if node.trap("tracker connection reset in a message from it"):
            self.lose_session(session, "reset")
            return
        arriving = (node, session, TrackerMessage(message))
        self._wires.send(host.name, node.name, self._message_from_tracker_arrives, arriving)

    def _message_from_tracker_arrives(self, arrived: tuple[Node, int | None, NodeEvent]) -> None:
        cpu = self._runtime.cpus[arrived[0].name]
        cpu.run("messages", self._message_from_tracker_decoded, arrived)

    def _message_from_tracker_decoded(self, arrived: tuple[Node, int | None, NodeEvent]) -> None:
        node, session, sent = arrived
        if node.session == session:
            if isinstance(sent, TrackerMessage) and isinstance(sent.message, Renewed):
                node.queued_s.update(dict.fromkeys(sent.message.waiting, self._engine.now_s))
            self._runtime.post(node, sent)

    # --- connections -----------------------------------------------------------------------------

    def partition_for(self, partition: Partition, duration_s: float) -> None:
        """Suspend messages and chunks for this long. Connections time out after ``SILENCE_S``."""
        self._wires.begin(partition)
        now_s = self._engine.now_s
        for name in sorted(partition.senders - {TRACKER}):
            for fetch in list(self._transfers.serving[self._runtime.nodes[name]]):
                if fetch.node.name in partition.receivers:
                    self._transfers.suspend(fetch)
        if duration_s > SILENCE_S:
            self._engine.at(now_s + SILENCE_S, self._silence, partition)
        self._engine.at(now_s + duration_s, self._heal, partition)

    def note_split(self, granting: Host) -> None:
        """Record the partitions that cut an acting tracker and its side off from a live tracker.

        A single node is no side: it must not grant anything.
        """
        for partition in self._wires.partitions() if self._runtime.tracker.alive else ():
            if len(partition.senders) > 1 and partition.blocks(granting.name, TRACKER):
                self._runtime.file_server.split_by.add(partition)

    def _heal(self, partition: Partition) -> None:
        if partition in (server := self._runtime.file_server).split_by:
            server.split_by.remove(partition)
            server.healed.add(partition)
            self._engine.at(self._engine.now_s + HANDOVER_S, server.healed.discard, partition)
        self._wires.end(partition)
        for name in sorted(partition.senders - {TRACKER}):
            for fetch in list(self._transfers.serving[self._runtime.nodes[name]]):
                self._transfers.resume(fetch)

    def heal_all(self) -> None:
        """End all partitions."""
        for partition in self._wires.partitions():
            self._heal(partition)

    def _silence(self, partition: Partition) -> None:
        """Close the connections that this partition has kept silent for too long."""
        if partition not in self._wires.partitions():
            return
        for name in sorted(partition.senders | partition.receivers):
            if name == TRACKER:
                continue
            node = self._runtime.nodes[name]
            if node.session is not None:
                host = self._hosts[node.session].name
                if partition.blocks(name, host) or partition.blocks(host, name):
                    self.lose_session(node.session, "silent", apart_s=SILENCE_APART_S)
            for other in list(node.connected):
                if partition.blocks(name, other) or partition.blocks(other, name):
                    self.break_link(node, self._runtime.nodes[other])

    def break_link(self, node: Node, other: Node) -> None:
        """Break the connection between two nodes. Each side notices after one latency."""
        for here, there in ((node, other), (other, node)):
            link = here.connected.get(there.name)
            if link is not None:
                self._in_a_moment(self.link_lost, (here, there.name, link))

    def _in_a_moment(self, action: Callable[[Any], None], argument: object) -> None:
        self._engine.at(self._engine.now_s + self._settings.latency_s, action, argument)

    def link_lost(self, lost: tuple[Node, str, int]) -> None:
        """A node notices that its connection to a peer has ended."""
        node, name, link = lost
        if node.connected.get(name) == link:
            del node.connected[name]
            self._runtime.post(node, PeerLost(name, "the connection broke"))

    def lose_session(self, session: int, reason: str, *, apart_s: float = 0.0) -> None:
        """Break a node's connection to the tracker.

        One side notices ``apart_s`` later than the other; the sides alternate by session.
        """
        host = self._hosts[session]
        node = host.sessions.get(session)
        if node is None:
            return
        tracker_s, node_s = (apart_s, 0.0) if session % 2 else (0.0, apart_s)
        notice_s = self._engine.now_s + self._settings.latency_s
        self._engine.at(notice_s + tracker_s, self.session_lost, session)
        self._engine.at(notice_s + node_s, self.tracker_lost, (node, session, reason))

    def session_lost(self, session: int) -> None:
        """The tracker or acting tracker notices that a connection has ended."""
        host = self._hosts[session]
        if host.sessions.pop(session, None) is not None:
            self._runtime.dispatch_tracker(host, NodeLost(session))

    def tracker_lost(self, lost: tuple[Node, int, str]) -> None:
        """A node notices that its session has ended, and starts to reconnect."""
        node, session, reason = lost
        if node.stopped:  # or the event could follow the start of its next session
            node.inbox.append((self.tracker_lost, lost))
        elif node.session == session:
            host = self._hosts[session]
            node.session = None
            self._runtime.post(node, TrackerLost(f"lost the tracker: {reason}"))
            with_tracker = host is self._runtime.tracker
            gone = TrackerGone() if with_tracker else ActingTrackerGone(host.name)
            assert self.on_tracker_lost is not None
            self.on_tracker_lost(node, gone)

    def begin_session(self, node: Node, host: Host, report: FailoverReport | None = None) -> None:
        """Open a session between a node and a tracker."""
        session = self._next_session
        self._next_session += 1
        node.session = session
        self._hosts[session] = host
        host.sessions[session] = node
        self._runtime.dispatch_tracker(host, NodeConnected(session))
        is_acting = host is not self._runtime.tracker
        self._runtime.post(node, TrackerConnected(is_acting, report))

    def leave_session(self, node: Node, reason: str) -> None:
        """The node closes its session with an acting tracker."""
        session, node.session = node.session, None
        if session is not None:
            self._in_a_moment(self.session_lost, session)
            self._runtime.post(node, TrackerLost(reason))

    def dial(self, node: Node, effect: DialPeer) -> None:
        """Carry out ``DialPeer``. Of two nodes, only the one with the lower id may dial."""
        if node.name >= effect.address.node:
            raise SimulationFailed(f"{node.name} dialled {effect.address.node}, a lower id")
        dialled = (node, node.incarnation, self._runtime.nodes[effect.address.node])
        delay_s = 2 * self._settings.latency_s
        if node.traps and node.trap("dial refused"):
            self._runtime.soon(node, PeerLost(effect.address.node, "refused"))
        elif node.traps and node.trap("dial unanswered"):
            self._runtime.after(HANDSHAKE_S, node, PeerLost(effect.address.node, "does not answer"))
        else:
            self._engine.at(self._engine.now_s + delay_s, self._connect, dialled)

    def _connect(self, dialled: tuple[Node, int, Node]) -> None:
        dialler, incarnation, target = dialled
        if dialler.incarnation != incarnation:
            return
        blocked = self._wires.partitioned and (
            self._wires.blocked(dialler.name, target.name)
            or self._wires.blocked(target.name, dialler.name)
        )
        rule = self._wires.rule_for(dialler.name, target.name, "control")
        blocked = blocked or (rule is not None and not rule.rejects)
        if not target.powered or target.stopped or dialler.stopped or blocked:
            self._runtime.after(HANDSHAKE_S, dialler, PeerLost(target.name, "does not answer"))
            return
        if not target.alive or rule is not None:
            self._runtime.post(dialler, PeerLost(target.name, "refused"))
            return
        # This replaces an older connection whose end the target has not noticed yet.
        self._links += 1
        dialler.connected[target.name] = self._links
        target.connected[dialler.name] = self._links
        self._runtime.post(target, PeerConnected(dialler.machine.address))
        self._runtime.post(dialler, PeerConnected(target.machine.address))

    def hang_up(self, node: Node, other: Node) -> None:
        node.connected.pop(other.name, None)
        link = other.connected.get(node.name)
        if link is not None:
            lost = (other, node.name, link)
            self._wires.send(node.name, other.name, self.link_lost, lost)


def _bounded(data: bytes) -> bytes:
    assert len(data) <= MESSAGE_MAX_BYTES, f"a message of {len(data)} bytes"
    return data
