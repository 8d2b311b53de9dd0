"""Checks of what the nodes report to the tracker: their site lists and their disks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from swarmcache.engine.terminal.output import duration_text, shown_path
from swarmcache.engine.wire.status import (
    INCOMPLETE,
    UNLISTED,
    UNREADABLE,
    Cluster,
    Member,
    SiteNode,
    SitePath,
)
from swarmcache.errors import ReasonCode
from swarmcache.tools.doctor.findings import Caution, Finding, Found, Note, name_list

_REMEDIES = {
    UNLISTED: "give all nodes the same site.paths, and reload or upgrade their daemons",
    UNREADABLE: "mount it there and let root read it, or take it off site.paths",
    INCOMPLETE: "if root is squashed, let that user read all of it; or list only its other parts",
    ReasonCode.NO_SPACE: (
        "if jobs have just used the copies there, wait; or else free space there, raise"
        " cache.max_usage, or shorten site.paths"
    ),
    ReasonCode.FILE_SERVER_HANGS: "check the file server, and the network of those nodes",
}
_OTHER_REMEDY = "the daemons keep trying; see their logs, and run doctor there"


def check_site_list(cluster: Cluster) -> Found:
    """Report the gaps of each listed path by their cause, and note how many nodes have it."""
    for listed in cluster.get("site", []):
        path = shown_path(listed["path"].encode())
        share = f"{listed['holders']} of {listed['nodes']} nodes"

        gaps: dict[str, list[SiteNode]] = defaultdict(list)
        for node in listed["others"]:
            if node["gap"]:
                gaps[node["state"]].append(node)

        for state, nodes in gaps.items():
            yield Finding(
                f"{path} is on {share}; {_gap_text(nodes)}",
                _gap_nodes(listed, nodes),
                _REMEDIES.get(state, _OTHER_REMEDY),
            )
        if not gaps:
            yield Note(f"a path of site.paths is on {share}", path)


def _gap_text(nodes: Sequence[SiteNode]) -> str:
    """The reason of the node that has been failing for longest."""
    worst = max(nodes, key=lambda node: node["failing_s"] or 0.0)
    reason = shown_path((worst["reason"] or worst["state"].replace("_", " ")).encode())
    if worst["state"] == INCOMPLETE:
        return f"a part of it is not cached: {reason}"
    if worst["failing_s"] is None:
        return f"a node does not keep it: {reason}"
    return f"its checks have been failing for {duration_text(worst['failing_s'])}: {reason}"


def _gap_nodes(listed: SitePath, nodes: Sequence[SiteNode]) -> str:
    names = name_list(node["node"] for node in nodes)
    named = sum(node["gap"] for node in listed["others"])
    return names if named == listed["gaps"] else f"{names} (of {listed['gaps']} nodes with a gap)"


def check_disks(cluster: Cluster | None, members: Sequence[Member] = (), own: str = "") -> Found:
    """Warn of the nodes with a lost or full disk.

    ``members``: the gossip records, if this host has a daemon. ``own``: that daemon's address.
    Other checks report its lost disks, and the nodes that have no disk left.
    """
    connected = cluster.get("nodes", []) if cluster else []
    alive = [member for member in members if member["state"] in ("alive", "suspect")]

    lost = {node["node"] for node in connected if node.get("disks_lost")}
    lost -= {own, *(member["node"] for member in alive if member["disk"] == "sick")}
    if lost:
        remedy = "run doctor there, repair or mount the disk, then restart the daemon"
        yield Caution("these nodes have lost a cache disk", name_list(lost), remedy)

    full = {node["node"] for node in connected if node.get("disk_full")}
    full |= {member["node"] for member in alive if member["disk"] == "full"}
    if full:
        remedy = "free space on their disks, remove pins, or raise cache.max_usage"
        yield Caution("the caches of these nodes are full", name_list(full), remedy)
