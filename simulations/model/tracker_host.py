"""The hosts of tracker state machines: the head node, and a daemon that acts as tracker.

Models ``swarmcache/tracker.py`` and ``swarmcache/engine/lease_journal.py``. The journal
survives a process crash. One from before a reboot means that unknown leases may be outstanding.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from random import Random
from typing import Any, TypeAlias

from simulations.engine.clocks import Clock
from simulations.model.nodes import Node
from simulations.model.settings import ClusterSettings
from simulations.model.wires import TRACKER
from swarmcache.engine.lease_journal import UNKNOWN_LEASE_ID, UNKNOWN_NODE
from swarmcache.engine.logic.tracker.state import TrackerState


class TrackerHost:
    """The head node, which runs successive incarnations of the tracker."""

    name = TRACKER

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self.clock = Clock()
        self.alive = True
        self.stopped = False
        self.stops = 0
        self.incarnation = 0
        self.journal: dict[int, str] = {}
        self.roster: set[str] = set()
        # The wall clock, in lease ids. A new incarnation numbers its leases from here.
        self.wall_ids = 0
        self.present_s: float | None = None  # when it was last running, on its own clock
        self.start(0.0)

    def start(self, now_s: float) -> None:
        """Start a new tracker with the journal of its predecessor."""
        settings = self._settings
        seed = f"{settings.seed} tracker" + (f" {self.incarnation}" if self.incarnation else "")
        away_s = None if self.present_s is None else self.clock.read(now_s) - self.present_s
        self.present_s = self.clock.read(now_s) if self.present_s is None else self.present_s
        first_lease_id = max([1, self.wall_ids, *(lease_id + 1 for lease_id in self.journal)])
        self.machine = TrackerState(
            Random(seed),
            slots_max=lambda _: settings.slots_max,
            peers_max=settings.peers_max,
            stall_s=settings.stall_s,
            earlier_leases=dict(self.journal),
            first_lease_id=first_lease_id,
            away_s=away_s,
            roster=self.roster,
            now_s=self.clock.read(now_s),
        )
        self.alive = True
        self.armed_s = math.inf
        self.wakes = 0
        self.woken_s = -1.0
        self.sessions: dict[int, Node] = {}
        self.inbox: list[tuple[Callable[[Any], None], object]] = []

    def terminate(self) -> None:
        """End this incarnation."""
        self.incarnation += 1
        self.alive = False
        self.stopped = False
        self.sessions.clear()
        self.inbox.clear()

    def note_grant(self, lease_id: int, node: str) -> None:
        """Journal a lease before it is sent."""
        self.journal[lease_id] = node
        # At most one lease is granted per microsecond.
        self.wall_ids = max(self.wall_ids, lease_id + 1)

    def note_present(self, now_s: float) -> None:
        """Journal that the tracker is running."""
        self.present_s = self.clock.read(now_s)

    def note_end(self, lease_id: int) -> None:
        """Journal the end of a lease."""
        self.journal.pop(lease_id, None)

    def note_node(self, node: str, *, listed: bool) -> None:
        """Journal a change of the roster."""
        if listed:
            self.roster.add(node)
        else:
            self.roster.discard(node)

    def lose_journal(self) -> None:
        """The journal is corrupt or predates the last boot."""
        self.journal[UNKNOWN_LEASE_ID] = UNKNOWN_NODE
        self.present_s = -math.inf


class ActingTrackerHost:
    """A daemon in its role as acting tracker."""

    def __init__(self, settings: ClusterSettings, node: Node) -> None:
        self._settings = settings
        self._node = node
        self._incarnation = node.incarnation
        self.name = node.name
        self.clock = node.clock
        self.closed = False
        self.armed_s = math.inf
        self.wakes = 0
        self.woken_s = -1.0
        self.sessions: dict[int, Node] = {}

    def begin(self, now_s: float, grants_from_s: float) -> None:
        """Start to accept sessions."""
        settings = self._settings
        rng = Random(f"{settings.seed} {self.name} {now_s} stands in")
        self.machine = TrackerState(
            rng,
            slots_max=lambda _: settings.slots_max,
            peers_max=settings.peers_max,
            stall_s=settings.stall_s,
            first_lease_id=(1 << 60) + rng.getrandbits(56),
            grants_from_s=grants_from_s,
            now_s=self.clock.read(now_s),
        )

    @property
    def alive(self) -> bool:
        """Whether the daemon is running and still the acting tracker."""
        return not self.closed and self._node.alive and self._node.incarnation == self._incarnation

    @property
    def stopped(self) -> bool:
        return self._node.stopped

    @property
    def inbox(self) -> list[tuple[Callable[[Any], None], object]]:
        """The daemon's queue of events while it is stopped."""
        return self._node.inbox

    def note_grant(self, lease_id: int, node: str) -> None:
        """An acting tracker has no journal."""

    def note_end(self, lease_id: int) -> None:
        """An acting tracker has no journal."""

    def note_present(self, now_s: float) -> None:
        """An acting tracker has no journal."""

    def note_node(self, node: str, *, listed: bool) -> None:
        """An acting tracker has no journal."""


Host: TypeAlias = TrackerHost | ActingTrackerHost
