"""Events (inputs) and effects (outputs) of the tracker's state machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from swarmcache.errors import TurnedAway
from swarmcache.protocol.control import FromTracker, ToTracker
from swarmcache.protocol.status import Statistics


@dataclass(slots=True)
class NodeConnected:
    """An authenticated connection is up. ``session`` is its id, never reused; ``remote`` is its
    address, for messages."""

    session: int
    remote: str = ""


@dataclass(slots=True)
class NodeRejected:
    """The handshake has authenticated the daemon with this address, but refused its connection."""

    node: str
    why: TurnedAway


@dataclass(slots=True)
class MessageReceived:
    """A message arrived on this session."""

    session: int
    message: ToTracker


@dataclass(slots=True)
class NodeLost:
    """The connection of this session has ended."""

    session: int


@dataclass(slots=True)
class TimePassed:
    """The timer set for ``wake_at_s`` has fired."""


TrackerEvent: TypeAlias = NodeConnected | NodeRejected | MessageReceived | NodeLost | TimePassed


@dataclass(slots=True)
class SendMessage:
    """Send a message on this session. It is dropped if the connection has ended. It may wait
    ``delay_max_s`` to share a frame with later messages."""

    session: int
    message: FromTracker
    delay_max_s: float = 0.0


@dataclass(slots=True)
class CloseSession:
    """Flush and close this connection: the node registered again, violated the protocol, or was
    rejected. ``NodeLost`` follows."""

    session: int
    reason: str


@dataclass(slots=True)
class JournalGrant:
    """Journal a lease before it is sent: a restarted tracker must know which leases may be
    outstanding."""

    lease_id: int
    node: str


@dataclass(slots=True)
class JournalEnd:
    """Journal the end of a lease."""

    lease_id: int


@dataclass(slots=True)
class JournalPresent:
    """Journal the current time, from which a restarted tracker computes its downtime."""


@dataclass(slots=True)
class JournalNode:
    """Journal that a node enters or leaves the roster; see ``roster.py``."""

    node: str
    listed: bool


@dataclass(slots=True)
class ReportStatistics:
    """Log the statistics of the last interval; see ``TrackerStatistics``."""

    report: Statistics


JournalEffect: TypeAlias = JournalGrant | JournalEnd | JournalPresent | JournalNode
TrackerEffect: TypeAlias = SendMessage | CloseSession | JournalEffect | ReportStatistics
