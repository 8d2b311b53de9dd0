"""A simulated network that runs the production gossip state machine in virtual time.

A datagram arrives after one to two times ``latency_s``, or is lost independently of the others. A
TCP connection needs one packet each way. A *stalled* daemon handles nothing, and its datagrams
queue up. Each node also has a ``Wire`` and its own clocks, which ``faults.py`` changes.

Byte counts include the envelope and the UDP and IP headers. Computation takes no time.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

from blake3 import blake3

from simulations.engine.clocks import Clock
from simulations.engine.event_queue import Engine
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip.events import (
    CONNECT_S,
    ConnectOutcome,
    ConnectTried,
    DatagramReceived,
    GossipEffect,
    GossipEvent,
    MembersChanged,
    SeedsKnown,
    SendDatagram,
    StatusMeasured,
    TryConnect,
)
from swarmcache.membership.logic.gossip.records import (
    DIGEST_BYTES,
    NodeProfile,
    NodeStatus,
    StatusRecord,
    node_id,
    pack_status,
    profile_tag,
    ring_id,
    status_body,
)
from swarmcache.membership.logic.gossip.sender import OVERHEAD_BYTES
from swarmcache.membership.logic.gossip.state import (
    STATUS_BYTES_PER_S,
    STATUS_COST_BYTES,
    GossipState,
)
from swarmcache.membership.logic.gossip.view import View
from swarmcache.system.logic.time_passed import TimePassed

EVENTS_MAX = 10**10
CAPACITY_BYTES = 1 << 40
# About this many datagrams fit into the socket buffer of a stalled daemon.
INBOX_MAX = 400
# With UDP and IPv4 headers.
DATAGRAM_MAX_BYTES = 1232 + 28
FIRST_EPOCH = 1_700_000_000_000


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """``loss``: the packet loss rate. ``period_s``: see ``GossipState``. ``tries``: the number
    of nodes affected, in scenarios that affect only some."""

    nodes: int
    seed: int
    loss: float = 0.0
    latency_s: float = 0.0002
    period_s: float = 10.0
    check_every: int = 0
    tries: int = 5


@dataclass(slots=True)
class Wire:
    """Additional faults of one node's outgoing packets.

    ``loss``, ``duplication``: rates. ``jitter_s``: the maximum extra delay, which reorders
    datagrams. ``cut``: the indexes of the nodes that receive nothing.
    """

    loss: float = 0.0
    duplication: float = 0.0
    jitter_s: float = 0.0
    cut: set[int] = field(default_factory=set)


class GossipNode:
    """A host with a gossiping daemon. ``sent``: the bytes sent in each second.

    ``clock`` is monotonic. ``wall_error_s``: how far its wall clock, the source of the next epoch,
    is ahead. ``kernel_answers``: connections are accepted while the daemon is stalled, and refused
    while it is dead.
    """

    def __init__(self, index: int, settings: GossipSettings) -> None:
        self.index = index
        self.name = f"node{index:05d}:7381"
        self.sender_id = node_id(self.name)
        self.subject = ring_id(self.name)
        self.settings = settings
        self.alive = False
        self.stalled = False
        self.kernel_answers = False
        self.generation = 0  # grows with each start and kill
        self.side = 0
        self.wire = Wire()
        self.clock = Clock()
        self.wall_error_s = 0.0
        self.version = "0.1.0"
        self.sent = array("I")
        self.inbox: list[DatagramReceived] = []
        self.armed_s = math.inf
        self.status = some_status(Random(f"{settings.seed} {self.name} status"))
        self.machine = self.new_machine(0.0)

    def new_machine(self, now_s: float) -> GossipState:
        """The state machine of a new incarnation."""
        profile = NodeProfile(
            NodeAddress(self.name, 7382, self.name.partition(":")[0]),
            f"rack{self.index // 40:03d}",
            self.version,
            CAPACITY_BYTES,
        )
        rng = Random(f"{self.settings.seed} {self.name} {self.generation}")
        self.epoch = FIRST_EPOCH + round((now_s + self.wall_error_s) * 1000)
        return GossipState(profile, self.epoch, rng, period_s=self.settings.period_s)


class GossipCluster:
    """``on_change`` is called for each ``MembersChanged``. ``events``: the number handled so
    far."""

    def __init__(self, settings: GossipSettings) -> None:
        self.settings = settings
        self.engine = Engine(EVENTS_MAX)
        self.nodes = [GossipNode(index, settings) for index in range(settings.nodes)]
        self.by_name = {node.name: node for node in self.nodes}
        self.on_change: Callable[[GossipNode, MembersChanged], None] | None = None
        self.datagrams = 0
        self.datagrams_to_the_dead = 0
        self.datagram_bytes_max = 0
        self._rng = Random(f"{settings.seed} network")
        self.events = 0
        self._hasher = blake3()

    @property
    def now_s(self) -> float:
        return self.engine.now_s

    @property
    def trace_digest(self) -> str:
        """A hash of all payloads in sending order."""
        return self._hasher.hexdigest()

    # --- node life cycle --------------------------------------------------------------------------

    def start(self, node: GossipNode) -> None:
        """Start the daemon with an empty view."""
        assert not node.alive
        node.generation += 1
        node.alive = True
        node.stalled = False
        node.inbox.clear()
        node.armed_s = math.inf
        node.machine = node.new_machine(self.now_s)
        self.handle(node, TimePassed())
        self.handle(node, StatusMeasured(node.status))

    def start_acquainted(self) -> None:
        """Start all daemons with full views, since simulating the join takes quadratic time. Only
        this method touches the internals of the state machines."""
        nodes = sorted(self.nodes, key=lambda node: node.subject)
        for node in nodes:
            self.start(node)
        count = len(nodes)
        period_s = max(self.settings.period_s, count * STATUS_COST_BYTES / STATUS_BYTES_PER_S)
        ids = array("Q", [node.subject for node in nodes])
        epochs = array("Q", [node.epoch for node in nodes])
        made_s = array("d", [-self._rng.random() * period_s for _ in nodes])
        tags = [profile_tag(node.machine.profile) for node in nodes]
        bodies = [status_body(node.status, tag) for node, tag in zip(nodes, tags, strict=True)]
        lives = zip(ids, epochs, bodies, strict=True)
        records = b"".join([pack_status(StatusRecord(a, b, 0, 0, body)) for a, b, body in lives])
        profiles: list[NodeProfile | None] = [node.machine.profile for node in nodes]
        sums = View(ids[0], epochs[0]).sums
        for subject, epoch in zip(ids[1:], epochs[1:], strict=True):
            sums = array("Q", map(_add, sums, View(subject, epoch).sums))
        for index, node in enumerate(nodes):
            view = node.machine._view
            view.ring = ids[:]
            view.rows = array("H", range(count))
            view.made_s = made_s[:]
            view.records = bytearray(records)
            view.suspected = bytearray(count)
            view.reaches = bytearray(count)
            view.profiles = profiles[:]
            view.remove(index)  # itself
            view.sums = array("Q", sums)
            node.machine._introduced = True
            view.version += 1
            node.machine._timers.set(("publish", 0), self._rng.random() * period_s)

    def kill(self, node: GossipNode, *, kernel_answers: bool = False) -> None:
        """End the daemon silently: by SIGKILL if ``kernel_answers``, otherwise with its host."""
        node.kernel_answers = kernel_answers
        node.alive = False
        node.generation += 1

    def stall(self, node: GossipNode, duration_s: float, *, kernel_answers: bool = False) -> None:
        """Pause the daemon: by SIGSTOP if ``kernel_answers``, otherwise with its host."""
        node.stalled = True
        node.kernel_answers = kernel_answers
        self.engine.at(self.now_s + duration_s, self._resume, (node, node.generation))

    def _resume(self, argument: tuple[GossipNode, int]) -> None:
        node, generation = argument
        if node.generation != generation:
            return
        node.stalled = False
        node.armed_s = math.inf  # Its timer may have expired meanwhile.
        waiting, node.inbox = node.inbox, []
        for event in waiting:
            self.handle(node, event)
        self.handle(node, TimePassed())

    def meet(self, node: GossipNode, others: Iterable[GossipNode]) -> None:
        """Give the node seeds, as the tracker or the peers file does."""
        self.handle(node, SeedsKnown([other.name for other in others]))

    # --- events and effects -----------------------------------------------------------------------

    def handle(self, node: GossipNode, event: GossipEvent) -> None:
        """Pass an event to a node's state machine and carry out the effects."""
        now_s = self.now_s
        machine = node.machine
        effects = machine.handle(event, node.clock.read(now_s))
        self.events += 1
        if self.settings.check_every and not self.events % self.settings.check_every:
            machine.check()
        if effects:
            self._carry_out(node, effects, now_s)
        wake_at_s = machine.wake_at_s()
        if wake_at_s is not None and node.clock.when(wake_at_s) < node.armed_s:
            node.armed_s = max(node.clock.when(wake_at_s), now_s)
            self.engine.at(node.armed_s, self._wake, node)

    def _wake(self, node: GossipNode) -> None:
        now_s = self.now_s
        if node.armed_s != now_s or node.stalled or not node.alive:
            return  # The timer was superseded, or the daemon is not running.
        node.armed_s = math.inf
        wake_at_s = node.machine.wake_at_s()
        if wake_at_s is None:
            return
        if wake_at_s <= node.clock.read(now_s):
            self.handle(node, TimePassed())
        else:
            # Strictly later, in case the clocks differ only by rounding.
            node.armed_s = max(node.clock.when(wake_at_s), math.nextafter(now_s, math.inf))
            self.engine.at(node.armed_s, self._wake, node)

    def _carry_out(self, node: GossipNode, effects: list[GossipEffect], now_s: float) -> None:
        for effect in effects:
            if type(effect) is SendDatagram:
                self._send(node, effect, now_s)
            elif type(effect) is TryConnect:
                self._connect(node, effect, now_s)
            elif type(effect) is MembersChanged and self.on_change is not None:
                self.on_change(node, effect)

    def _send(self, node: GossipNode, effect: SendDatagram, now_s: float) -> None:
        payload = effect.payload
        size_bytes = len(payload) + OVERHEAD_BYTES
        second = int(now_s)
        sent = node.sent
        while len(sent) <= second:
            sent.append(0)
        sent[second] += size_bytes
        self.datagrams += 1
        self.datagram_bytes_max = max(self.datagram_bytes_max, size_bytes)
        target = self.by_name[effect.address]
        self.datagrams_to_the_dead += not target.alive
        self._hasher.update(payload)
        if not self._arrives(node, target):
            return
        arrival = (target, target.generation, DatagramReceived(node.sender_id, payload))
        for _ in range(2 if self._happens(node.wire.duplication) else 1):
            late = self._rng.random()
            latency_s = self.settings.latency_s * (1 + late) + node.wire.jitter_s * late
            self.engine.at(now_s + latency_s, self._deliver, arrival)

    def _arrives(self, node: GossipNode, target: GossipNode) -> bool:
        if node.side != target.side or target.index in node.wire.cut:
            return False
        return not (self._happens(self.settings.loss) or self._happens(node.wire.loss))

    def _happens(self, probability: float) -> bool:
        return probability > 0 and self._rng.random() < probability

    def _deliver(self, argument: tuple[GossipNode, int, DatagramReceived]) -> None:
        target, generation, event = argument
        if target.generation != generation or not target.alive:
            return
        if target.stalled:
            if len(target.inbox) < INBOX_MAX:
                target.inbox.append(event)
            return
        self.handle(target, event)

    def _connect(self, node: GossipNode, effect: TryConnect, now_s: float) -> None:
        target = self.by_name[effect.node]
        accepts = target.alive and (target.kernel_answers or not target.stalled)
        refuses = not target.alive and target.kernel_answers
        outcome = ConnectOutcome.UNKNOWN
        if self._arrives(node, target) and accepts and self._arrives(target, node):
            outcome = ConnectOutcome.ACCEPTED
        if self._arrives(node, target) and refuses and self._arrives(target, node):
            outcome = ConnectOutcome.REFUSED
        after_s = CONNECT_S if outcome is ConnectOutcome.UNKNOWN else 2 * self.settings.latency_s
        tried = ConnectTried(effect.node, outcome)
        self.engine.at(now_s + after_s, self._connected, (node, node.generation, tried))

    def _connected(self, argument: tuple[GossipNode, int, ConnectTried]) -> None:
        node, generation, event = argument
        if node.generation == generation and node.alive:
            if node.stalled:
                self.engine.at(self.now_s + 0.1, self._connected, argument)
            else:
                self.handle(node, event)

    def run(self, until_s: float) -> None:
        self.engine.at(until_s, lambda _: self.engine.stop(), None)
        self.engine.run(until_s)

    def live(self) -> list[GossipNode]:
        """The nodes whose daemon has not ended."""
        return [node for node in self.nodes if node.alive]


def some_status(rng: Random) -> NodeStatus:
    """A random status. Identical ones would compress better than real ones do."""
    used_bytes = rng.randrange(CAPACITY_BYTES // 2)
    return NodeStatus(
        free_bytes=rng.randrange(CAPACITY_BYTES - used_bytes),
        used_bytes=used_bytes,
        pinned_bytes=rng.randrange(used_bytes + 1) // 10,
        held_digest=rng.randbytes(DIGEST_BYTES),
    )


def _add(first: int, second: int) -> int:
    return (first + second) & 0xFFFFFFFF
