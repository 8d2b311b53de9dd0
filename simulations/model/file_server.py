"""A simulated file server: its links, the current file versions, and its readers.

A client that writes under a slot counts as a reader. The server counts readers itself,
independently of the tracker. With ``cost_per_reader`` c, n readers share ``rate / (1 + c * (n -
1))``, which models thrashing.

The server, or one node's mount of it, can hang: requests then stay outstanding until it resumes.

Invariant, checked for each new reader: at most ``slots_max`` transfers run concurrently, on each
side of a partition that has two trackers. The one exception is that of the lease design: a piece
that was requested under a lease, has taken longer than ``LEASE_MARGIN_S``, and whose lease has
expired on its holder's clock.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from simulations.engine.event_queue import SimulationFailed
from simulations.engine.network import Link, Network
from simulations.model.nodes import Node
from simulations.model.wires import Partition
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.tracker.grants import LEASE_MARGIN_S


class Reader(Protocol):
    """One transfer under a lease. ``piece_since_s``: when it requested its current piece."""

    node: Node
    piece_since_s: float

    def lease_is_over(self, now_s: float) -> bool:
        """Whether the lease has expired on its holder's clock."""


@dataclass(frozen=True, slots=True)
class FileServerSettings:
    """Rates in bytes/s."""

    rate: float
    slots_max: int
    cost_per_reader: float = 0.0


class FileServer:
    def __init__(self, name: str, network: Network, settings: FileServerSettings) -> None:
        self.name = name
        self.up = Link("file server", settings.rate)
        self.down = Link("file server, writes", settings.rate)
        self.slots_max = settings.slots_max
        # The partitions with a tracker on each side, and those that have healed in the last
        # ``HANDOVER_S``, in which a node may hold a slot of either tracker.
        self.split_by: set[Partition] = set()
        self.healed: set[Partition] = set()
        self.readers: dict[Reader, None] = {}
        self.readers_peak = 0
        self.read_bytes: Counter[Node] = Counter()  # of the ranges that each node has finished
        self.checked = 0
        # The number of readers from each time on.
        self.history: list[tuple[float, int]] = [(0.0, 0)]
        self.current: dict[bytes, FileVersion] = {}  # by path
        self.hung: Counter[Node | None] = Counter()  # the hung mounts; None is the server
        self._requests: dict[Reader, Callable[[], None]] = {}  # those that hang
        self._settings = settings
        self._network = network
        self._slowness = 1.0

    @property
    def readers_max(self) -> int:
        """The slot limit of the whole cluster. Each side of a partition has its own slots."""
        return self.slots_max * (2 if self.split_by or self.healed else 1)

    def enter(self, reader: Reader, now_s: float) -> None:
        """Add a reader. Raises SimulationFailed if that exceeds the slot limit."""
        self.readers[reader] = None
        count = len(self.readers)
        self.checked += 1
        if count > self.slots_max:
            names = [each.node.name for each in self.readers if not self._is_remainder(each, now_s)]
            count = len(names)
            for partition in self.split_by:
                side = max(Counter(name in partition.senders for name in names).values(), default=0)
                if side > self.slots_max:
                    raise SimulationFailed(
                        f"{side} readers of {self.name} on one side of a partition at"
                        f" {now_s:.6f} s, but {self.slots_max} slots"
                    )
        if count > self.readers_max:
            raise SimulationFailed(
                f"{count} readers of {self.name} at {now_s:.6f} s, but {self.readers_max} slots"
            )
        self.readers_peak = max(self.readers_peak, count)
        self._changed()

    def leave(self, reader: Reader) -> None:
        """Remove a reader, if present."""
        self._requests.pop(reader, None)
        if self.readers.pop(reader, reader) is None:
            self._changed()

    def request(self, reader: Reader, serve: Callable[[], None]) -> None:
        """Serve a reader's next piece now, or once neither the server nor its mount hangs."""
        if self.hung and (None in self.hung or reader.node in self.hung):
            self._requests[reader] = serve
        else:
            serve()

    def hang(self, node: Node | None) -> None:
        """From its next piece on, a node gets no reply. None: no node does."""
        self.hung[node] += 1

    def resume(self, node: Node | None) -> None:
        """Undo one ``hang``."""
        self.hung -= Counter([node])
        requests, self._requests = self._requests, {}
        for reader, serve in requests.items():
            self.request(reader, serve)

    def slow_down(self, slowness: float) -> None:
        """Divide the server's rate by this factor; 1 is normal."""
        self._slowness = slowness
        self._adapt(always=True)

    def is_current(self, version: FileVersion) -> bool:
        """Whether this is the current version of its file."""
        return self.current.get(version.path) == version

    @staticmethod
    def _is_remainder(reader: Reader, now_s: float) -> bool:
        return reader.piece_since_s + LEASE_MARGIN_S <= now_s and reader.lease_is_over(now_s)

    def _changed(self) -> None:
        self.history.append((self._network.now_s, len(self.readers)))
        self._adapt()

    def _adapt(self, *, always: bool = False) -> None:
        cost = self._settings.cost_per_reader
        if cost or always:
            others = max(len(self.readers) - 1, 0)
            rate = self._settings.rate / self._slowness / (1 + cost * others)
            if rate != self.up.rate:
                self._network.set_rate(self.up, rate)
                self._network.set_rate(self.down, rate)
