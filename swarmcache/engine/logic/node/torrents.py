"""The node's torrent membership: connects partners with downloads and seeds.

The node is in the torrent of every file version that it fetches, and of every replica that a
partner wants. ``Downloads`` owns the downloads; this module adds and removes their peers. It also
tracks the peers that are distrusted (they sent corrupt data), unreachable or busy, in any torrent.

Invariant: this node's chunks are announced to each connected partner in a torrent as soon as they
are known; a file version is either fetched or seeded, never both.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from swarmcache.chunks import mask_to_bytes
from swarmcache.engine.logic.node.events import (
    DistrustPeer,
    ManifestLoaded,
    NodeEffect,
    NodesChanged,
    PeerConnected,
    PeerLost,
    SendToPeer,
)
from swarmcache.engine.logic.node.fetching import ANSWER_GAP_MAX_S, Fetching
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.partners import (
    Outage,
    Partner,
    Partners,
    UnreachablePeers,
)
from swarmcache.engine.logic.node.torrenting.seeding import Seeds
from swarmcache.engine.wire.control import (
    LOADS_MAX,
    Gone,
    Have,
    Leave,
    Missing,
    NodeAddress,
    ReportCorrupt,
)
from swarmcache.values.ids import VersionId

# How long a node that sent corrupt data is not used. A node with faulty memory costs each peer one
# chunk in this time, and a node hit by a single network error is soon used again.
DISTRUST_S = 600.0
# How much longer a download waits if a partner is downloading the file too. What the busy peer
# sends to others then spreads, and the tracker introduces a further partner each second.
CROWD_FACTOR = 2.5
# How much longer a download waits while the node receives from other peers than its partners.
UNRELATED_FACTOR = 5


class Torrents:
    """All torrents of the node with the id ``node``."""

    def __init__(
        self,
        node: str,
        wanted: Mapping[VersionId, Fetching],
        session: Session,
        is_saturated: Callable[[str], bool],
    ) -> None:
        """``wanted``: the downloads, by version id. ``is_saturated``: whether a node last reported
        that all its upload slots were in use."""
        self._distrusted: dict[str, float] = {}  # expiry time, by node
        self._node = node
        self._wanted = wanted
        self._session = session
        self._is_saturated = is_saturated
        self._partners = Partners(node)
        self._seeds = Seeds()
        self.unreachable = UnreachablePeers()
        self.busy = BusyPeers()

    def distrusted(self, now_s: float) -> Collection[str]:
        """The nodes that have sent corrupt data within the last ``DISTRUST_S``."""
        for node in [node for node, until_s in self._distrusted.items() if until_s <= now_s]:
            del self._distrusted[node]
        return self._distrusted.keys()

    def partners(self, now_s: float) -> Iterator[tuple[str, bool, bool]]:
        """Every partner as (node, connected, distrusted)."""
        known = {each.address.node: each.up for each in self._partners.all()}
        distrusted = self.distrusted(now_s)
        for node in sorted({*known, *distrusted}):
            yield node, known.get(node, False), node in distrusted

    def held(self, version_id: VersionId) -> int:
        """Mask of the chunks that this node can serve."""
        fetching = self._wanted.get(version_id)
        if fetching is not None:
            return fetching.download.held if fetching.download is not None else 0
        return self._seeds.held(version_id)

    def is_seeded(self, version_id: VersionId) -> bool:
        """Whether a partner wants this complete file version."""
        return bool(self._seeds.nodes(version_id))

    # --- partners ---------------------------------------------------------------------------------

    def meet(
        self,
        address: NodeAddress,
        version_id: VersionId,
        now_s: float,
        effects: list[NodeEffect],
        chunk_size_bytes: int = 0,
    ) -> None:
        """Add a node to a torrent's partners."""
        if address.node == self._node:
            return
        if version_id in self._wanted and address.node in self.distrusted(now_s):
            self._session.send(ReportCorrupt(version_id, address.node), effects)
        partner = self._partners.meet(address, version_id, chunk_size_bytes, now_s, effects)
        if partner.up:
            self._greet(partner, version_id, now_s, effects)

    def greet_all(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Announce all held chunks to every connected partner in this torrent."""
        for partner in self._partners.of(version_id):
            if partner.up:
                self._greet(partner, version_id, now_s, effects)

    def receive_have(
        self, node: str, message: Have, now_s: float, effects: list[NodeEffect]
    ) -> Download | None:
        """Handle a partner's announcement. Returns the download that can use it, if any.

        ``message.again``: the partner asks for this node's announcements once more.
        ``Have.first``: it restarts its own, and may have lost chunks.
        """
        partner = self._partners.get(node)
        if partner is None:
            return None
        version_id = message.version_id
        if message.again and version_id in partner.versions:
            self._greet(partner, version_id, now_s, effects)
        fetching = self._wanted.get(version_id)
        if fetching is None and message.complete:
            # Both are complete, and the partner waits for this node to say so. An earlier
            # announcement may have preceded its download, or used another chunk size.
            effects.append(SendToPeer(node, Gone(version_id)))
            self.part(node, version_id, now_s)
            return None
        if (
            fetching is None
            or fetching.download is None
            # One of the two nodes does not know the torrent's chunk size yet.
            or message.chunk_size_bytes not in (0, fetching.chunk_size_bytes)
        ):
            partner.ignored_have(version_id)
            return None
        if node not in fetching.download.peers:
            # Its introduction arrived before this node's.
            self.meet(partner.address, version_id, now_s, effects)
        elif message.first and fetching.download.availability.discard_announcements(node):
            self._greet(partner, version_id, now_s, effects)
        return fetching.download

    def notify(self, node: str, notice: Have, effects: list[NodeEffect]) -> None:
        """Send a partner a notice about its request, if both are still in the torrent."""
        partner = self._partners.get(node)
        if partner is not None and partner.up and notice.version_id in partner.versions:
            effects.append(SendToPeer(node, notice))

    def part(self, node: str, version_id: VersionId, now_s: float) -> None:
        """Remove a partner from one torrent."""
        self._partners.part(node, version_id, now_s)
        fetching = self._wanted.get(version_id)
        if fetching is not None and fetching.download is not None:
            fetching.download.remove_peer(node)
        self._seeds.part(version_id, node)

    def distrust(
        self, node: str, version_id: VersionId, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Stop using a peer that delivered corrupt data of this file version.

        The tracker gets a report for each shared torrent, since this node needs other sources for
        that peer's chunks.
        """
        if node in self.distrusted(now_s):
            return
        self._distrusted[node] = now_s + DISTRUST_S
        partner = self._partners.get(node)
        shared = partner.versions if partner is not None else {}
        for other_id, fetching in self._wanted.items():
            if fetching.download is not None:
                fetching.download.distrust(node)
            if other_id == version_id or other_id in shared:
                self._session.send(ReportCorrupt(other_id, node), effects)
        effects.append(DistrustPeer(node))

    def _greet(
        self, partner: Partner, version_id: VersionId, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Announce all held chunks of a file version to one partner."""
        node = partner.address.node
        fetching = self._wanted.get(version_id)
        if fetching is not None:
            if fetching.download is not None:
                again = version_id in partner.ignored
                partner.ignored.pop(version_id, None)
                messages = fetching.download.add_peer(
                    partner.address,
                    source=node not in self.distrusted(now_s),
                    busy=self._is_saturated(node),
                    again=again,
                )
                effects.extend(messages)
            return
        if not self._seeds.greet(version_id, node, partner.versions[version_id], effects):
            self._end_seed(version_id, now_s, effects)

    # --- connections ----------------------------------------------------------------------------

    def reconnect(
        self,
        event: PeerConnected | PeerLost | NodesChanged,
        now_s: float,
        effects: list[NodeEffect],
    ) -> Iterator[VersionId]:
        """Handle a change of connections or liveness. Yields each torrent whose sources have
        changed."""
        match event:
            case PeerConnected():
                yield from self._connected(event.address, now_s, effects)
            case PeerLost():
                yield from self._lost(event.node, event.reason, now_s)
            case NodesChanged():
                for node in event.dead:
                    if self._partners.died(node, effects):
                        yield from self._lost(node, "other nodes report it dead", now_s)
                for node in event.alive:
                    self._partners.came_back(node, effects)

    def _connected(
        self, address: NodeAddress, now_s: float, effects: list[NodeEffect]
    ) -> Iterator[VersionId]:
        former = self._partners.get(address.node)
        replaced = former is not None and former.up
        partner = self._partners.connected(address, now_s)
        self.unreachable.reached(address.node, data_port=False)
        for version_id in sorted(partner.versions):
            fetching = self._wanted.get(version_id)
            if replaced and fetching is not None and fetching.download is not None:
                # The old connection broke unnoticed, and the partner may have lost chunks in a
                # crash since. It announces the rest again.
                fetching.download.remove_peer(address.node)
            self._greet(partner, version_id, now_s, effects)
            yield version_id

    def _lost(self, node: str, reason: str, now_s: float) -> Iterator[VersionId]:
        for version_id in self._partners.lost(node, reason, self._wanted, now_s):
            fetching = self._wanted.get(version_id)
            if fetching is None:
                self._seeds.part(version_id, node)
            elif fetching.download is not None:
                fetching.download.remove_peer(node)
                yield version_id

    # --- unreachable and busy peers -------------------------------------------------------------

    def all_unreachable(self, version_id: VersionId, now_s: float) -> bool:
        """Whether earlier downloads have found every partner in this torrent unreachable."""
        known = self.unreachable.current(now_s)
        partners = self._partners.of(version_id) if known else []
        return bool(partners) and all(each.address.node in known for each in partners)

    def outages(self, fetching: Fetching, now_s: float) -> dict[str, Outage]:
        """The partners of a download that are unreachable, by node."""
        known = self.unreachable.current(now_s)
        views = fetching.download.peers if fetching.download is not None else {}
        before_s = now_s - fetching.reports.unreachable_after_s
        outages = {}
        for partner in self._partners.of(fetching.version.version_id):
            node = partner.address.node
            view = views.get(node)
            if not partner.up and partner.down_since_s <= before_s:
                error = partner.error or "it has not connected, or does not respond"
                reason = f"no control connection: {error}"
                outages[node] = Outage(reason, data_port=False, lost=partner.was_up)
            elif view is not None and view.error and view.failing_since_s <= before_s:
                port = partner.address.data_port
                outages[node] = Outage(f"data port {port}: {view.error}", data_port=True)
            elif node in known:
                outages[node] = known[node]
        return outages

    def report_stranded(self, fetching: Fetching, now_s: float, effects: list[NodeEffect]) -> None:
        """No peer has delivered for a while. Ask to read the chunks of unreachable and busy ones.

        The report also names the partners that have not replied yet: if a firewall on this node
        blocks them all, trying each would take longer than the client waits. A recent chunk makes
        such a firewall unlikely, so the report then leaves out the chunks that these partners
        offer.
        """
        download = fetching.download
        if download is None:
            return
        busy = self.busy.to_bypass(fetching)
        outages = self.outages(fetching, now_s)
        trusting = not outages or fetching.reports.trusts_untried_peers(now_s)
        stranded = download.availability.stranded(trust_untried=trusting, bypassed=busy)

        if stranded and outages:
            unreachable = self._note_outages(download, outages, now_s, effects)
            self._report(fetching, stranded, dict.fromkeys(unreachable + busy), effects)
        elif stranded and busy:
            self._report(fetching, stranded, busy, effects, bypasses=True)
        elif fetching.reports.bypasses:
            self._withdraw_report(fetching, fetching.reports.named[0], effects)

    def _note_outages(
        self,
        download: Download,
        outages: dict[str, Outage],
        now_s: float,
        effects: list[NodeEffect],
    ) -> list[str]:
        """Remember and log outages. Returns their nodes, and the partners that have not replied."""
        for node, outage in outages.items():
            view = download.peers.get(node)
            if view is None or not view.delays:  # a delayed request has passed any firewall
                self.unreachable.add(node, outage, now_s, effects)

        version_id = download.version.version_id
        nodes = dict.fromkeys(outages)
        for partner in self._partners.of(version_id):
            view = download.peers.get(partner.address.node)
            if view is None or not view.responsive:
                nodes[partner.address.node] = None
        return list(nodes)

    def delivered(
        self, fetching: Fetching, node: str, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """A peer has sent a chunk. Correct the last report to the tracker, if it is now outdated.

        Otherwise the tracker would still lease the reported chunks to this node.
        """
        fetching.reports.chunk_delivered(now_s)
        self.busy.received(node, now_s)
        if fetching.reports.bypasses:
            self._withdraw_report(fetching, node, effects)
        if node not in fetching.reports.named or fetching.download is None:
            return
        if others := [other for other in self.outages(fetching, now_s) if other != node]:
            self._report(
                fetching,
                fetching.download.availability.stranded(trust_untried=True),
                others,
                effects,
            )
        else:
            self._withdraw_report(fetching, node, effects)

    def _withdraw_report(self, fetching: Fetching, node: str, effects: list[NodeEffect]) -> None:
        """Report that no chunk is stranded. Only a report that names a peer replaces the last."""
        self._report(fetching, 0, [node], effects)
        fetching.reports.withdrawn()

    def _report(
        self,
        fetching: Fetching,
        stranded: int,
        nodes: Iterable[str],
        effects: list[NodeEffect],
        *,
        bypasses: bool = False,
    ) -> None:
        """Tell the tracker that the ``stranded`` chunks cannot be had from these nodes.

        ``bypasses``: all of these nodes are merely busy.
        """
        named = list(nodes)[:LOADS_MAX]
        fetching.reports.sent(named, bypasses=bypasses)
        missing = Missing(fetching.version.version_id, mask_to_bytes(stranded), named)
        self._session.send(missing, effects)

    # --- ending downloads -------------------------------------------------------------------------

    def complete(
        self, version_id: VersionId, fetching: Fetching, now_s: float, effects: list[NodeEffect]
    ) -> None:
        """Go on serving a finished download to the partners that still lack chunks.

        The caller has already removed the download from ``wanted``.
        """
        download = fetching.download
        assert download is not None, "complete without a download"
        for node in list(download.peers):
            if download.availability.is_complete(node):
                effects.append(SendToPeer(node, Gone(version_id)))
                self.part(node, version_id, now_s)
            else:
                self._seeds.serve(
                    version_id, node, download.digests, fetching.chunk_size_bytes, effects
                )

    def leave(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Leave a torrent and notify its partners."""
        for partner in self._partners.of(version_id):
            node = partner.address.node
            if partner.up:
                effects.append(SendToPeer(node, Gone(version_id)))
            self.part(node, version_id, now_s)

    # --- replicas -------------------------------------------------------------------------------

    def load(self, event: ManifestLoaded, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle the manifest of a replica that partners want."""
        version_id, chunk_size_bytes = event.version_id, event.chunk_size_bytes
        if not self._seeds.loaded(version_id, event.digests or (), chunk_size_bytes, effects):
            self._end_seed(version_id, now_s, effects)

    def drop_replica(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Stop seeding a replica that no longer exists."""
        self._seeds.send_gone(version_id, effects)
        self._end_seed(version_id, now_s, effects)

    def lose_replicas(self, now_s: float) -> None:
        """End all seeds after the loss of a disk. Those on other disks restart on demand."""
        for version_id in self._seeds.version_ids():
            self.stop_serving(version_id, now_s)

    def stop_serving(self, version_id: VersionId, now_s: float) -> None:
        """End the seed of this file version, if there is one."""
        for node in self._seeds.nodes(version_id):
            self.part(node, version_id, now_s)

    def verify(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """Peers report corrupt chunks from this node: verify the replica."""
        if version_id not in self._wanted:  # a download's chunks have just been hashed
            self._seeds.verify(version_id, now_s, effects)

    def _end_seed(self, version_id: VersionId, now_s: float, effects: list[NodeEffect]) -> None:
        """End a seed that the torrent cannot use, and notify the tracker."""
        self.stop_serving(version_id, now_s)
        self._session.send(Leave(version_id), effects)

    # --- time -----------------------------------------------------------------------------------

    def wake_at_s(self) -> float | None:
        """When ``tick`` is next due."""
        return self._partners.wake_at_s()

    def tick(self, now_s: float, effects: list[NodeEffect]) -> None:
        """Handle the connection timers."""
        self._partners.tick(now_s, effects)

    def check(self) -> None:
        """Assert the invariant."""
        self._partners.check()
        self._seeds.check()
        for version_id in self._seeds.version_ids():
            assert version_id not in self._wanted, "a complete file is fetched"
            for node in self._seeds.nodes(version_id):
                partner = self._partners.get(node)
                assert partner is not None and partner.up, "a seed for a disconnected partner"


class BusyPeers:
    """Decides when a node stops waiting for busy peers, and reads from the file server instead.

    A peer is *busy* if it answers and does not send: it refuses requests, or reports a delay.
    Reading its chunks again loads the file server, and helps only a node whose link is idle. So a
    download *bypasses* its busy peers only while the node receives from no peer at all.

    A holder whose disk hangs stays busy for ever, and a small file must not wait for the end of an
    unrelated large one. So after a longer time, only the download's own partners count.

    With the default ``get.stall``, a node that gets only busy answers bypasses its peers after 2 s,
    or after 5 s if a partner is downloading the file too. While the node receives another file from
    other peers, the download waits 10 s.
    """

    def __init__(self) -> None:
        self._received_at_s: dict[str, float] = {}  # by peer
        # The first and the last busy answer since the node has received bytes.
        self._first_answer_s = math.inf
        self._last_answer_s = -math.inf

    def received(self, node: str, now_s: float) -> None:
        """Bytes have arrived from this peer."""
        self._received_at_s[node] = now_s
        self._last_answer_s = -math.inf

    def answered(self, fetching: Fetching, now_s: float) -> None:
        """A peer of this download has refused a request, or reported a delay."""
        if now_s > self._last_answer_s + ANSWER_GAP_MAX_S:
            self._first_answer_s = now_s
        self._last_answer_s = now_s

        fetching.queueing.peer_was_busy(now_s)
        if self._gets_nothing(fetching):  # or each file of a list would wait again
            fetching.reports.skip_reachability_timeout(now_s)

    def to_bypass(self, fetching: Fetching) -> list[str]:
        """The busy peers whose chunks this download should now read from the file server."""
        assert fetching.download is not None, "peers before space is reserved"
        peers = fetching.download.peers
        received_s = [self._received_at_s.get(node, -math.inf) for node in peers]
        queueing = fetching.queueing
        unserved_s = queueing.queued_at_s - max([queueing.busy_since_s, *received_s])
        is_left_out = unserved_s >= UNRELATED_FACTOR * fetching.reports.unreachable_after_s

        if is_left_out or self._gets_nothing(fetching):
            return [node for node, peer in peers.items() if peer.is_busy]
        return []

    def _gets_nothing(self, fetching: Fetching) -> bool:
        """Whether the node has had only busy answers for as long as this download waits."""
        waited_s = self._last_answer_s - self._first_answer_s
        download = fetching.download
        assert download is not None, "peers before space is reserved"
        patience_s = fetching.reports.unreachable_after_s
        if waited_s < patience_s:
            return False

        has_only_holders = download.availability.all_complete()
        return has_only_holders or waited_s >= CROWD_FACTOR * patience_s
