"""The hosts of a simulated cluster, and the delivery of events and timers to their state machines.

The parts of the model (control plane, transfers, disks, ...) depend on ``Runtime`` and on the parts
below them. Its subclass ``Cluster`` assembles them and routes effects to them.
"""

from __future__ import annotations

import math
from typing import TypeAlias

from simulations.engine.event_queue import Engine, SimulationFailed
from simulations.engine.network import Network
from simulations.model.cpus import Cpu
from simulations.model.disks import content_digests
from simulations.model.file_server import FileServer, FileServerSettings
from simulations.model.nodes import Node
from simulations.model.racks import racks_of
from simulations.model.settings import FILE_SERVER, ClusterSettings
from simulations.model.trace import Trace
from simulations.model.tracker_host import Host, TrackerHost
from simulations.model.wires import Wires
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.events import NodeEffect, NodeEvent
from swarmcache.engine.logic.tracker.events import TrackerEffect, TrackerEvent
from swarmcache.system.logic.time_passed import TimePassed as NodeTimePassed
from swarmcache.system.logic.time_passed import TimePassed as TrackerTimePassed
from swarmcache.values.ids import VersionId

EVENTS_MAX = 100_000_000
# A state machine that is woken this often at one instant is in a busy loop.
SPINS_MAX = 20

# The end of an operation: its node, incarnation and file version, and the resulting events.
Completion: TypeAlias = tuple[Node, int, VersionId | None, tuple[NodeEvent, ...]]


class Runtime:
    """The nodes, the tracker and the file server, joined by one network."""

    def __init__(self, settings: ClusterSettings) -> None:
        self.settings = settings
        self.strict = settings.check_every == 1
        self.engine = Engine(EVENTS_MAX)
        self.network = Network(self.engine)
        self.trace = Trace(self.engine)
        server = FileServerSettings(
            settings.file_server_rate, settings.slots_max, settings.reader_cost
        )
        self.file_server = FileServer(FILE_SERVER, self.network, server)
        self.machine_events = 0
        self.node_list = [
            Node(index, settings, rack) for index, rack in enumerate(racks_of(settings))
        ]
        self.nodes = {node.name: node for node in self.node_list}
        self.tracker = TrackerHost(settings)
        hosts = [*self.nodes, self.tracker.name]
        self.cpus = {name: Cpu(self.engine, settings.cpu_cost) for name in hosts}
        self.versions: dict[VersionId, FileVersion] = {}
        self.wires = Wires(self.engine, settings.latency_s)
        self._until_check = settings.check_every
        # The tracker's check visits every node.
        self._tracker_check_every = max(settings.nodes // 100, 1)
        self._until_tracker_check = self._tracker_check_every

    def carry_out(self, node: Node, effects: list[NodeEffect]) -> None:
        """Carry out the effects of one call of a node's state machine."""
        raise NotImplementedError

    def carry_out_tracker(self, host: Host, effects: list[TrackerEffect]) -> None:
        """Carry out the effects of one call of a tracker."""
        raise NotImplementedError

    def check(self) -> None:
        """Check the invariants of every state machine and disk."""
        self.tracker.machine.check()
        for node in self.node_list:
            node.machine.check()
            node.upload_slots.check()
            node.disk.check()

    def check_replica(self, node: Node, version: FileVersion) -> None:
        """Raise SimulationFailed unless the node has a published, correct replica."""
        replica = node.disk.replicas.get(version.version_id)
        if replica is None or not replica.published:
            raise SimulationFailed(f"{node.name} has no replica")
        for chunk, right in enumerate(content_digests(version.version_id, replica.layout)):
            if replica.digests.get(chunk) != right and not replica.corrupt >> chunk & 1:
                raise SimulationFailed(f"{node.name} has a wrong chunk {chunk}")

    # --- events and timers ------------------------------------------------------------------------

    def post(self, node: Node, event: NodeEvent) -> None:
        """Deliver an event to a daemon: now, when it resumes, or never if it is dead."""
        if node.stopped:
            node.inbox.append((self._posted, (node, event)))
        elif node.alive:
            self.dispatch(node, event)

    def _posted(self, late: tuple[Node, NodeEvent]) -> None:
        self.post(*late)

    def dispatch(self, node: Node, event: NodeEvent) -> None:
        """Pass an event to a running daemon, carry out its effects and arm its timer."""
        now_s = self.engine.now_s
        machine = node.machine
        effects = machine.handle(event, node.clock.read(now_s))
        if effects:
            self.carry_out(node, effects)
            if node.machine is not machine:  # a fault has killed the daemon meanwhile
                return
        wake_at_s = machine.wake_at_s()
        if wake_at_s is not None:
            at_s = node.clock.when(wake_at_s)
            if at_s < node.armed_s:
                node.armed_s = at_s
                self.engine.at(max(at_s, now_s), self._wake, node)
        self.machine_events += 1
        self._until_check -= 1
        if self._until_check == 0:
            self._until_check = self.settings.check_every
            machine.check()
            self._until_tracker_check -= 1
            if self._until_tracker_check == 0:
                self._until_tracker_check = self._tracker_check_every
                if not self.strict:  # in strict mode it is checked after each of its events
                    self.tracker.machine.check()

    def _wake(self, host: Node | Host) -> None:
        """Fire the timer of a daemon or a tracker, unless the deadline has moved."""
        now_s = self.engine.now_s
        if host.armed_s > now_s or not host.alive:
            return
        if host.stopped:
            host.inbox.append((self._wake, host))
            return
        host.armed_s = math.inf
        wake_at_s = host.machine.wake_at_s()
        if wake_at_s is None:
            return
        if wake_at_s <= host.clock.read(now_s):
            host.wakes = host.wakes + 1 if now_s == host.woken_s else 0
            host.woken_s = now_s
            if host.wakes > SPINS_MAX:
                name = host.name if isinstance(host, Node) else "the tracker"
                raise SimulationFailed(f"{name} is in a timer loop at {now_s:.6f} s")
            if isinstance(host, Node):
                self.dispatch(host, NodeTimePassed())
            else:
                self.dispatch_tracker(host, TrackerTimePassed())
        else:
            # Strictly later, in case the two clocks differ only by rounding.
            host.armed_s = max(host.clock.when(wake_at_s), math.nextafter(now_s, math.inf))
            self.engine.at(host.armed_s, self._wake, host)

    def _dispatch_tracker_later(self, late: tuple[Host, TrackerEvent]) -> None:
        self.dispatch_tracker(*late)

    def dispatch_tracker(self, host: Host, event: TrackerEvent) -> None:
        """Pass an event to a tracker, carry out its effects and arm its timer."""
        if host.stopped:
            host.inbox.append((self._dispatch_tracker_later, (host, event)))
        if host.stopped or not host.alive:
            return
        now_s = self.engine.now_s
        effects = host.machine.handle(event, host.clock.read(now_s))
        self.carry_out_tracker(host, effects)
        self.machine_events += 1
        if self.strict:
            host.machine.check()
        self.arm_tracker(host)

    def arm_tracker(self, host: Host) -> None:
        """Schedule a tracker's next timer."""
        wake_at_s = host.machine.wake_at_s()
        if wake_at_s is not None:
            at_s = host.clock.when(wake_at_s)
            if at_s < host.armed_s:
                host.armed_s = at_s
                self.engine.at(max(at_s, self.engine.now_s), self._wake, host)

    def soon(self, node: Node, *events: NodeEvent, version_id: VersionId | None = None) -> None:
        """Deliver events at this instant, after the current call has returned."""
        self.after(0.0, node, *events, version_id=version_id)

    def after(
        self, delay_s: float, node: Node, *events: NodeEvent, version_id: VersionId | None = None
    ) -> None:
        """Deliver events to this incarnation of a node after a delay.

        ``version_id``: the last event ends one pending operation on this file version.
        """
        completion = (node, node.incarnation, version_id, events)
        self.engine.at(self.engine.now_s + delay_s, self.complete, completion)

    def complete(self, completion: Completion) -> None:
        node, incarnation, version_id, events = completion
        if node.incarnation != incarnation:
            return
        if node.stopped:
            node.inbox.append((self.complete, completion))
            return
        for event in events[:-1]:
            self.post(node, event)
        if version_id is not None:
            node.pending_io[version_id] -= 1
        if node.incarnation == incarnation:
            self.post(node, events[-1])
