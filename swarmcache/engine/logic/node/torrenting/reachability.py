"""The peers that this node has recently failed to reach.

The tracker may reach a node that its peers cannot (a firewall, a wrong advertised address). The
first download from such a peer needs a timeout to find that out. The result is cached here, so that
the following downloads ask for a lease immediately and the log has one warning per peer and minute.
Connections and chunk requests are still attempted, and the first success removes the entry.
"""

from __future__ import annotations

from dataclasses import dataclass

from swarmcache.engine.logic.node.events import NodeEffect, WarnUnreachable

UNREACHABLE_S = 60.0


@dataclass(frozen=True, slots=True)
class Outage:
    """Why a peer is unreachable."""

    reason: str
    data_port: bool  # chunk requests fail; otherwise the control connection does
    lost: bool = False  # that connection worked before


class UnreachablePeers:
    """A negative cache whose entries expire after ``UNREACHABLE_S``."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[float, Outage]] = {}  # expiry time and outage, by node

    def current(self, now_s: float) -> dict[str, Outage]:
        """The entries that have not expired, by node."""
        self._entries = {node: entry for node, entry in self._entries.items() if entry[0] > now_s}
        return {node: outage for node, (_, outage) in self._entries.items()}

    def add(self, node: str, outage: Outage, now_s: float, effects: list[NodeEffect]) -> None:
        """Record and log an outage. An existing entry is not extended."""
        if node not in self._entries:
            self._entries[node] = (now_s + UNREACHABLE_S, outage)
            effects.append(WarnUnreachable(node, outage.reason, outage.lost))

    def reached(self, node: str, *, data_port: bool) -> None:
        """One of the peer's two ports has responded."""
        entry = self._entries.get(node)
        if entry is not None and entry[1].data_port == data_port:
            del self._entries[node]
