"""Fault injection for gossip simulations.

Daemon faults happen at one instant. Network faults last for a time and may overlap.

Invariant: after the last fault's ``duration_s`` the network is restored, and all daemons run except
the permanently removed ones. At least ``SURVIVORS_MIN`` remain.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from simulations.gossip.cluster import GossipNode, Wire
from simulations.gossip.scenarios import Run
from simulations.model.faults import Fault
from swarmcache.membership.logic.gossip.events import Leaving, StatusMeasured
from swarmcache.membership.logic.gossip.records import DiskHealth

# A single node cannot distinguish the death of all others from its own isolation.
SURVIVORS_MIN = 2
JITTER_MAX_S = 2.0
CLOCK_STEP_MAX_S = 3600.0


class GossipFaults:
    """Injects a list of faults into one cluster. ``injected``: the count of each kind."""

    def __init__(self, run: Run, faults: Sequence[Fault]) -> None:
        self.injected: Counter[str] = Counter()
        self._run = run
        self._cluster = run.cluster
        self._lasting: list[Fault] = []
        self._survivors = len(run.cluster.nodes)
        for fault in faults:
            run.cluster.engine.at(fault.at_s, self._inject, fault)

    def _inject(self, fault: Fault) -> None:
        if fault.kind in OF_NETWORK:
            self._lasting.append(fault)
            self._cluster.engine.at(fault.at_s + fault.duration_s, self._end_fault, fault)
            self._rebuild_wires()
            self.injected[fault.kind] += 1
            return
        for node in struck(self._cluster.nodes, fault):
            spared = fault.kind in FOR_GOOD and self._survivors <= SURVIVORS_MIN
            if node.alive and not node.stalled and not spared:
                OF_DAEMONS[fault.kind](self, node, fault)
                self.injected[fault.kind] += 1

    def _end_fault(self, fault: Fault) -> None:
        self._lasting.remove(fault)
        self._rebuild_wires()

    def _rebuild_wires(self) -> None:
        """Rebuild all wires from the active faults, so that ending one does not end another."""
        nodes = self._cluster.nodes
        for node in nodes:
            node.wire, node.side = Wire(), 0
        for fault in self._lasting:
            for node in struck(nodes, fault):
                OF_NETWORK[fault.kind](self, node, fault)

    # --- daemons ----------------------------------------------------------------------------------

    def _kill(self, node: GossipNode, fault: Fault) -> None:
        self._cluster.kill(node, kernel_answers=fault.kind in HOST_STAYS)
        if fault.kind in FOR_GOOD:
            self._survivors -= 1
        else:
            self._cluster.engine.at(fault.at_s + fault.duration_s, self._run.start, node)

    def _leave(self, node: GossipNode, fault: Fault) -> None:
        self._cluster.handle(node, Leaving())
        self._kill(node, fault)

    def _upgrade(self, node: GossipNode, fault: Fault) -> None:
        node.version = f"0.2.{node.generation}"
        self._leave(node, fault)

    def _reinstall(self, node: GossipNode, fault: Fault) -> None:
        """The stored epoch is lost, and the wall clock has stepped."""
        node.version = f"0.2.{node.generation}"
        node.wall_error_s += (2 * fault.amount - 1) * CLOCK_STEP_MAX_S
        node.clock.reboot(fault.at_s)
        self._kill(node, fault)

    def _stop(self, node: GossipNode, fault: Fault) -> None:
        self._cluster.stall(node, fault.duration_s, kernel_answers=True)

    def _freeze(self, node: GossipNode, fault: Fault) -> None:
        self._cluster.stall(node, fault.duration_s)

    def _change_disk(self, node: GossipNode, fault: Fault) -> None:
        health = DiskHealth((node.status.disk.value + 1) % len(DiskHealth))
        node.status = replace(node.status, disk=health)
        self._cluster.handle(node, StatusMeasured(node.status))

    # --- the network ------------------------------------------------------------------------------

    def _lose(self, node: GossipNode, fault: Fault) -> None:
        node.wire.loss = fault.amount

    def _duplicate(self, node: GossipNode, fault: Fault) -> None:
        node.wire.duplication = fault.amount

    def _reorder(self, node: GossipNode, fault: Fault) -> None:
        node.wire.jitter_s = fault.amount * JITTER_MAX_S

    def _cut_outwards(self, node: GossipNode, fault: Fault) -> None:
        node.wire.cut.update(other.index for other in self._others(fault))

    def _cut_inwards(self, node: GossipNode, fault: Fault) -> None:
        for other in self._others(fault):
            other.wire.cut.add(node.index)

    def _partition(self, node: GossipNode, fault: Fault) -> None:
        node.side = 1 + self._lasting.index(fault)

    def _others(self, fault: Fault) -> list[GossipNode]:
        inside = struck(self._cluster.nodes, fault)
        return [node for node in self._cluster.nodes if node not in inside]


def struck(nodes: Sequence[GossipNode], fault: Fault) -> Sequence[GossipNode]:
    """The affected nodes: the range from ``fault.node`` to ``fault.other``, like a rack."""
    return nodes[fault.node : fault.other + 1]


OF_DAEMONS: dict[str, Callable[[GossipFaults, GossipNode, Fault], None]] = {
    "daemon killed": GossipFaults._kill,
    "daemon stopped": GossipFaults._stop,
    "daemon upgraded": GossipFaults._upgrade,
    "disk changed": GossipFaults._change_disk,
    "node frozen": GossipFaults._freeze,
    "node lost": GossipFaults._kill,
    "node reinstalled, clock stepped": GossipFaults._reinstall,
    "node removed": GossipFaults._leave,
}
FOR_GOOD = ("node lost", "node removed")
HOST_STAYS = ("daemon killed", "daemon upgraded")
OF_NETWORK: dict[str, Callable[[GossipFaults, GossipNode, Fault], None]] = {
    "cut inwards": GossipFaults._cut_inwards,
    "cut outwards": GossipFaults._cut_outwards,
    "datagrams duplicated": GossipFaults._duplicate,
    "datagrams reordered": GossipFaults._reorder,
    "packets lost": GossipFaults._lose,
    "partition": GossipFaults._partition,
}
