"""Connection management for the nodes that share a torrent with this one.

Of two partners, the one with the lower node id dials. A broken connection is redialled with
exponential backoff, and an unused one lingers for the next torrent. A node that gossip reports dead
is redialled at the longest interval, in case the report is wrong. A partner that should dial and
does not (a firewall, for instance) is forgotten.

Invariant: a partner is connected, or being dialled, or has a timer to be dialled or forgotten.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from msgspec import Struct, field

from swarmcache.engine.logic.node.events import DialPeer, HangUp, NodeEffect, WarnUnreachable
from swarmcache.engine.logic.timers import Timers, backoff_s
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.values.ids import VersionId

REDIAL_S = 1.0
REDIAL_MAX_S = 30.0
AWAITED_S = 2 * REDIAL_MAX_S  # longer than the other side's longest backoff
# A connection that no torrent needs any more is kept this long for the next one.
LINGER_S = 30.0
# More than a node usually downloads concurrently. A forgotten entry costs about a second.
IGNORED_MAX = 256
UNREACHABLE_S = 60.0


class Partner(Struct):
    """A node that shares a torrent with this one, or did until recently."""

    address: NodeAddress
    # The shared file versions, each with its torrent's chunk size, or 0 if that is unknown.
    versions: dict[VersionId, int] = field(default_factory=dict)
    # The latest file versions that it announced on this connection before this node wanted them.
    ignored: dict[VersionId, None] = field(default_factory=dict)
    up: bool = False  # there is a connection
    dialling: bool = False  # this node is connecting to it
    dead: bool = False  # gossip reports it dead, and nothing has refuted that
    failures: int = 0  # how many connections have failed in a row
    down_since_s: float = 0.0  # since when there is no connection
    error: str = ""  # why the last connection ended or could not be made
    was_up: bool = False  # there has been a connection

    def ignored_have(self, version_id: VersionId) -> None:
        """Remember an announcement for a file version that is not being fetched yet."""
        self.ignored[version_id] = None
        if len(self.ignored) > IGNORED_MAX:
            del self.ignored[next(iter(self.ignored))]


class Partners:
    """All partners of the node with the id ``node``."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._partners: dict[str, Partner] = {}
        self._timers: Timers[str] = Timers()

    # --- queries ----------------------------------------------------------------------------------

    def get(self, node: str) -> Partner | None:
        """The partner with this id, if any."""
        return self._partners.get(node)

    def all(self) -> Iterable[Partner]:
        """All current and recent partners."""
        return self._partners.values()

    def of(self, version_id: VersionId) -> list[Partner]:
        """The partners in the torrent of this file version."""
        return [each for each in self._partners.values() if version_id in each.versions]

    # --- torrents ---------------------------------------------------------------------------------

    def meet(
        self,
        address: NodeAddress,
        version_id: VersionId,
        chunk_size_bytes: int,
        now_s: float,
        effects: list[NodeEffect],
    ) -> Partner:
        """Add a node to a torrent's partners, and dial it if necessary."""
        partner = self._partners.get(address.node)
        if partner is None:
            partner = self._partners[address.node] = Partner(address, down_since_s=now_s)
        partner.address = address
        partner.dead = False  # the tracker introduces only connected nodes
        partner.versions[version_id] = chunk_size_bytes
        if partner.up or self._dials(partner):
            self._timers.set(address.node, None)
            self._dial(partner, effects)
        else:  # repeated introductions do not extend the wait
            self._timers.set_by(address.node, now_s + AWAITED_S)
        return partner

    def part(self, node: str, version_id: VersionId, now_s: float) -> None:
        """Remove a partner from one torrent."""
        partner = self._partners.get(node)
        if partner is not None:
            partner.versions.pop(version_id, None)
            if not partner.versions:
                self._timers.set(node, now_s + LINGER_S)

    # --- connections ----------------------------------------------------------------------------

    def connected(self, address: NodeAddress, now_s: float) -> Partner:
        """A connection is up, dialled by either side."""
        partner = self._partners.get(address.node)
        if partner is None:
            # Its introduction arrived before this node's.
            partner = self._partners[address.node] = Partner(address)
        partner.address = address
        partner.ignored.clear()
        partner.dialling = False
        partner.up = partner.was_up = True
        partner.dead = False
        partner.failures = 0
        self._timers.set(address.node, None if partner.versions else now_s + LINGER_S)
        return partner

    def lost(
        self, node: str, reason: str, wanted: Container[VersionId], now_s: float
    ) -> list[VersionId]:
        """The connection is lost. Returns the torrents that were shared.

        Only the torrents of ``wanted`` file versions stay shared. If this node has the whole file,
        it is up to the partner to come back.
        """
        partner = self._partners.get(node)
        if partner is None:
            return []
        if partner.up:
            partner.down_since_s = now_s
        partner.error = reason
        partner.dialling = False
        partner.up = False
        shared = sorted(partner.versions)
        for version_id in shared:
            if version_id not in wanted:
                del partner.versions[version_id]
        if partner.versions and self._dials(partner):
            partner.failures += 1
            wait_s = backoff_s(partner.failures, REDIAL_S, REDIAL_MAX_S)
            self._timers.set(node, now_s + (REDIAL_MAX_S if partner.dead else wait_s))
        elif partner.versions:
            self._timers.set(node, now_s + AWAITED_S)
        else:
            del self._partners[node]
            self._timers.set(node, None)
        return shared

    def died(self, node: str, effects: list[NodeEffect]) -> bool:
        """Gossip reports the node dead: hang up. Returns whether the caller must call ``lost``.

        A node that is alive after all notices the hang-up, dials, or is introduced again.
        """
        partner = self._partners.get(node)
        if partner is None or partner.dead:
            return False
        partner.dead = True
        if partner.up:
            effects.append(HangUp(node))
        return not partner.dialling  # a pending dial fails by itself

    def came_back(self, node: str, effects: list[NodeEffect]) -> None:
        """Gossip reports a dead node alive again: dial immediately."""
        partner = self._partners.get(node)
        if partner is not None and partner.dead:
            partner.dead = False
            partner.failures = 0
            if self._dials(partner):
                self._tick(partner, effects)

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``tick`` is next due."""
        return self._timers.next_at_s()

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle due timers: redial, forget partners that never dialled, close idle
        connections."""
        for node in self._timers.pop_due(now_s):
            partner = self._partners.get(node)
            if partner is not None:
                self._tick(partner, effects)

    def check(self) -> None:
        """Assert the invariant."""
        self._timers.check()
        for node, partner in self._partners.items():
            assert node == partner.address.node, "a partner under the wrong key"
            assert not (partner.up and partner.dialling), "dialling a partner that is up"
            coming = partner.up or partner.dialling or self._timers.at_s(node) is not None
            assert coming, "a partner that is neither dialled again nor forgotten"

    # --- internals --------------------------------------------------------------------------------

    def _dials(self, partner: Partner) -> bool:
        """Whether this node is the one that dials."""
        return self._node < partner.address.node

    def _dial(self, partner: Partner, effects: list[NodeEffect]) -> None:
        if self._dials(partner) and not partner.up and not partner.dialling:
            partner.dialling = True
            effects.append(DialPeer(partner.address))

    def _tick(self, partner: Partner, effects: list[NodeEffect]) -> None:
        """Redial a partner if it is needed and this node is the one to dial; else forget it."""
        if partner.dialling:
            return
        if partner.versions and self._dials(partner):
            self._dial(partner, effects)
            return
        del self._partners[partner.address.node]
        if partner.up:
            effects.append(HangUp(partner.address.node))


class Outage(Struct, frozen=True):
    """Why a peer is unreachable."""

    reason: str
    data_port: bool  # chunk requests fail; otherwise the control connection does
    lost: bool = False  # that connection worked before


class UnreachablePeers:
    """The peers that this node has failed to reach within ``UNREACHABLE_S``.

    The tracker may reach a node that its peers cannot (a firewall, a wrong advertised address). The
    first download from such a peer needs a timeout to find that out. The result is cached here, so
    that the following downloads ask for a lease immediately and the log has one warning per peer
    and minute. Connections and chunk requests are still attempted, and the first success removes
    the entry.
    """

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
