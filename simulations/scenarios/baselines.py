"""Baselines: other ways to distribute a file to many nodes, on the same simulated links.

Each is a small model of its own, simplified in its favour: no failures, latecomers, messages or
CPU time, and every node always knows what the others hold. All write their copy to the node's disk.

* ``cp``: every node reads the whole file.
* ``whole files``: whole-file copies under slots, as RWTH's CacheManager (swarmcache's predecessor)
  makes them by default. Its ssh checks of the source, 0.2 s or more per copy, are omitted.
* ``random swarm``: random chunks from random partners, as in BitTorrent with the file server as
  the seed and a partner of every node. Choking, tit for tat and sub-pieces are omitted.
* ``tree``: a pipelined binary tree rooted at the file server. ``chain``: the same with one child.
  Both need all nodes in advance and tolerate no failure.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from simulations.engine.event_queue import Engine, SimulationFailed
from simulations.engine.network import Flow, Link, Network
from simulations.model.settings import ClusterSettings
from swarmcache.chunks import ChunkLayout, chunks_in, full_mask

EVENTS_MAX = 100_000_000
# CacheManager's defaults: concurrent copies from a file server and from a node, and the sleep of a
# client that finds no slot.
PREDECESSOR_SERVER_SLOTS = 20
PREDECESSOR_NODE_SLOTS = 1
PREDECESSOR_WAIT_S = 10.0
TREE_CHILDREN = 2


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of one method. ``efficiency`` is that of the last node, as in a scenario."""

    method: str
    nodes: int
    last_node_s: float
    efficiency: float
    server_bytes: int
    readers_peak: int


@dataclass(slots=True, eq=False)
class Host:
    """A node or the file server.

    ``held``: mask of its chunks. ``asked``: the same plus those in flight to it. ``free_slots``:
    how many more uploads it may start.
    """

    up: Link
    down: Link
    held: int = 0
    asked: int = 0
    flights: int = 0
    free_slots: int = 0
    partners: list[Host] = field(default_factory=list)


class Copy(Flow):
    """A transfer between two hosts. ``then`` is called when it ends."""

    __slots__ = ("chunk", "destination", "source", "then", "world")

    def __init__(
        self,
        world: World,
        source: Host,
        destination: Host,
        length_bytes: int,
        then: Callable[[Copy], None],
        chunk: int = 0,
    ) -> None:
        self.world = world
        self.source = source
        self.destination = destination
        self.chunk = chunk
        self.then = then
        super().__init__(source.up, destination.down, length_bytes, math.inf)

    def ended(self, complete: bool) -> None:
        assert complete, "a copy without a deadline ended early"
        self.world.ended(self)


class World:
    """A file server and nodes that all request one file at time zero.

    With ``settings.reader_cost`` c, n readers share 1 / (1 + c * (n - 1)) of the server's rate.
    """

    def __init__(self, settings: ClusterSettings, size_bytes: int) -> None:
        self.settings = settings
        self.layout = ChunkLayout(size_bytes, settings.chunk_size_for(size_bytes))
        self.full = full_mask(self.layout.chunk_count)
        self.engine = Engine(EVENTS_MAX)
        self.network = Network(self.engine)
        self.rng = Random(f"{settings.seed} comparison")
        rate = settings.file_server_rate
        self.server = Host(Link("file server up", rate), Link("file server down", rate))
        self.server.held = self.full
        self.nodes = [
            Host(
                Link(f"node {index} up", settings.node_rate),
                Link(f"node {index} down", min(settings.node_rate, settings.disk_rate)),
            )
            for index in range(settings.nodes)
        ]
        self.done = 0
        self.last_node_s = 0.0
        self.readers_peak = 0
        self._reading: dict[Host, int] = {}

    def copy(self, copy: Copy) -> None:
        """Start a transfer."""
        if copy.source is self.server:
            self._reading[copy.destination] = self._reading.get(copy.destination, 0) + 1
            self._adapt()
        self.network.start(copy)

    def copy_whole(self, source: Host, destination: Host, then: Callable[[Copy], None]) -> None:
        """Start a transfer of the whole file."""
        self.copy(Copy(self, source, destination, self.layout.size_bytes, then))

    def copy_chunk(
        self, source: Host, destination: Host, chunk: int, then: Callable[[Copy], None]
    ) -> None:
        """Start a transfer of one chunk."""
        length_bytes = self.layout.length_bytes(chunk)
        self.copy(Copy(self, source, destination, length_bytes, then, chunk))

    def ended(self, copy: Copy) -> None:
        if copy.source is self.server:
            self._reading[copy.destination] -= 1
            if not self._reading[copy.destination]:
                del self._reading[copy.destination]
            self._adapt()
        copy.then(copy)

    def has_all(self, node: Host) -> None:
        """Record that a node has the whole file."""
        node.held = self.full
        self.done += 1
        self.last_node_s = self.engine.now_s

    def _adapt(self) -> None:
        readers = len(self._reading)
        self.readers_peak = max(self.readers_peak, readers)
        cost = self.settings.reader_cost
        rate = self.settings.file_server_rate / (1 + cost * max(readers - 1, 0))
        if rate != self.server.up.rate:
            self.network.set_rate(self.server.up, rate)


def cp(world: World) -> None:
    """All nodes read the whole file from the file server concurrently."""
    for node in world.nodes:
        world.copy_whole(world.server, node, lambda copy: world.has_all(copy.destination))


def whole_files(world: World) -> None:
    """A client copies from a holder with a free slot, else from the file server, else sleeps."""
    world.server.free_slots = PREDECESSOR_SERVER_SLOTS
    holders: list[Host] = []

    def ask(node: Host) -> None:
        free = [holder for holder in holders if holder.free_slots]
        if not free and world.server.free_slots:
            free = [world.server]
        if not free:
            world.engine.at(world.engine.now_s + PREDECESSOR_WAIT_S, ask, node)
            return
        source = world.rng.choice(free)
        source.free_slots -= 1
        world.copy_whole(source, node, copied)

    def copied(copy: Copy) -> None:
        world.has_all(copy.destination)
        copy.source.free_slots += 1
        copy.destination.free_slots = PREDECESSOR_NODE_SLOTS
        holders.append(copy.destination)

    for node in world.nodes:
        world.engine.at(0.0, ask, node)


def random_torrent(world: World) -> None:
    """Uses swarmcache's limits on requests in flight, partners, uploads and file server slots."""
    settings, rng, server = world.settings, world.rng, world.server
    server.free_slots = settings.slots_max
    server.partners = list(world.nodes)
    for node in world.nodes:
        node.free_slots = settings.uploads_max
    for first, second in _pairs(len(world.nodes), settings.peers_max, rng):
        world.nodes[first].partners.append(world.nodes[second])
        world.nodes[second].partners.append(world.nodes[first])

    def fill(node: Host) -> None:
        while node.flights < settings.uploads_max:
            lacking = world.full & ~node.asked
            sources = [each for each in node.partners if each.free_slots and each.held & lacking]
            if server.free_slots and lacking:
                sources.append(server)
            if not sources:
                return
            fetch(rng.choice(sources), node)

    def offer(source: Host) -> None:
        count = len(source.partners)
        start = rng.randrange(count) if count and source.free_slots else 0
        for number in range(start, start + count):
            if not source.free_slots:
                return
            node = source.partners[number % count]
            if node.flights < settings.uploads_max and source.held & ~node.asked:
                fetch(source, node)

    def fetch(source: Host, node: Host) -> None:
        chunk = rng.choice(chunks_in(source.held & ~node.asked))
        node.asked |= 1 << chunk
        node.flights += 1
        source.free_slots -= 1
        world.copy_chunk(source, node, chunk, arrived)

    def arrived(copy: Copy) -> None:
        source, node = copy.source, copy.destination
        source.free_slots += 1
        node.flights -= 1
        node.held |= 1 << copy.chunk
        if node.held == world.full:
            world.has_all(node)
        fill(node)
        offer(source)
        offer(node)

    for node in rng.sample(world.nodes, len(world.nodes)):
        world.engine.at(0.0, fill, node)


def _pairs(count: int, partners: int, rng: Random) -> list[tuple[int, int]]:
    """A random partner graph in which each node picks half of ``partners``."""
    wanted = min(max(partners // 2, 1), count - 1)
    pairs: dict[tuple[int, int], None] = {}
    for first in range(count):
        for drawn in rng.sample(range(count - 1), wanted):
            second = drawn + (drawn >= first)
            pairs[min(first, second), max(first, second)] = None
    return list(pairs)


def tree(world: World, children: int = TREE_CHILDREN) -> None:
    """Each host forwards the chunks in file order to its fixed children."""
    hosts = [world.server, *world.nodes]
    for number, host in enumerate(hosts):
        host.partners = hosts[number * children + 1 : (number + 1) * children + 1]

    def send(source: Host, destination: Host, chunk: int) -> None:
        destination.flights = 1
        world.copy_chunk(source, destination, chunk, arrived)

    def arrived(copy: Copy) -> None:
        node, following = copy.destination, copy.chunk + 1
        node.held |= 1 << copy.chunk
        node.flights = 0
        if following == world.layout.chunk_count:
            world.has_all(node)
        elif copy.source.held >> following & 1:
            send(copy.source, node, following)
        for child in node.partners:
            # A busy child gets this chunk after the earlier ones.
            if not child.flights and child.held.bit_count() == copy.chunk:
                send(node, child, copy.chunk)

    for child in world.server.partners:
        send(world.server, child, 0)


def chain(world: World) -> None:
    """A tree with one child per host."""
    tree(world, children=1)


METHODS: dict[str, Callable[[World], None]] = {
    "cp": cp,
    "whole files": whole_files,
    "random swarm": random_torrent,
    "tree": tree,
    "chain": chain,
}


def run_method(
    method: str, settings: ClusterSettings, size_bytes: int, bound_s: float
) -> Comparison:
    """Run one method. Raises SimulationFailed if a node does not get the file."""
    world = World(settings, size_bytes)
    METHODS[method](world)
    world.engine.run(math.inf)
    if world.done != settings.nodes:
        raise SimulationFailed(f"{method}: {settings.nodes - world.done} nodes without the file")
    return Comparison(
        method,
        settings.nodes,
        world.last_node_s,
        bound_s / world.last_node_s,
        world.server.up.carried_bytes,
        world.readers_peak,
    )
