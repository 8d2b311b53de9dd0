"""The nodes whose gossip a node with "require" drops because it is not encrypted.

``status`` and ``doctor`` name them while the tracker, which lists the nodes that it rejects, is
down. The evidence is an authenticated ping, since that carries its sender's address. Every probe
and every attempt to join has one.

Invariant: at most ``NODES_MAX`` nodes are kept, those that were heard last.
"""

from __future__ import annotations

from swarmcache.errors import BadMessage
from swarmcache.membership.logic.gossip.payloads import Ping, decode_payload

# Without a tracker, a daemon contacts each node in its peers file every 4 minutes on average.
LISTED_US = 15 * 60_000_000
NODES_MAX = 64  # enough to show the cause


class PlainNodes:
    """All times are cluster times."""

    def __init__(self) -> None:
        self._heard: dict[bytes, tuple[str, int]] = {}  # address and time by id, oldest first

    def dropped(self, sender_id: bytes, payload: bytes, sent_us: int) -> None:
        """Take an authenticated plain datagram. A replay does not renew its sender's entry."""
        address, heard_us = self._heard.get(sender_id, ("", 0))
        address = address or _pinged_by(payload)
        if address and sent_us > heard_us:
            self.forget(sender_id)
            self._heard[sender_id] = address, sent_us
            if len(self._heard) > NODES_MAX:
                del self._heard[next(iter(self._heard))]

    def forget(self, sender_id: bytes) -> None:
        """That node encrypts now."""
        self._heard.pop(sender_id, None)

    def ages_s(self, time_us: int) -> dict[str, float]:
        """The recently heard nodes by address, each with the age of its last datagram."""
        return {
            address: max(round((time_us - heard_us) / 1e6, 3), 0.0)
            for address, heard_us in sorted(self._heard.values())
            if time_us - heard_us < LISTED_US
        }


def _pinged_by(payload: bytes) -> str:
    """The sender's address if the payload has a ping, or else ""."""
    try:
        return next((it.address for it in decode_payload(payload) if isinstance(it, Ping)), "")
    except BadMessage:
        return ""
