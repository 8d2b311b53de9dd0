"""Fault injection. Faults are data, so that a list of them can be drawn, printed and shrunk.

An *event* happens at its time. A *trap* is armed at its time and triggers when its node next
performs the matching operation; one that never triggers is not counted. ``end_all`` ends every
temporary fault, after which the cluster must recover.

The kinds of faults are keys in the output of ``campaign --json``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from simulations.model.cluster import Cluster
from simulations.model.disks import corrupted
from simulations.model.nodes import Node, Trap
from simulations.model.processes import Processes
from simulations.model.wires import TRACKER, FirewallRule, Partition
from simulations.model.writers import Writer
from swarmcache.values.ids import VersionId


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. ``node`` and ``other`` are node indexes.

    ``amount`` (0 to 1) is its severity or selects its target, depending on the kind.
    """

    at_s: float
    kind: str
    node: int = 0
    other: int = 0
    duration_s: float = 0.0
    amount: float = 0.5


# The kinds of traps, with the shortest and longest delay that they cause, in seconds.
TRAPS = {
    "chunk absent": (0.0, 0.0),
    "chunk busy": (0.0, 0.0),
    "chunk corrupted": (0.0, 0.0),
    "chunk refused": (0.0, 0.0),
    "chunk reset": (0.0, 0.05),
    "chunk stalled": (0.0, 0.0),
    "copy slow": (0.01, 1.5),
    "dial refused": (0.0, 0.0),
    "dial unanswered": (0.0, 0.0),
    "disk slow": (0.001, 1.0),
    "long span slow": (0.5, 12.0),
    "manifest slow": (0.001, 1.0),
    "manifest unreadable": (0.0, 0.0),
    "message from tracker late": (0.001, 3.0),
    "message to tracker late": (0.001, 3.0),
    "peer connection reset in a message": (0.0, 0.0),
    "peer message late": (0.001, 2.0),
    "publication failed": (0.0, 0.0),
    "read failed": (0.0, 0.0),
    "read slow": (0.01, 0.3),
    "recovery slow": (0.001, 1.0),
    "reservation refused": (0.0, 0.0),
    "tracker connection reset in a message from it": (0.0, 0.0),
    "tracker connection reset in a message to it": (0.0, 0.0),
    "write of a chunk failed": (0.0, 0.0),
    "write of a range failed": (0.0, 0.0),
}


# Firewall rules: the port, and the clients and servers between which it is blocked. A fault with an
# ``amount`` below 0.5 rejects requests; the others drop them.
FIREWALLS: dict[str, tuple[Literal["control", "data"], str, str]] = {
    "control port blocked": ("control", "all", "node"),
    "control ports of all nodes blocked": ("control", "all", "all"),
    "data port blocked": ("data", "all", "node"),
    "data port blocked for one peer": ("data", "other", "node"),
    "data ports of all nodes blocked": ("data", "all", "all"),
    "outgoing data connections blocked": ("data", "node", "all"),
}


class Faults:
    """Injects a list of faults into a cluster. ``injected`` counts those that hit, by kind."""

    def __init__(self, cluster: Cluster, faults: Sequence[Fault]) -> None:
        self._cluster = cluster
        self._processes = Processes(cluster)
        self.injected: Counter[str] = Counter()
        self._lasting: dict[Fault, Callable[[], None]] = {}
        self._over = False
        for node in cluster.node_list:
            node.on_trap = self._triggered
        for fault in faults:
            cluster.engine.at(fault.at_s, self._inject, fault)

    def end_all(self) -> None:
        """End all temporary faults and cancel those that are still to come."""
        self._over = True
        for node in self._cluster.node_list:
            node.traps.clear()
        for end in list(self._lasting.values()):
            end()
        self._lasting.clear()
        self._cluster.control.heal_all()
        for node in self._cluster.node_list:
            self._processes.start(node)
            self._cluster.disks.scrub(node)

    def _triggered(self, trap: Trap) -> None:
        self.injected[trap.kind] += 1

    def _inject(self, fault: Fault) -> None:
        if self._over:
            return
        node = self._cluster.node_list[fault.node]
        if fault.kind in TRAPS:
            node.traps.setdefault(fault.kind, []).append(Trap(fault.kind, fault.duration_s))
        elif fault.kind in FIREWALLS:
            self._firewall(node, fault)
            self.injected[fault.kind] += 1
        elif EVENTS[fault.kind](self, node, fault) is not False:
            self.injected[fault.kind] += 1

    def _until(self, fault: Fault, end: Callable[[], None]) -> None:
        """Call ``end`` when the fault's duration has passed."""
        self._lasting[fault] = end
        at_s = self._cluster.engine.now_s + fault.duration_s
        self._cluster.engine.at(at_s, self._end, fault)

    def _end(self, fault: Fault) -> None:
        end = self._lasting.pop(fault, None)
        if end is not None:
            end()

    # --- processes and hosts ----------------------------------------------------------------------

    def _daemon_killed(self, node: Node, fault: Fault) -> bool:
        if not node.alive:
            return False
        self._processes.kill(node, keeps=1.0)
        self._until(fault, lambda: self._processes.start(node))
        return True

    def _daemon_killed_partials_torn(self, node: Node, fault: Fault) -> bool:
        if not node.alive:
            return False
        self._processes.kill(node, keeps=fault.amount)
        self._until(fault, lambda: self._processes.start(node))
        return True

    def _power_cut(self, node: Node, fault: Fault) -> bool:
        if not node.powered:
            return False
        self._processes.cut_power(node, keeps=fault.amount)
        self._until(fault, lambda: self._processes.start(node))
        return True

    def _node_lost(self, node: Node, fault: Fault) -> bool:
        left = sum(not each.lost for each in self._cluster.node_list)
        if left <= 2 or node.lost:
            return False
        node.lost = True
        self._processes.cut_power(node)
        return True

    def _daemon_stopped(self, node: Node, fault: Fault) -> bool:
        if not node.alive or node.stopped:
            return False
        self._processes.stop(node)
        self._until(fault, lambda: self._processes.resume(node))
        return True

    def _tracker_killed(self, node: Node, fault: Fault) -> bool:
        if not self._cluster.tracker.alive:
            return False
        self._processes.kill_tracker()
        self._until(fault, self._processes.start_tracker)
        return True

    def _journal_lost(self, node: Node, fault: Fault) -> bool:
        if not self._tracker_killed(node, fault):
            return False
        self._cluster.tracker.lose_journal()
        return True

    def _tracker_stopped(self, node: Node, fault: Fault) -> bool:
        if not self._cluster.tracker.alive or self._cluster.tracker.stopped:
            return False
        self._processes.stop_tracker()
        self._until(fault, self._processes.resume_tracker)
        return True

    def _some_acting_tracker(self, fault: Fault) -> Node | None:
        acting = [node for node in self._cluster.node_list if node in self._cluster.failover.acting]
        return acting[fault.other % len(acting)] if acting else None

    def _acting_tracker_killed(self, node: Node, fault: Fault) -> bool:
        acting = self._some_acting_tracker(fault)
        return acting is not None and self._daemon_killed(acting, fault)

    def _acting_tracker_stopped(self, node: Node, fault: Fault) -> bool:
        acting = self._some_acting_tracker(fault)
        return acting is not None and self._daemon_stopped(acting, fault)

    # --- connections -----------------------------------------------------------------------------

    def _session_reset(self, node: Node, fault: Fault) -> bool:
        if node.session is None:
            return False
        self._cluster.control.lose_session(node.session, "reset")
        return True

    def _link_reset(self, node: Node, fault: Fault) -> bool:
        others = list(node.connected)
        if not others:
            return False
        other = self._cluster.nodes[others[fault.other % len(others)]]
        self._cluster.control.break_link(node, other)
        return True

    def _block(self, senders: set[str], receivers: set[str], fault: Fault) -> None:
        partition = Partition(frozenset(senders), frozenset(receivers))
        self._cluster.control.partition_for(partition, fault.duration_s)

    def _firewall(self, node: Node, fault: Fault) -> None:
        port, clients, servers = FIREWALLS[fault.kind]
        groups = {
            "all": frozenset(self._cluster.nodes),
            "node": frozenset([node.name]),
            "other": frozenset([self._cluster.node_list[fault.other].name]),
        }
        rule = FirewallRule(groups[clients], groups[servers], port, rejects=fault.amount < 0.5)
        rules = self._cluster.wires.firewall
        rules.append(rule)
        self._until(fault, lambda: rules.remove(rule))

    def _cut_to_tracker(self, node: Node, fault: Fault) -> None:
        self._block({node.name}, {TRACKER}, fault)

    def _cut_from_tracker(self, node: Node, fault: Fault) -> None:
        self._block({TRACKER}, {node.name}, fault)

    def _cut_from_peer(self, node: Node, fault: Fault) -> bool:
        other = self._cluster.node_list[fault.other]
        if other is node:
            return False
        self._block({other.name}, {node.name}, fault)
        return True

    def _unplugged(self, node: Node, fault: Fault) -> None:
        others = {TRACKER, *self._cluster.nodes} - {node.name}
        self._block({node.name}, others, fault)
        self._block(others, {node.name}, fault)

    def _partition(self, node: Node, fault: Fault) -> None:
        """Split the cluster in two. The tracker is on the first side."""
        names = list(self._cluster.nodes)
        split = 1 + int(fault.amount * (len(names) - 1))
        here, there = set(names[:split]), set(names[split:])
        here.add(TRACKER)
        self._block(here, there, fault)
        self._block(there, here, fault)

    # --- slow and faulty components ---------------------------------------------------------------

    def _slow_node(self, node: Node, fault: Fault) -> None:
        cluster = self._cluster
        usual = cluster.settings.node_rate

        def set_rate(rate: float) -> None:
            cluster.network.set_rate(node.up, rate)
            cluster.network.set_rate(node.down, node.receive_rate(rate))

        set_rate(usual * (0.1 + 0.4 * fault.amount))
        self._until(fault, lambda: set_rate(usual))

    def _peer_corrupts(self, node: Node, fault: Fault) -> None:
        node.corrupts = True
        self._until(fault, lambda: setattr(node, "corrupts", False))

    def _slow_file_server(self, node: Node, fault: Fault) -> None:
        self._cluster.file_server.slow_down(1 + 20 * fault.amount)
        self._until(fault, lambda: self._cluster.file_server.slow_down(1))

    def _hang(self, node: Node | None, fault: Fault) -> None:
        self._cluster.file_server.hang(node)
        self._until(fault, lambda: self._cluster.file_server.resume(node))

    def _file_server_hung(self, node: Node, fault: Fault) -> None:
        self._hang(None, fault)

    # --- files and disks -------------------------------------------------------------------------

    def _source_changed(self, node: Node, fault: Fault) -> bool:
        current = self._cluster.file_server.current
        if not current:
            return False
        path = sorted(current)[int(fault.amount * len(current)) % len(current)]
        self._cluster.change_source(path)
        return True

    def _some_replica(self, node: Node, fault: Fault) -> VersionId | None:
        held = [
            version_id
            for version_id, replica in node.disk.replicas.items()
            if replica.settled and replica.layout.chunk_count
        ]
        return held[int(fault.amount * len(held)) % len(held)] if held else None

    def _replica_corrupt(self, node: Node, fault: Fault) -> bool:
        version_id = self._some_replica(node, fault)
        if version_id is None:
            return False
        replica = node.disk.replicas[version_id]
        chunk = fault.other % replica.layout.chunk_count
        replica.digests[chunk] = corrupted(replica.digests[chunk])
        replica.corrupt |= 1 << chunk
        self._until(fault, lambda: self._cluster.disks.scrub(node))
        return True

    def _replica_removed(self, node: Node, fault: Fault) -> bool:
        version_id = self._some_replica(node, fault)
        if version_id is None or not node.alive:
            return False
        self._cluster.disks.lose(node, version_id)
        return True

    def _disk_lost(self, node: Node, fault: Fault) -> bool:
        if not node.alive:
            return False
        self._cluster.disks.lose_disk(node, set(node.disk.replicas))
        return True

    def _one_of_two_disks_lost(self, node: Node, fault: Fault) -> bool:
        if not node.alive:
            return False
        self._cluster.disks.lose_disk(node, list(node.disk.replicas)[fault.other % 2 :: 2])
        return True

    # --- clients ---------------------------------------------------------------------------------

    def _client_gone(self, node: Node, fault: Fault) -> bool:
        if not node.waiting or not node.alive:
            return False
        requests = list(node.waiting)
        self._cluster.client_leaves(node, requests[fault.other % len(requests)])
        return True

    def _jobs_cancelled(self, node: Node, fault: Fault) -> bool:
        if not (node.waiting or node.batches) or not node.alive:
            return False
        self._cluster.cancel_requests(node)
        return True

    def _some_writer(self, node: Node, fault: Fault) -> Writer | None:
        writers = [each for each in self._cluster.writers.pending if each.node is node]
        return writers[fault.other % len(writers)] if writers else None

    def _writer_killed(self, node: Node, fault: Fault) -> bool:
        writer = self._some_writer(node, fault)
        if writer is None:
            return False
        self._cluster.writers.kill(writer)
        return True

    def _writer_stopped(self, node: Node, fault: Fault) -> bool:
        writer = self._some_writer(node, fault)
        if writer is None or writer.stopped:
            return False
        self._cluster.writers.stop(writer)
        self._until(fault, lambda: self._cluster.writers.resume(writer))
        return True


EVENTS: dict[str, Callable[[Faults, Node, Fault], bool | None]] = {
    "client gone": Faults._client_gone,
    "cut from a peer": Faults._cut_from_peer,
    "cut from tracker": Faults._cut_from_tracker,
    "cut to tracker": Faults._cut_to_tracker,
    "daemon killed": Faults._daemon_killed,
    "daemon killed, partial files torn": Faults._daemon_killed_partials_torn,
    "daemon stopped": Faults._daemon_stopped,
    "disk lost": Faults._disk_lost,
    "file server hung": Faults._file_server_hung,
    "file server slow": Faults._slow_file_server,
    "jobs cancelled": Faults._jobs_cancelled,
    "journal lost": Faults._journal_lost,
    "mount hung": Faults._hang,
    "node lost": Faults._node_lost,
    "node slow": Faults._slow_node,
    "one of two disks lost": Faults._one_of_two_disks_lost,
    "partition": Faults._partition,
    "peer connection reset": Faults._link_reset,
    "peer lies": Faults._peer_corrupts,
    "power cut": Faults._power_cut,
    "replica removed": Faults._replica_removed,
    "replica rotten": Faults._replica_corrupt,
    "source changed": Faults._source_changed,
    "stand-in killed": Faults._acting_tracker_killed,
    "stand-in stopped": Faults._acting_tracker_stopped,
    "tracker connection reset": Faults._session_reset,
    "tracker killed": Faults._tracker_killed,
    "tracker stopped": Faults._tracker_stopped,
    "unplugged": Faults._unplugged,
    "writer killed": Faults._writer_killed,
    "writer stopped": Faults._writer_stopped,
}
