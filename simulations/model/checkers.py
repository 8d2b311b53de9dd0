"""Cluster-wide invariants, checked periodically during a run and when the cluster is idle.

The models check other invariants at the point where they could break: the slot limit
(``file_server.py``), one reply per request and correct content (``cluster.py``), no drop of a file
with pending I/O (``disk_work.py``), disk space (``disks.py``) and message sizes
(``control_plane.py``).

The names passed to ``require`` are keys in the output of ``campaign --json``.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from simulations.engine.event_queue import SimulationFailed
from simulations.model.clients import Clients
from simulations.model.cluster import Cluster
from simulations.model.disks import Replica
from simulations.model.nodes import Node
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.pickers import HEDGES_MIN
from swarmcache.engine.logic.node.torrenting.pipelines import PIPELINES_MAX
from swarmcache.engine.logic.node.torrenting.upload_slots import WAITING_MAX
from swarmcache.engine.wire.control import SLOW_READ_S
from swarmcache.values.ids import VersionId

WATCH_S = 0.5
CALM_WATCH_S = 5.0
CALM_AFTER_S = 10.0
# Longest time from request to reply under any fault: the node's timeout for a working disk (12
# times 5 s), and as long again while chunks trickle in.
ANSWER_MAX_S = 120.0


# Longest time without a new chunk before a client gets the original path: the node's stall timeout
# (5 s), the tracker's timeout for silent nodes, and the polling interval of these checks.
STUCK_MAX_S = 12.0


@dataclass(frozen=True, slots=True)
class Announced:
    """A node's chunks of one file version at the last poll, and its connection to one partner.

    ``receiver`` is the partner's own download. A restarted download is sent everything again.
    """

    link: int
    download: Download
    receiver: Download | None
    held: int

    def is_same_pair(self, other: Announced) -> bool:
        """Whether neither download nor the connection was replaced in between."""
        same = self.download is other.download and self.receiver is other.receiver
        return same and self.link == other.link


@dataclass(frozen=True, slots=True)
class Held:
    """A node's chunks of one file version at the last poll, with its incarnation and session."""

    incarnation: int
    session: int | None
    chunks: frozenset[int]


@dataclass(frozen=True, slots=True)
class Wait:
    """A node's progress, at the last poll, on a file that jobs wait for.

    ``begun`` is the partial file. Losing the disk replaces it and restarts the stall timeout.
    ``since_s`` is the time of the last change.
    """

    begun: Replica | None
    chunks: int
    stops: int
    since_s: float

    def is_unchanged(self, begun: Replica | None, chunks: int, stops: int) -> bool:
        """Whether no chunk has arrived and nothing was restarted since."""
        return self.begun is begun and (self.chunks, self.stops) == (chunks, stops)


class Watch:
    """Polls the cluster every ``WATCH_S`` while jobs wait, and less often otherwise.

    ``evaluated`` counts the evaluations of each invariant.
    """

    def __init__(self, cluster: Cluster, clients: Clients) -> None:
        self._cluster = cluster
        self._clients = clients
        self._held: dict[tuple[str, VersionId], Held] = {}
        self._held_before: dict[tuple[str, VersionId], Held] = {}
        self._announced: dict[tuple[str, str, VersionId], Announced] = {}
        self.expect_announcements = False
        self.expect_few_requests = False  # a tracker that is new or cut off misses hung nodes
        self._waits: dict[tuple[str, VersionId], Wait] = {}
        self.evaluated: Counter[str] = Counter()
        cluster.engine.at(cluster.engine.now_s, self._poll, None)

    def _poll(self, _: object) -> None:
        cluster = self._cluster
        now_s = cluster.engine.now_s
        self._held_before, self._held = self._held, {}
        for node in cluster.node_list:
            self._check_node(node)
            self._check_progress(node, now_s)
        self._check_announcements()
        self._check_requests()
        oldest_s = min(self._clients.waiting_since_s(), default=now_s)
        self.require("answered in time", now_s - oldest_s <= ANSWER_MAX_S, "a request has no reply")
        busy = self._clients.pending or now_s < CALM_AFTER_S
        pause_s = WATCH_S if busy else CALM_WATCH_S
        cluster.engine.at(now_s + pause_s, self._poll, None)

    def _check_node(self, node: Node) -> None:
        node.disk.check()
        node.upload_slots.check()
        self.evaluated["accounts of disk and upload slots"] += 2
        fits = node.disk.used_bytes <= node.disk.capacity_bytes
        self.require("disk floor", fits, f"{node.name} uses more of its disk than it may")
        few = len(self._cluster.transfers.fetches[node]) <= PIPELINES_MAX
        self.require("requests in flight", few, f"{node.name} has too many pipelines")
        uploads_max = node.settings.uploads_max + WAITING_MAX
        self.require(
            "uploads",
            len(self._cluster.transfers.serving[node]) <= uploads_max,
            f"{node.name} serves too many uploads",
        )
        for fetching in node.machine.downloads():
            if fetching.download is not None:
                hedges_max = HEDGES_MIN + fetching.download.chunk_count // 100
                few = fetching.download.endgame.hedges <= hedges_max
                self.require("hedges", few, f"{node.name} hedges too many requests")

    def _check_requests(self) -> None:
        """A file server that hangs does not collect a request from every node."""
        server = self._cluster.file_server
        if self.expect_few_requests:
            nodes = len({reader.node for reader in server.readers})
            few = nodes <= 2 * server.slots_max
            self.require("few hung nodes", few, f"{nodes} nodes wait for the file server")

    def _file_server_is_slow(self, now_s: float) -> bool:
        """Whether a range, or a piece of a write, has been under way for long."""
        readings = self._cluster.readings.active.values()
        since_s = [reading.since_s for of_node in readings for reading in of_node]
        since_s += [reader.piece_since_s for reader in self._cluster.file_server.readers]
        return now_s >= min(since_s, default=now_s) + SLOW_READ_S

    def _check_announcements(self) -> None:
        """Partners know of, or hold, every chunk that a node held at the last poll.

        This holds only if no node denies its chunks and all use one chunk size
        (``expect_announcements``).
        """
        former, self._announced = self._announced, {}
        wires = self._cluster.wires
        if not self.expect_announcements or wires.partitioned:
            return
        for node in self._cluster.node_list:
            for fetching in [] if node.stopped else node.machine.downloads():
                download = fetching.download
                for name in download.peers if download is not None and fetching.on_disk else ():
                    other = self._cluster.nodes[name]
                    link = node.connected.get(name)
                    if link is None or other.connected.get(node.name) != link or other.stopped:
                        continue
                    assert download is not None
                    version_id = fetching.version.version_id
                    key = (node.name, name, version_id)
                    peer_fetching = other.machine.fetching(version_id)
                    receiver = peer_fetching.download if peer_fetching is not None else None
                    self._announced[key] = now = Announced(link, download, receiver, download.held)
                    before = former.get(key)
                    if before is not None and before.is_same_pair(now):
                        self._check_announced(now, before, node.name, other)

    def _check_announced(self, now: Announced, before: Announced, name: str, other: Node) -> None:
        fetching = other.machine.fetching(now.download.version.version_id)
        view = fetching.download.peers.get(name) if fetching and fetching.download else None
        if view is None or not view.source or fetching is None or fetching.download is None:
            return
        known = view.mask | fetching.download.held
        unannounced = before.held & ~known if not fetching.download.availability.conflicts else 0
        self.require("told", not unannounced, f"{name} has not announced chunks to {other.name}")

    def _check_progress(self, node: Node, now_s: float) -> None:
        """No job waits long without progress, except for a slot, its disk or a slow server."""
        for version_id, replica in node.disk.replicas.items():
            usable = replica.active or replica.published  # otherwise left by an earlier attempt
            chunks = frozenset(replica.digests) if usable else frozenset()
            self._held[node.name, version_id] = Held(node.incarnation, node.session, chunks)
        for version in set(node.waiting.values()):
            key = (node.name, version.version_id)
            fetching = node.machine.fetching(version.version_id)
            held = self._held.get(key)
            count = len(held.chunks) if held is not None else 0
            begun = node.disk.replicas.get(version.version_id)
            former = self._waits.get(key)
            excused = (
                node.stopped
                or fetching is None
                or fetching.waits_for_disk
                or fetching.membership.waiting_for_slot
                or (
                    fetching.waits_for_file_server(node.clock.read(now_s))
                    and self._file_server_is_slow(now_s)
                )
            )
            since_s = now_s
            if former is not None and not excused and former.is_unchanged(begun, count, node.stops):
                # A wait for a slot may begin and end between two polls.
                since_s = max(former.since_s, node.queued_s.get(version.version_id, 0.0))
            self._waits[key] = Wait(begun, count, node.stops, since_s)
            asked_s = max(self._clients.asked_s(node, version), since_s)
            in_time = now_s - asked_s <= STUCK_MAX_S
            self.require("not held up", in_time, f"a job on {node.name} is blocked by a fault")

    def no_needless_reading(self) -> None:
        """From now on, fail on a read of a chunk that a reachable node has held for a while.

        Do not use this with delayed messages: the tracker knows only what it has received.
        """
        self._cluster.readings.on_range = self._check_range

    def _check_range(self, reader: Node, version_id: VersionId, chunks: range) -> None:
        for node in self._cluster.node_list:
            # The latest poll may have come just before the announcement.
            held = self._held_before.get((node.name, version_id))
            replica = node.disk.replicas.get(version_id)
            if held is None or replica is None or node is reader or not node.alive:
                continue
            if (held.incarnation, held.session) != (
                node.incarnation,
                node.session,
            ) or node.session is None:
                continue
            again = held.chunks.intersection(chunks, replica.digests)
            needed = not again or node.name in self._distrusted()
            self.require(
                "nothing read in vain", needed, f"{reader.name} reads chunks that a peer holds"
            )

    def _distrusted(self) -> set[str]:
        return set().union(*(node.distrusted for node in self._cluster.node_list))

    def require(self, invariant: str, holds: bool, message: str) -> None:
        """Count one evaluation of an invariant. Raises SimulationFailed if it does not hold."""
        self.evaluated[invariant] += 1
        if not holds:
            raise SimulationFailed(f"{message} at {self._cluster.engine.now_s:.3f} s")

    # --- when idle --------------------------------------------------------------------------------

    def at_rest(self, *, all_replicas_known: bool = True) -> None:
        """Check that an idle cluster has leaked and lost nothing.

        ``all_replicas_known``: every replica is usable by peers, so the tracker must list it.
        """
        cluster = self._cluster
        cluster.check()
        for node in cluster.node_list:
            if node.alive:
                self._node_at_rest(node)
        self._tracker_at_rest(all_replicas_known)
        readers = len(cluster.file_server.readers)
        self.require("no reader left", not readers, f"{readers} readers are left over")

    def _node_at_rest(self, node: Node) -> None:
        name = node.name
        self.require("connected", node.session is not None, f"{name} has no tracker session")
        downloads = list(node.machine.downloads())
        self.require("no download left", not downloads, f"{name} still has a download")
        waiting = node.waiting or node.batches
        self.require("nobody waits", not waiting, f"{name} has forgotten a request")
        left = {key: count for key, count in node.pending_io.items() if count}
        self.require("nothing under way", not left, f"{name} still has pending I/O")
        self.require(
            "no transfer left",
            not self._cluster.transfers.fetches[node],
            f"{name} still fetches chunks",
        )
        self.require(
            "no upload left",
            not self._cluster.transfers.serving[node],
            f"{name} still serves chunks",
        )
        self.require("no connection left", not node.connected, f"{name} keeps idle connections")
        for version_id in node.disk.published():
            self._cluster.check_replica(node, self._cluster.versions[version_id])
            corrupt = node.disk.replicas[version_id].corrupt
            self.require("no rot left", not corrupt, f"{name} has a corrupt replica")

    def _tracker_at_rest(self, all_replicas_known: bool) -> None:
        cluster = self._cluster
        host = cluster.tracker
        status = host.machine.status(host.clock.read(cluster.engine.now_s))
        known = {entry["node"]: entry for entry in status["nodes"]}
        alive = {node.name for node in cluster.node_list if node.alive}
        self.require("known nodes", known.keys() == alive, "the tracker's node list is wrong")
        for node in cluster.node_list:
            if node.alive:
                entry = known[node.name]
                # Empty files need no announcement, but get one after a reconnect.
                held = [
                    each.layout.size_bytes for each in node.disk.replicas.values() if each.published
                ]
                least = sum(map(bool, held)) if all_replicas_known else 0
                listed = least <= entry["replicas"] <= len(held)
                self.require("known replicas", listed, f"wrong replica count for {node.name}")
                self.require("no lease left", not entry["leases"], f"{node.name} has a lease")
        for server in status["file_servers"]:
            used, waiting = server["slots_used"], server["waiting"]
            self.require("no slot left", not used, f"{used} slots were leaked")
            self.require("nobody waits for a slot", not waiting, "a torrent waits for a slot")
        torrents = status["swarms"]
        self.require("no torrent left", not torrents, f"{len(torrents)} torrents are left over")
        left = len(host.journal)
        self.require("journal", not left, f"{left} leases are left in the journal")
