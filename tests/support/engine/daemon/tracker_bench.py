"""The tracker's state machine without a network. The test plays the nodes."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random
from typing import Any, TypeVar

from swarmcache.chunks import mask_to_bytes
from swarmcache.engine.logic.tracker.events import (
    CloseSession,
    JournalEnd,
    JournalGrant,
    JournalPresent,
    MessageReceived,
    NodeConnected,
    NodeLost,
    ReportStatistics,
    SendMessage,
    TrackerEffect,
)
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.wire.control import (
    Heartbeat,
    HeldLease,
    Join,
    Lease,
    Message,
    NodeAddress,
    RangeRead,
    Register,
    ToTracker,
)
from swarmcache.system.logic.time_passed import TimePassed

MIB = 1 << 20
FILE = b"f" * 32
OTHER = b"o" * 32
SERVER = "nfs01:/export"
WALL_OFFSET_S = 1_800_000_000.0
Kind = TypeVar("Kind")


class Bench:
    """A tracker, its sessions, and the messages that it has sent."""

    def __init__(
        self,
        *,
        slots_max: int = 2,
        peers_max: int = 40,
        earlier: dict[int, str] | None = None,
        seed: int = 1,
        statistics_interval_s: float | None = None,
    ) -> None:
        self._now_s = 1000.0
        self.state = TrackerState(
            Random(seed),
            slots_max=lambda _: slots_max,
            peers_max=peers_max,
            earlier_leases=earlier,
            first_lease_id=100,
            statistics_interval_s=statistics_interval_s,
            wall_offset_s=WALL_OFFSET_S,
            now_s=self.now_s,
        )
        self.sessions: dict[str, int] = {}
        self.names: dict[int, str] = {}
        self.offsets_s: dict[str, float] = {}
        self.told: list[tuple[str, Message]] = []
        self.journal: dict[int, str] = {}
        self.closed: list[int] = []
        self.reports: list[dict[str, Any]] = []
        self.present_s = 0.0
        self.runs_backlog = True  # queued work is done before the next event

    @property
    def now_s(self) -> float:
        """Setting it advances time and fires the tracker's timers."""
        return self._now_s

    @now_s.setter
    def now_s(self, at_s: float) -> None:
        while (wake_at_s := self.state.wake_at_s()) is not None and wake_at_s <= at_s:
            assert wake_at_s > self._now_s - 1e-9
            self._now_s = max(wake_at_s, self._now_s)
            self.handle(TimePassed())
            after_s = self.state.wake_at_s()
            assert after_s is None or after_s > self._now_s, "it wakes again and again"
        self._now_s = at_s

    def handle(
        self, event: NodeConnected | MessageReceived | NodeLost | TimePassed
    ) -> list[TrackerEffect]:
        effects = self.state.handle(event, self.now_s)
        self.state.check()
        for effect in effects:
            match effect:
                case SendMessage():
                    self.told.append((self.names[effect.session], effect.message))
                case JournalGrant():
                    self.journal[effect.lease_id] = effect.node
                case JournalEnd():
                    self.journal.pop(effect.lease_id, None)
                case CloseSession():
                    self.closed.append(effect.session)
                case ReportStatistics():
                    self.reports.append(effect.report)
                case JournalPresent():
                    self.present_s = self.now_s
        if self.runs_backlog and self.state._slice_at_s is not None:
            effects += self.handle(TimePassed())
        return effects

    def connect(
        self,
        *names: str,
        leases: Iterable[HeldLease] = (),
        offset_s: float = 0.0,
        rack: str = "",
    ) -> None:
        """Nodes connect and register."""
        for name in names:
            session = len(self.names) + 1
            self.sessions[name] = session
            self.names[session] = name
            self.offsets_s[name] = offset_s
            self.handle(NodeConnected(session))
            address = NodeAddress(name, 7382, rack=rack)
            self.say(name, Register(address, self.now_s + offset_s, list(leases)))

    def say(self, name: str, *said: ToTracker) -> list[TrackerEffect]:
        """Deliver messages from a node, and return the effects."""
        effects = []
        for message in said:
            effects += self.handle(MessageReceived(self.sessions[name], message))
        return effects

    def join(
        self, *names: str, file: bytes = FILE, chunks: int = 8, held: int = 0, user: str = "ada"
    ) -> None:
        """Nodes join the torrent of a file with 1 MiB chunks."""
        for name in names:
            size_bytes = chunks * MIB
            self.say(name, Join(file, SERVER, user, size_bytes, MIB, mask_to_bytes(held)))

    def lose(self, name: str) -> None:
        """The connection of a node ends."""
        self.handle(NodeLost(self.sessions.pop(name)))

    def beat(self, *names: str) -> None:
        """Heartbeats."""
        for name in names:
            self.say(name, Heartbeat(self.now_s + self.offsets_s[name]))

    def wait_until(self, at_s: float, *beating: str) -> None:
        """Advance time while some nodes keep sending heartbeats."""
        while beating and self.now_s + 1.0 < at_s:
            self.now_s += 1.0
            self.beat(*beating)
        self.now_s = at_s

    def messages(self, kind: type[Kind], to: str | None = None) -> list[Kind]:
        """The messages sent so far."""
        return [
            message
            for name, message in self.told
            if isinstance(message, kind) and to in (None, name)
        ]

    def leases(self, to: str | None = None) -> list[Lease]:
        return self.messages(Lease, to)

    def holder(self, lease: Lease) -> str:
        return next(name for name, message in self.told if message is lease)

    def finish(self, lease: Lease, *, rate: float = 8.0 * MIB) -> None:
        """The holder has read its range at this rate (bytes per second)."""
        size_bytes = lease.count * MIB
        done = RangeRead(lease.lease_id, lease.version_id, size_bytes, size_bytes / rate)
        self.say(self.holder(lease), done)

    def out(self) -> list[Lease]:
        """The outstanding leases, as sent."""
        return [lease for lease in self.leases() if lease.lease_id in self.journal]
