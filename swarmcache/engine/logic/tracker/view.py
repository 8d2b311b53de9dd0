"""The parts of a ``TrackerState`` that an observer may read, and the status made from them."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from msgspec import Struct

from swarmcache.engine.logic.tracker.file_servers import ServerRecord
from swarmcache.engine.logic.tracker.grants import Grants
from swarmcache.engine.logic.tracker.nodes import Node, TrackerNodes
from swarmcache.engine.logic.tracker.replicas import TrackerReplicas
from swarmcache.engine.logic.tracker.torrent_record import TorrentRecord
from swarmcache.engine.logic.tracker.torrents import TrackerTorrents
from swarmcache.engine.logic.tracker.writes import TrackerWrites
from swarmcache.engine.wire import status as doc
from swarmcache.engine.wire.control import NodeAddress, SiteCopy
from swarmcache.engine.wire.status import DOWN, FETCHING, UNLISTED, SiteNode, SitePath
from swarmcache.values.usage import NO_USAGE

# The nodes that are named for all paths together, so that the status stays a small message.
NAMED_MAX = 512


class TrackerView(Struct, frozen=True):
    """Read-only references to the tracker's parts, valid until its next event.

    It copies nothing per node.
    """

    statistics: doc.Statistics
    nodes: TrackerNodes
    torrents: TrackerTorrents
    servers: Mapping[str, ServerRecord]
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
            "occupied_bytes": node.disk.occupied_bytes,
            "free_bytes": node.disk.free_bytes,
            "used_bytes": node.disk.used_bytes,
            "file_count": node.disk.file_count,
            "disks_lost": node.disks_lost,
            "disk_full": node.disk_full,
            "usage": NO_USAGE | node.usage,
            "recent_fallbacks": node.recent_fallbacks,
            "version": node.version,
            "replicas": self.replicas.count(node.address.node),
            "leases": len(node.leases),
            "key_tags": node.key_tags,
        }

    def _server_status(self, name: str, server: ServerRecord, now_s: float) -> doc.FileServer:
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

    def _torrent_status(self, torrent: TorrentRecord) -> doc.Torrent:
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


class Reporter(Protocol):
    """A node whose clock showed ``clock_s`` at ``clock_at_s``.

    ``site``: its last report, by path; None if its daemon is too old to keep a list.
    """

    address: NodeAddress
    clock_s: float
    clock_at_s: float
    site: dict[bytes, SiteCopy] | None


def coverage(
    connected: Iterable[Reporter], down: Iterable[Reporter], now_s: float
) -> list[SitePath]:
    """One entry for each path that a connected node lists, in the order of the site list.

    A path that one node lists is expected on all. A node has a *gap* if it does not list the path,
    or if its last check has failed or has left the copy incomplete. A fetch is no gap, and neither
    is a node that is down, since it runs no jobs.
    """
    nodes = list(connected)
    paths = _listed_paths(nodes)
    if not paths:
        return []

    absent = [_described(node, DOWN, "it is not connected to the tracker") for node in down]
    named_max = max(1, NAMED_MAX // len(paths))
    return [_of_path(path, nodes, absent, named_max, now_s) for path in paths]


def _listed_paths(nodes: Iterable[Reporter]) -> list[bytes]:
    """The paths of the list that most nodes have, followed by those that only other lists have."""
    counts = Counter(tuple(node.site) for node in nodes if node.site)
    lists = sorted(counts, key=lambda paths: (-counts[paths], -len(paths), paths))
    return list(dict.fromkeys(path for paths in lists for path in paths))


def has_gap(node: Reporter, path_count: int) -> bool:
    """Whether a connected node has a gap. ``path_count``: how many paths all nodes list."""
    copies = (node.site or {}).values()
    return len(copies) < path_count or any(copy.failing_s is not None for copy in copies)


def public_names(paths: Sequence[SitePath], *, show_paths: bool) -> list[str]:
    """What the dashboard and the metrics call the paths: by default, only their numbers."""
    if show_paths:
        return [each["path"] for each in paths]
    return [f"path {number}" for number in range(1, len(paths) + 1)]


def _of_path(
    path: bytes, nodes: Sequence[Reporter], absent: list[SiteNode], named_max: int, now_s: float
) -> SitePath:
    others = list(absent)
    ages_s: list[float] = []
    originals = 0
    newest, newest_age_s = SiteCopy(path), float("inf")
    for node in nodes:
        copy = node.site.get(path) if node.site else None
        if copy is None:
            others.append(_unlisted(node))
            continue

        originals = max(originals, copy.originals)
        node_now_s = node.clock_s + now_s - node.clock_at_s
        if copy.checked_s is None or copy.failing_s is not None:
            others.append(_behind(node, copy, node_now_s))
        if copy.checked_s is not None:
            age_s = max(0.0, node_now_s - copy.checked_s)
            ages_s.append(age_s)
            if age_s < newest_age_s:
                newest, newest_age_s = copy, age_s

    return {
        "path": path.decode(errors="backslashreplace"),
        "size_bytes": newest.size_bytes if ages_s else None,
        "files": newest.files if ages_s else None,
        "originals": originals,
        "nodes": len(nodes) + len(absent),
        "holders": len(ages_s),
        "failing_holders": sum(other["holds"] for other in others),
        "oldest_check_s": round(max(ages_s), 3) if ages_s else None,
        "gaps": sum(other["gap"] for other in others),
        "states": dict(Counter(other["state"] for other in others)),
        "others": heapq.nsmallest(named_max, others, key=_gaps_first),
    }


def _gaps_first(node: SiteNode) -> tuple[bool, str, str]:
    return not node["gap"], node["name"], node["node"]


def _unlisted(node: Reporter) -> SiteNode:
    if node.site is None:
        described = _described(node, UNLISTED, "its daemon is too old for site.paths")
    else:
        described = _described(node, UNLISTED, "its site.paths does not have this path")
    described["gap"] = True
    return described


def _behind(node: Reporter, copy: SiteCopy, node_now_s: float) -> SiteNode:
    """A node that lists the path, but lacks the copy or cannot check it."""
    described = _described(node, copy.problem or FETCHING, copy.reason or "it is being fetched")
    described["holds"] = copy.checked_s is not None
    if copy.failing_s is not None:
        described["gap"] = True
        described["failing_s"] = round(max(0.0, node_now_s - copy.failing_s), 3)
    return described


def _described(node: Reporter, state: str, reason: str) -> SiteNode:
    return {
        "node": node.address.node,
        "name": node.address.name,
        "state": state,
        "reason": reason,
        "holds": False,
        "gap": False,
        "failing_s": None,
    }
