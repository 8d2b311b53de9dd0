"""The parts of a ``TrackerState`` that an observer may read, and the status made from them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from swarmcache.engine.logic.tracker.file_servers import FileServer
from swarmcache.engine.logic.tracker.grants import Grants
from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.logic.tracker.replicas import TrackerReplicas
from swarmcache.engine.logic.tracker.site_coverage import coverage
from swarmcache.engine.logic.tracker.torrents import Torrent, TrackerTorrents
from swarmcache.engine.logic.tracker.writes import TrackerWrites
from swarmcache.engine.wire import status as doc


@dataclass(frozen=True, slots=True)
class TrackerView:
    """Read-only references to the tracker's parts, valid until its next event.

    It copies nothing per node.
    """

    statistics: doc.Statistics
    nodes: TrackerNodes
    torrents: TrackerTorrents
    servers: Mapping[str, FileServer]
    replicas: TrackerReplicas
    writes: TrackerWrites
    grants: Grants
    corrupt: Mapping[str, int]  # how often peers have reported corrupt data from each node

    def status(self, now_s: float) -> doc.Cluster:
        """The cluster's part of the status document."""
        return {
            "statistics": self.statistics,
            "nodes": [self._node_status(node, now_s) for node in self.nodes.sorted()],
            "lost": [
                {"node": node.address.node, "name": node.address.name}
                for node, _ in self.nodes.lost(now_s)
            ],
            "file_servers": [
                self._server_status(name, server, now_s)
                for name, server in sorted(self.servers.items())
            ],
            "swarms": [self._torrent_status(torrent) for torrent in self.torrents.sorted()],
            "corrupt": [
                {"node": node, "reports": reports} for node, reports in sorted(self.corrupt.items())
            ],
            "turned_away": [
                {"node": node, "reason": str(why), "remedy": why.remedy}
                for node, why in self.nodes.rejected(now_s)
            ],
            "site": self.site(now_s),
        }

    def site(self, now_s: float) -> list[doc.SitePath]:
        """How many nodes have each path of the site list."""
        return coverage(self.nodes, (node for node, _ in self.nodes.lost(now_s)), now_s)

    def _node_status(self, node: Node, now_s: float) -> doc.ConnectedNode:
        return {
            "node": node.address.node,
            "name": node.address.name,
            "connected_s": round(now_s - node.connected_s, 3),
            "capacity_bytes": node.disk.capacity_bytes,
            "free_bytes": node.disk.free_bytes,
            "used_bytes": node.disk.used_bytes,
            "file_count": node.disk.file_count,
            "disks_lost": node.disks_lost,
            "disk_full": node.disk_full,
            "version": node.version,
            "replicas": self.replicas.count(node.address.node),
            "leases": len(node.leases),
            "key_tags": node.key_tags,
        }

    def _server_status(self, name: str, server: FileServer, now_s: float) -> doc.FileServer:
        return {
            "name": name,
            "slots_max": server.ledger.slots_max,
            "slots_used": len(server.ledger.leases),
            "waiting": sum(1 for _ in server.ledger.waiting()),
            "read_bytes": server.statistics.counters.read_bytes,
            "writes": self.writes.count(name),
            "hung": [
                {"node": node, "transfers": mount.transfers, "hung_s": round(mount.hung_s, 3)}
                for node, mount in sorted(server.ledger.hung.items())
            ],
            "leases": [
                {
                    "lease_id": lease.lease_id,
                    "node": lease.node,
                    "remaining_s": round(lease.until_s - now_s, 3),
                    **self._leased_status(lease.lease_id),
                }
                for lease in server.ledger.leases.values()
            ],
        }

    def _leased_status(self, lease_id: int) -> doc.LeaseScope:
        """What a lease covers. The tracker does not know the name of a file being written."""
        leased = self.grants.ranges.get(lease_id)
        if leased is None:
            write = self.writes.leased(lease_id)
            return {"kind": "scan" if write is not None and write.scan else "write"}
        version_id = leased.version_id.hex()
        return {
            "kind": "read", "version_id": version_id, "first": leased.first, "count": leased.count
        }  # fmt: skip

    def _torrent_status(self, torrent: Torrent) -> doc.Torrent:
        return {
            "version_id": torrent.version_id.hex(),
            "size_bytes": torrent.layout.size_bytes,
            "chunk_count": torrent.layout.chunk_count,
            "members": len(torrent.members),
            "complete": sum(member.complete for member in torrent.members.values()),
            "unread_chunks": torrent.unread.bit_count(),
            "leased_chunks": self.grants.leased_chunks(torrent.version_id).bit_count(),
            "waiting": self.grants.waits(torrent.version_id),
        }
