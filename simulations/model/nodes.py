"""One simulated node: its daemon's state machines, links, disk, clock and connections.

A live daemon may be *stopped* (SIGSTOP, or a stall of the host). Its clock keeps running, and its
events queue in its inbox until it resumes. Reads from the file server resume before the inbox is
drained, like threads that were interrupted in their work.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from simulations.engine.clocks import Clock
from simulations.engine.network import Link
from simulations.model.cpus import receive_rate_max
from simulations.model.disks import Disk
from simulations.model.racks import Rack
from simulations.model.settings import POLICIES, ClusterSettings
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.logic.node.torrenting.upload_slots import UploadSlots
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.failover import Election
from swarmcache.values.ids import VersionId


@dataclass(frozen=True, slots=True)
class Trap:
    """A fault that triggers at a node's next operation of its kind; see ``faults.TRAPS``."""

    kind: str
    duration_s: float


class Node:
    """A host with a daemon.

    ``incarnation`` grows whenever the daemon exits, which voids its pending work. ``powered``: the
    host is up, so its kernel refuses connections to a dead daemon.
    """

    def __init__(self, index: int, settings: ClusterSettings, rack: Rack | None = None) -> None:
        self.index = index
        self.name = f"node{index:05d}:7381"
        self.settings = settings
        self.up = Link(f"{self.name} up", settings.node_rate)
        self.down = Link(f"{self.name} down", self.receive_rate(settings.node_rate))
        self.rack = rack
        self.clock = Clock()
        if settings.clock_spread_s or settings.clock_drift:
            rng = Random(f"{settings.seed} {self.name} clock")
            spread_s, drift = settings.clock_spread_s, settings.clock_drift
            self.clock = Clock(rng.uniform(0, 2 * spread_s), 1 + rng.uniform(-drift, drift))
        self.disk = Disk(settings.disk_bytes, settings.min_age_s, POLICIES[settings.policy])
        self.waiting: dict[int, FileVersion] = {}
        self.users: dict[int, str] = {}  # of the waiting requests
        self.batches: set[int] = set()  # requests for batches of small files
        self.gone: set[int] = set()  # requests whose client has left
        self.answered_s: dict[int, float] = {}
        self.alive = True
        self.powered = True
        self.lost = False
        self.corrupts = False  # every chunk that it sends is corrupt
        self.stopped = False
        self.stops = 0
        self.incarnation = 0
        # Armed traps, by kind.
        self.traps: dict[str, list[Trap]] = {}
        self.failover: Election  # set by ``FailoverDriver`` for each incarnation
        self.on_trap: Callable[[Trap], None] | None = None
        self._reset()

    def receive_rate(self, link_rate: float) -> float:
        """The rate of ``down``. Each byte passes the link, the daemon and the disk in series."""
        return min(link_rate, receive_rate_max(self.settings.cpu_cost), self.settings.disk_rate)

    def _reset(self) -> None:
        address = NodeAddress(
            self.name, 7382, f"node{self.index:05d}", self.rack.label if self.rack else ""
        )
        seed = f"{self.settings.seed} {self.name}" + (
            f" {self.incarnation}" if self.incarnation else ""
        )
        self.machine = NodeState(
            address,
            Random(seed),
            window=self.settings.uploads_max,
            peers_max=self.settings.peers_max,
            stall_s=self.settings.stall_s,
            file_workers=self.settings.file_workers,
        )
        # When the engine will wake the state machine; never later than it asked for.
        self.armed_s = math.inf
        self.wakes = 0
        self.woken_s = -1.0
        self.session: int | None = None
        self.failover_armed_s = math.inf
        self.connected: dict[str, int] = {}  # connection id by peer, as seen from this side
        self.upload_slots = UploadSlots(self.settings.uploads_max)
        self.distrusted: set[str] = set()
        # When the tracker's last notice arrived that a file version waits for a slot.
        self.queued_s: dict[VersionId, float] = {}
        self.pending_io: Counter[VersionId] = Counter()
        self.inbox: list[tuple[Callable[[Any], None], object]] = []

    def terminate(self) -> None:
        """End this incarnation of the daemon."""
        self.incarnation += 1
        self.alive = False
        self.stopped = False
        self._reset()

    def trap(self, kind: str) -> Trap | None:
        """Trigger and return the oldest armed trap of this kind, if any."""
        armed = self.traps.get(kind)
        if not armed:
            return None
        trap = armed.pop(0)
        if not armed:
            del self.traps[kind]
        if self.on_trap is not None:
            self.on_trap(trap)
        return trap
