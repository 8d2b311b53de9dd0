"""Passes the node's read leases on to the client that reads packs under them.

The client gets a *grant* for each pack: a deadline on its own clock, a second ahead, which every
tick extends for as long as the lease allows. It starts no read after that deadline, so a suspended
client needs no message to stop. This is part of the slot limit.

Invariants: a grant never outlasts its lease; a read ends, and so frees its slot, only when the
client has replied or left, or when its last deadline has passed.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from msgspec import Struct

from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.logic.waits import UNRESPONSIVE_S
from swarmcache.errors import LeaseExpired, SourceFailed

TICK_S = 0.25
# How far ahead a client may read. A node's lease always has 1.5 s left while the tracker answers.
GRANT_S = 1.0
SILENCE_MAX_S = 30.0


class ReadWanted(Struct):
    """The node has a lease on a pack. Ends in ``ReadEnded`` with the same ``task``."""

    task: int
    lease_id: int


class ClientHeard(Struct):
    """Bytes have arrived from the client."""


class ClientAlive(Struct):
    """The client has answered a tick; see ``Alive``."""

    clock_s: float
    steps: int


class ClientReplied(Struct):
    """The client has finished a task, with or without success."""

    task: int


class SessionEnded(Struct):
    """Nothing more is sent or received. ``by_client``: it has closed its end."""

    by_client: bool


class TickDue(Struct):
    """The time returned by ``wake_at_s`` has been reached."""


class StartRead(Struct):
    """Send ``ReadPack``. ``until_s`` is on the client's clock."""

    task: int
    until_s: float


class SendTick(Struct):
    """Send a ``Tick``. ``leases``: the new deadline of each task, or None to cancel the task."""

    leases: dict[int, float | None]


class NoteProgress(Struct):
    """The client has advanced. That counts for all its leases: the packs share its threads."""

    lease_ids: list[int]


class ReadEnded(Struct):
    """The client no longer reads under the lease. Without an ``error`` it has replied."""

    task: int
    error: LeaseExpired | SourceFailed | None = None


class CloseSession(Struct):
    """The client has been silent for ``SILENCE_MAX_S``."""


GrantEvent = ReadWanted | ClientHeard | ClientAlive | ClientReplied | SessionEnded | TickDue
GrantEffect = StartRead | SendTick | NoteProgress | ReadEnded | CloseSession


class _Grant(Struct):
    """The client's permission to read one pack.

    ``until_s``: the latest deadline that was sent. ``error``: why no reply is awaited.
    """

    lease_id: int
    until_s: float = -math.inf
    cancelled: bool = False
    error: LeaseExpired | SourceFailed | None = None

    @property
    def quiet_at_s(self) -> float:
        """When the client's last read must have ended."""
        return self.until_s + WRITE_OVERRUN_S


class Grants:
    """The reads of one session.

    ``may_read(lease_id, at_s)``: whether a lease lasts until then. ``clock_s``: the client's clock
    when it opened the session.
    """

    def __init__(
        self, may_read: Callable[[int, float], bool], clock_s: float, now_s: float
    ) -> None:
        self._may_read = may_read
        self._grants: dict[int, _Grant] = {}
        self._clock_ahead_s = clock_s - now_s  # a lower bound for the client's clock minus this one
        self._heard_s = now_s
        self._steps = 0
        self._tick_at_s: float | None = now_s + TICK_S  # None once the session has ended

    def handle(self, event: GrantEvent, now_s: float) -> list[GrantEffect]:
        """Apply one event and return its effects, in order."""
        effects: list[GrantEffect] = []
        match event:
            case ClientHeard():
                self._heard_s = now_s
            case ClientAlive():
                self._alive(event, now_s, effects)
            case ReadWanted() if self._tick_at_s is None:
                effects.append(ReadEnded(event.task, client_left()))
            case ReadWanted():
                grant = self._grants[event.task] = _Grant(event.lease_id)
                effects.append(StartRead(event.task, self._extend(grant, now_s)))
            case ClientReplied():
                if self._grants.pop(event.task, None) is not None:
                    effects.append(ReadEnded(event.task))
            case SessionEnded():
                self._end_session()
                self._end_reads(math.inf if event.by_client else now_s, effects)
            case TickDue():
                if self._tick_at_s is not None and now_s >= self._tick_at_s:
                    self._tick(now_s, effects)
                self._end_reads(now_s, effects)
        return effects

    def wake_at_s(self) -> float | None:
        """When ``TickDue`` is next due."""
        times_s = [grant.quiet_at_s for grant in self._grants.values() if grant.error]
        return min(
            times_s if self._tick_at_s is None else [*times_s, self._tick_at_s], default=None
        )

    def check(self) -> None:
        """Assert that every read will end."""
        for grant in self._grants.values():
            assert grant.error or self._tick_at_s is not None, "a read outlives its session"
            assert grant.cancelled or not grant.error, "an abandoned read is still extended"

    def _alive(self, event: ClientAlive, now_s: float, effects: list[GrantEffect]) -> None:
        """Update the offset of the client's clock, and report progress if it has made any."""
        self._heard_s = now_s
        self._clock_ahead_s = max(self._clock_ahead_s, event.clock_s - now_s)
        if event.steps != self._steps:
            self._steps = event.steps
            active = [grant.lease_id for grant in self._grants.values() if not grant.cancelled]
            effects.append(NoteProgress(active))

    def _tick(self, now_s: float, effects: list[GrantEffect]) -> None:
        """Extend or cancel each grant, or close the session of a client that stays silent."""
        if now_s >= self._heard_s + SILENCE_MAX_S:
            self._end_session()
            effects.append(CloseSession())
            return

        self._tick_at_s = now_s + TICK_S
        silent = now_s > self._heard_s + UNRESPONSIVE_S
        leases: dict[int, float | None] = {}
        for task, grant in self._grants.items():
            if silent:
                grant.error = LeaseExpired("the client fell silent before it had read the pack")
            if grant.cancelled:
                continue
            # A client that is alive replies once its reads have returned, however long they hang.
            grant.cancelled = silent or not self._may_read(grant.lease_id, now_s)
            leases[task] = None if grant.cancelled else self._extend(grant, now_s)
        effects.append(SendTick(leases))

    def _extend(self, grant: _Grant, now_s: float) -> float:
        """Extend a grant if its lease allows that; return its end on the client's clock."""
        if self._may_read(grant.lease_id, now_s + GRANT_S):
            grant.until_s = now_s + GRANT_S
        return grant.until_s + self._clock_ahead_s

    def _end_session(self) -> None:
        self._tick_at_s = None
        for grant in self._grants.values():
            grant.cancelled, grant.error = True, grant.error or client_left()

    def _end_reads(self, now_s: float, effects: list[GrantEffect]) -> None:
        """End the abandoned reads whose last deadline has passed."""
        for task, grant in list(self._grants.items()):
            if grant.error and now_s >= grant.quiet_at_s:
                del self._grants[task]
                effects.append(ReadEnded(task, grant.error))


def client_left() -> SourceFailed:
    """The error of a task whose session has ended."""
    return SourceFailed("the client has left")
