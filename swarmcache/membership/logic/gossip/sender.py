"""Addresses outgoing datagrams and charges them to the bandwidth budget.

A member's address comes from its profile. The addresses of other nodes are kept here as hints.
Nothing can be sent to a node that is known only by its id.

Invariant: every datagram is charged to the one budget.
"""

from __future__ import annotations

from swarmcache.membership.logic.gossip.events import GossipEffect, SendDatagram
from swarmcache.membership.logic.gossip.members import Members
from swarmcache.membership.logic.gossip.payloads import PAYLOAD_MAX_BYTES
from swarmcache.membership.logic.gossip.records import ring_id

# Envelope, UDP and IPv4 headers.
OVERHEAD_BYTES = 48 + 28
BUDGET_S = 1.5
# Addresses of nodes whose profile is still to come.
HINTS_MAX = 256


class Budget:
    """A token bucket of ``rate`` bytes per second, with a capacity of ``BUDGET_S`` seconds."""

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.saved_max = rate * BUDGET_S
        self._saved = self.saved_max
        self._at_s = 0.0

    def saved(self, now_s: float) -> float:
        """Refill the bucket, and return its level: at most 1, and negative when overdrawn."""
        self._saved = min(self._saved + (now_s - self._at_s) * self.rate, self.saved_max)
        self._at_s = now_s
        return self._saved / self.saved_max

    def spend(self, size_bytes: int) -> None:
        """Charge a payload and its ``OVERHEAD_BYTES``."""
        self._saved -= size_bytes + OVERHEAD_BYTES

    def wait_s(self, part: float) -> float:
        """The time until the bucket reaches this fill level."""
        return max(part * self.saved_max - self._saved, 0.0) / self.rate


class Outbox:
    """Turns payloads into ``SendDatagram`` effects and charges them to ``budget``."""

    def __init__(self, members: Members, rate: float) -> None:
        """``rate``: bytes per second."""
        self.budget = Budget(rate)
        self._members = members
        self._hints: dict[int, str] = {}
        self._replies: list[bytes] = []

    # --- addresses --------------------------------------------------------------------------------

    def hint(self, address: str) -> None:
        """Remember the address of a node whose profile may be unknown."""
        self._hints[ring_id(address)] = address
        if len(self._hints) > HINTS_MAX:
            del self._hints[next(iter(self._hints))]

    def non_members(self) -> list[str]:
        """The hinted addresses that are not live members."""
        return [each for each in self._hints.values() if not self._members.is_live(each)]

    def reaches(self, subject: int) -> bool:
        """Whether the address of the node with the ring id ``subject`` is known."""
        return self._address_of(subject) is not None

    def _address_of(self, subject: int) -> str | None:
        profile = self._members.profile_of(subject)
        return self._hints.get(subject) if profile is None else profile.address.node

    # --- datagrams --------------------------------------------------------------------------------

    def send_to(self, address: str, payload: bytes, effects: list[GossipEffect]) -> None:
        self.budget.spend(len(payload))
        effects.append(SendDatagram(address, payload))

    def send(self, subject: int, payload: bytes, effects: list[GossipEffect]) -> None:
        """Send to a node by id. Does nothing if its address is unknown."""
        address = self._address_of(subject)
        if address is not None:
            self.send_to(address, payload, effects)

    def reply(self, section: bytes) -> None:
        """Queue a section for the sender of the datagram that is being handled."""
        self._replies.append(section)

    def send_replies(self, sender: int, effects: list[GossipEffect]) -> None:
        """Send the queued replies that fit into one datagram, in order, and drop the rest."""
        if not self._replies:
            return
        payload = b""
        for each in self._replies:
            if len(payload) + len(each) <= PAYLOAD_MAX_BYTES:
                payload += each
        self._replies = []
        self.send(sender, payload, effects)
