"""Events (inputs) and effects (outputs) of the tracker's state machine."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from swarmcache.engine.wire.control import FromTracker, ToTracker
from swarmcache.engine.wire.status import Statistics
from swarmcache.errors import TurnedAway
from swarmcache.system.logic.time_passed import TimePassed


class NodeConnected(Struct):
    """An authenticated connection is up."""

    session: int  # the connection's id, which is never reused
    remote: str = ""  # where it comes from, for messages


class NodeRejected(Struct):
    """The handshake has authenticated the daemon with this address, but refused its connection."""

    node: str
    why: TurnedAway


class MessageReceived(Struct):
    """A message arrived on this session."""

    session: int
    message: ToTracker


class NodeLost(Struct):
    """The connection of this session has ended. ``timed_out``: because pings got no answer."""

    session: int
    timed_out: bool = False


TrackerEvent: TypeAlias = NodeConnected | NodeRejected | MessageReceived | NodeLost | TimePassed


class SendMessage(Struct):
    """Send a message on this session. It is dropped if the connection has ended."""

    session: int
    message: FromTracker
    delay_max_s: float = 0.0  # how long it may wait to share a frame with later messages


class CloseSession(Struct):
    """Flush and close this connection: the node registered again, violated the protocol, or was
    rejected. ``NodeLost`` follows."""

    session: int
    reason: str


class JournalGrant(Struct):
    """Journal a lease before it is sent: a restarted tracker must know which leases may be
    outstanding."""

    lease_id: int
    node: str


class JournalEnd(Struct):
    """Journal the end of a lease."""

    lease_id: int


class JournalPresent(Struct):
    """Journal the current time, from which a restarted tracker computes its downtime."""


class JournalNode(Struct):
    """Journal that a node enters or leaves the roster; see ``nodes.py``."""

    node: str
    listed: bool


class ReportStatistics(Struct):
    """Log the statistics of the last interval; see ``TrackerStatistics``."""

    report: Statistics


JournalEffect: TypeAlias = JournalGrant | JournalEnd | JournalPresent | JournalNode
TrackerEffect: TypeAlias = SendMessage | CloseSession | JournalEffect | ReportStatistics
