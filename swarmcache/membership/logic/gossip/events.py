"""The events and effects of the gossip state machine."""

from __future__ import annotations

from enum import Enum
from typing import TypeAlias

from msgspec import Struct

from swarmcache.membership.logic.gossip.records import NodeStatus
from swarmcache.system.logic.time_passed import TimePassed

# The timeout of ``TryConnect``: a thousand round trips of a cluster network.
CONNECT_S = 1.0

# --- events -------------------------------------------------------------------------------------


class DatagramReceived(Struct):
    """An authenticated payload. ``sender_id``: the ``node_id`` from its envelope."""

    sender_id: bytes
    payload: bytes


class StatusMeasured(Struct):
    """This node's current status. It is published early if it has changed significantly."""

    status: NodeStatus


class SeedsKnown(Struct):
    """Addresses of nodes that are probably alive, from the tracker or the peers file. The more
    often they come, the sooner a partition heals."""

    addresses: list[str]


class ConnectOutcome(Enum):
    """``REFUSED``: the host is up but nothing listens. ``UNKNOWN``: no response."""

    ACCEPTED = 1
    REFUSED = 2
    UNKNOWN = 3


class ConnectTried(Struct):
    """The result of ``TryConnect``."""

    node: str
    outcome: ConnectOutcome


class Leaving(Struct):
    """The daemon is shutting down. Send the returned datagrams, then stop."""


GossipEvent: TypeAlias = (
    DatagramReceived | StatusMeasured | SeedsKnown | ConnectTried | Leaving | TimePassed
)

# --- effects ------------------------------------------------------------------------------------


class SendDatagram(Struct):
    """Send this to the UDP port of ``address``, an advertised ``host:port``."""

    address: str
    payload: bytes


class TryConnect(Struct):
    """Connect to a node's control port within ``CONNECT_S``, and close immediately."""

    node: str


class MembersChanged(Struct):
    """The nodes that have become alive, and those that have died or left."""

    alive: list[str]
    dead: list[str]


GossipEffect: TypeAlias = SendDatagram | TryConnect | MembersChanged
