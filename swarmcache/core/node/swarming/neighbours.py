"""Connection management for the nodes that share a swarm with this one.

Of two neighbours, the one with the lower node id dials. A broken connection is redialled with
exponential backoff, and an unused one lingers for the next swarm. A node that gossip reports dead
is redialled at the longest interval, in case the report is wrong. A neighbour that should dial and
does not (a firewall, for instance) is forgotten.

Invariant: a neighbour is connected, or being dialled, or has a timer to be dialled or forgotten.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from swarmcache.core.node.events import DialPeer, HangUp, NodeEffect
from swarmcache.core.timers import Timers
from swarmcache.protocol.control import NodeAddress

REDIAL_S = 1.0
REDIAL_MAX_S = 30.0
AWAITED_S = 2 * REDIAL_MAX_S  # longer than the other side's longest backoff
# A connection that no swarm needs any more is kept this long for the next one.
LINGER_S = 30.0
# More than a node usually downloads concurrently. A forgotten entry costs about a second.
IGNORED_MAX = 256


@dataclass(slots=True)
class Neighbour:
    """A node that shares a swarm with this one, or did until recently.

    ``versions``: the shared file versions and their swarms' chunk sizes (0: unknown). ``ignored``:
    the latest file versions whose announcements on this connection came too early to be used.
    ``dead``: gossip reports it dead, and nothing has refuted that. ``down_since_s``: since when
    there is no connection. ``error``: why the last one ended or could not be made.
    ``was_up``: there has been one.
    """

    address: NodeAddress
    versions: dict[bytes, int] = field(default_factory=dict)
    ignored: dict[bytes, None] = field(default_factory=dict)
    up: bool = False
    dialling: bool = False
    dead: bool = False
    failures: int = 0
    down_since_s: float = 0.0
    error: str = ""
    was_up: bool = False

    def ignored_have(self, version_id: bytes) -> None:
        """Remember an announcement for a file version that is not being fetched yet."""
        self.ignored[version_id] = None
        if len(self.ignored) > IGNORED_MAX:
            del self.ignored[next(iter(self.ignored))]


class Neighbours:
    """All neighbours of the node with the id ``node``."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._neighbours: dict[str, Neighbour] = {}
        self._timers: Timers[str] = Timers()

    # --- queries ----------------------------------------------------------------------------------

    def get(self, node: str) -> Neighbour | None:
        """The neighbour with this id, if any."""
        return self._neighbours.get(node)

    def all(self) -> Iterable[Neighbour]:
        """All current and recent neighbours."""
        return self._neighbours.values()

    def of(self, version_id: bytes) -> list[Neighbour]:
        """The neighbours in the swarm of this file version."""
        return [each for each in self._neighbours.values() if version_id in each.versions]

    # --- swarms ---------------------------------------------------------------------------------

    def meet(
        self,
        address: NodeAddress,
        version_id: bytes,
        chunk_size_bytes: int,
        now_s: float,
        effects: list[NodeEffect],
    ) -> Neighbour:
        """Add a node to a swarm's neighbours, and dial it if necessary."""
        neighbour = self._neighbours.get(address.node)
        if neighbour is None:
            neighbour = self._neighbours[address.node] = Neighbour(address, down_since_s=now_s)
        neighbour.address = address
        neighbour.dead = False  # the tracker introduces only connected nodes
        neighbour.versions[version_id] = chunk_size_bytes
        if neighbour.up or self._dials(neighbour):
            self._timers.set(address.node, None)
            self._dial(neighbour, effects)
        else:  # repeated introductions do not extend the wait
            self._timers.set_by(address.node, now_s + AWAITED_S)
        return neighbour

    def part(self, node: str, version_id: bytes, now_s: float) -> None:
        """Remove a neighbour from one swarm."""
        neighbour = self._neighbours.get(node)
        if neighbour is not None:
            neighbour.versions.pop(version_id, None)
            if not neighbour.versions:
                self._timers.set(node, now_s + LINGER_S)

    # --- connections ----------------------------------------------------------------------------

    def connected(self, address: NodeAddress, now_s: float) -> Neighbour:
        """A connection is up, dialled by either side."""
        neighbour = self._neighbours.get(address.node)
        if neighbour is None:
            # Its introduction arrived before this node's.
            neighbour = self._neighbours[address.node] = Neighbour(address)
        neighbour.address = address
        neighbour.ignored.clear()
        neighbour.dialling = False
        neighbour.up = neighbour.was_up = True
        neighbour.dead = False
        neighbour.failures = 0
        self._timers.set(address.node, None if neighbour.versions else now_s + LINGER_S)
        return neighbour

    def lost(self, node: str, reason: str, wanted: Container[bytes], now_s: float) -> list[bytes]:
        """The connection is lost. Returns the swarms that were shared.

        Only the swarms of ``wanted`` file versions stay shared. If this node has the whole file, it
        is up to the neighbour to come back.
        """
        neighbour = self._neighbours.get(node)
        if neighbour is None:
            return []
        if neighbour.up:
            neighbour.down_since_s = now_s
        neighbour.error = reason
        neighbour.dialling = False
        neighbour.up = False
        shared = sorted(neighbour.versions)
        for version_id in shared:
            if version_id not in wanted:
                del neighbour.versions[version_id]
        if neighbour.versions and self._dials(neighbour):
            neighbour.failures += 1
            wait_s = min(REDIAL_S * 2 ** (neighbour.failures - 1), REDIAL_MAX_S)
            self._timers.set(node, now_s + (REDIAL_MAX_S if neighbour.dead else wait_s))
        elif neighbour.versions:
            self._timers.set(node, now_s + AWAITED_S)
        else:
            del self._neighbours[node]
            self._timers.set(node, None)
        return shared

    def died(self, node: str, effects: list[NodeEffect]) -> bool:
        """Gossip reports the node dead: hang up. Returns whether the caller must call ``lost``.

        A node that is alive after all notices the hang-up, dials, or is introduced again.
        """
        neighbour = self._neighbours.get(node)
        if neighbour is None or neighbour.dead:
            return False
        neighbour.dead = True
        if neighbour.up:
            effects.append(HangUp(node))
        return not neighbour.dialling  # a pending dial fails by itself

    def came_back(self, node: str, effects: list[NodeEffect]) -> None:
        """Gossip reports a dead node alive again: dial immediately."""
        neighbour = self._neighbours.get(node)
        if neighbour is not None and neighbour.dead:
            neighbour.dead = False
            neighbour.failures = 0
            if self._dials(neighbour):
                self._tick(neighbour, effects)

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``tick`` is next due."""
        return self._timers.next_at_s()

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle due timers: redial, forget neighbours that never dialled, close idle
        connections."""
        for node in self._timers.pop_due(now_s):
            neighbour = self._neighbours.get(node)
            if neighbour is not None:
                self._tick(neighbour, effects)

    def check(self) -> None:
        """Assert the invariant."""
        self._timers.check()
        for node, neighbour in self._neighbours.items():
            assert node == neighbour.address.node, "a neighbour under the wrong key"
            assert not (neighbour.up and neighbour.dialling), "dialling a neighbour that is up"
            coming = neighbour.up or neighbour.dialling or self._timers.at_s(node) is not None
            assert coming, "a neighbour that is neither dialled again nor forgotten"

    # --- internals --------------------------------------------------------------------------------

    def _dials(self, neighbour: Neighbour) -> bool:
        """Whether this node is the one that dials."""
        return self._node < neighbour.address.node

    def _dial(self, neighbour: Neighbour, effects: list[NodeEffect]) -> None:
        if self._dials(neighbour) and not neighbour.up and not neighbour.dialling:
            neighbour.dialling = True
            effects.append(DialPeer(neighbour.address))

    def _tick(self, neighbour: Neighbour, effects: list[NodeEffect]) -> None:
        """Redial a neighbour if it is needed and this node is the one to dial; else forget it."""
        if neighbour.dialling:
            return
        if neighbour.versions and self._dials(neighbour):
            self._dial(neighbour, effects)
            return
        del self._neighbours[neighbour.address.node]
        if neighbour.up:
            effects.append(HangUp(neighbour.address.node))
