"""The text of ``swarmcache status``, from the documents of ``engine/wire/status.py``.

Every key is read with a default, because a new key needs no new protocol number.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from msgspec import Struct

from swarmcache.engine.terminal.layout import ERROR, WARNING, Column, Line, Row, paragraph, table
from swarmcache.engine.terminal.output import duration_text
from swarmcache.engine.wire.status import INCOMPLETE, UNLISTED
from swarmcache.tools.logic.node_names import node_names
from swarmcache.tools.status.plain_nodes import refused_plain_nodes
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use, kept, kept_bytes

Fields: TypeAlias = Mapping[str, Any]

ID_DIGITS = 12  # a prefix of the 64 digits that is enough to distinguish files


class Limits(Struct, frozen=True):
    """The width of the output, and the most rows of a table and of a ranking."""

    width: int
    rows_max: int | None = None
    ranked_max: int | None = 5

    def text(self, text: str, style: str = "") -> Iterator[Line]:
        return paragraph(text, self.width, style)

    def table(self, columns: Sequence[Column], rows: Sequence[Row]) -> Iterator[Line]:
        """An empty line and the table, or nothing if it has no rows."""
        shown = rows[: self.rows_max]
        if shown:
            yield Line()
            yield from table(columns, shown, self.width)
        if len(shown) < len(rows):
            yield from self.text(f"and {len(rows) - len(shown)} more; --all shows them")


def status_lines(status: Fields, limits: Limits) -> Iterator[Line]:
    """The whole status: summaries and warnings first, and the long table of nodes last."""
    if cache := status.get("kept_cache"):
        yield from limits.text(f"No daemon runs here. Jobs with --keep-cache use {cache['path']}")
        yield from limits.text(f"Cache: {_disk_text(cache, [cache])}")
        return

    node, cluster = status.get("node"), status.get("cluster")
    if node is None:
        yield from limits.text("This host runs the tracker and no daemon.")
    else:
        yield from _this_node(node, limits)

    connected = (cluster or {}).get("nodes", [])
    nodes = _all_nodes(status.get("members") or [], connected, node or {})
    if nodes or cluster is not None:
        yield from limits.text(f"Cluster: {_nodes_summary(nodes)}")
    if cluster is None:
        what = "Transfers and slots" if nodes else "The cluster"
        reason = status.get("reason") or "no tracker"
        yield from limits.text(f"{what} cannot be shown: {reason}", WARNING)
        cluster = {}

    users = status.get("users") or {}
    usages = _usage_by_node(connected, users.get("shares", []))
    yield from _usage("in the cluster", sum(usages.values(), Counter()), limits)
    yield from _encryption(node, cluster, limits)
    yield from _fallbacks("in the cluster", cluster.get("statistics", {}), limits)
    yield from _evictions("in the cluster", cluster.get("statistics", {}), limits)
    for each in cluster.get("turned_away", []):
        yield from limits.text(f"Rejected by the tracker: {each['reason']}", ERROR)

    names = _node_names(nodes)
    corrupt = [Row([it.get("node"), it.get("reports")], ERROR) for it in cluster.get("corrupt", [])]
    servers = sorted(cluster.get("file_servers", []), key=lambda it: not it.get("slots_used"))
    for server in servers:
        if hung := [names.get(it["node"], it["node"]) for it in server.get("hung", [])]:
            text = f"The mount of {server.get('name')} hangs on: {', '.join(hung)}"
            yield from limits.text(text, ERROR)
    yield from _unranked(users, names, limits)
    yield from _node_ranking(usages, users.get("shares", []), nodes, limits)
    yield from _user_ranking(users.get("shares", []), names, limits)
    yield from _site_list(cluster.get("site", []), names, limits)
    yield from limits.table(CORRUPT_COLUMNS, corrupt)
    yield from limits.table(FILE_SERVER_COLUMNS, [_file_server_row(it, names) for it in servers])
    yield from _transfers(node or {}, cluster.get("swarms", []), limits)
    yield from limits.table(NODE_COLUMNS, [_node_row(it, names) for it in nodes])


def _this_node(node: Fields, limits: Limits) -> Iterator[Line]:
    peers = node.get("peers", [])
    connected = sum(1 for peer in peers if peer.get("connected"))
    tracker = "connected" if node.get("tracker_connected") else "not connected"
    if node.get("stand_in"):
        tracker = f"unreachable (acting tracker: {node['stand_in']})"
    address = node.get("address", "?")
    # A node connects to a peer only when it needs to, so having no connection says nothing.
    connections = f", {_count(connected, 'peer')} connected" if connected else ""
    yield from limits.text(f"This node: {address}, tracker {tracker}{connections}")

    directories = node.get("directories", [])
    yield from limits.text(f"Cache: {_disk_text(node, directories)}")
    for each in directories:
        if each.get("lost"):
            yield from limits.text(f"  lost: {each.get('path')}: {each['lost']}", ERROR)
        elif len(directories) > 1:
            yield from limits.text(f"  {each.get('path')}: {_disk_text(each, [each])}")
    yield from _usage("on this node", node.get("usage", {}), limits)
    yield from _fallbacks("on this node", node, limits)
    yield from _evictions("on this node", node, limits)
    if distrusted := ", ".join(str(peer.get("node")) for peer in peers if peer.get("distrusted")):
        text = f"Temporarily avoided after sending corrupt chunks: {distrusted}"
        yield from limits.text(text, ERROR)


def _encryption(node: Fields | None, cluster: Fields, limits: Limits) -> Iterator[Line]:
    """The lines on encryption; none if neither this node nor the tracker is set to encrypt."""
    node_mode, tracker_mode = ((each or {}).get("encryption", "off") for each in (node, cluster))
    if node_mode == tracker_mode == "off":
        return
    if node is not None:
        counts = ", ".join(f"{n} {kind}" for kind, n in node.get("connections", {}).items())
        since = f"; connections since its start: {counts}" if counts else ""
        yield from limits.text(f"Encryption on this node: {node_mode}{since}")
        if refused := ", ".join(refused_plain_nodes(node, cluster)):
            yield from limits.text(f"Refused because they do not encrypt: {refused}", ERROR)
    if cluster:
        plain = sum(not each.get("encrypted") for each in cluster.get("nodes", []))
        counted = f"; {_count(plain, 'node')} with a plain connection"
        if node is not None and node.get("stand_in"):  # it does not know who else is running
            text = f"Encryption on the acting tracker: {tracker_mode}{counted if plain else ''}"
        else:
            text = f"Encryption on the tracker: {tracker_mode}{counted}"
        yield from limits.text(text, WARNING if plain else "")


def _disk_text(owner: Fields, directories: Sequence[Fields]) -> str:
    """Describe a cache's content and its disk's free space.

    ``owner``: a node with its cache ``directories``, or one of those.
    """
    disk = owner.get("disk", {})
    used_bytes = disk.get("used_bytes") or 0
    unfinished_bytes = min(used_bytes, sum(it.get("unfinished_bytes", 0) for it in directories))
    files = _count(disk.get("file_count", 0), "file")
    text = f"{files}, {rounded_size(used_bytes - unfinished_bytes)}"
    if unfinished_bytes:
        text += f", and {rounded_size(unfinished_bytes)} for unfinished downloads"
    free, capacity = _sizes(disk, "free_bytes", "capacity_bytes")
    return f"{text}; disk: {free} free of {capacity}"


def _fallbacks(where: str, counters: Fields, limits: Limits) -> Iterator[Line]:
    """A line that counts the fallbacks by reason, if there were any.

    Reasons keep the spelling of the metrics, under which the manual explains them.
    """
    if counts := +Counter[str](counters.get("fallbacks", {})):  # "+" drops the zeros
        reasons = ", ".join(f"{count} {reason}" for reason, count in counts.most_common())
        yield from limits.text(f"Fallbacks to the original path {where}: {reasons}", WARNING)


def _evictions(where: str, counters: Fields, limits: Limits) -> Iterator[Line]:
    """A line that sums up the evictions, if there were any."""
    evictions = counters.get("evictions", {})
    count = evictions.get("count", 0)
    if not (count or evictions.get("refetched_bytes")):
        return

    evicted, refetched = _sizes(evictions, "evicted_bytes", "refetched_bytes")
    text = f"Evicted {where}: {count} {'copy' if count == 1 else 'copies'}, {evicted}"
    if count:
        text += f", median age {_median_text(evictions['ages'])}"
    yield from limits.text(f"{text}; fetched again: {refetched}")


def _median_text(ages: Fields) -> str:
    """The bounds of the histogram's class that has the median."""
    bounds = [duration_text(bound_s) for bound_s in ages["bounds_s"]]
    index = bisect_left(ages["counts"], ages["counts"][-1] / 2)
    if index == 0:
        return f"under {bounds[0]}"
    if index == len(bounds):
        return f"over {bounds[-1]}"
    return f"{bounds[index - 1]} to {bounds[index]}"


# --- nodes ----------------------------------------------------------------------------------------

NODE_COLUMNS = (
    Column("node", left=True),
    Column("state", left=True),
    Column("disk", left=True, optional=True),
    Column("cached"),
    Column("free"),
    Column("capacity", optional=True),
    Column("version", left=True, optional=True),
    Column("updated", optional=True),
    Column("rack", left=True, optional=True),
    Column("pinned", optional=True),
    Column("uploads", optional=True),
    Column("downloads", optional=True),
    Column("files", optional=True),
    Column("replicas", optional=True),
    Column("slots", optional=True),
    Column("connected", optional=True),
    Column("address", left=True, optional=True),
)
# The states of nodes and disks that need attention, worst first.
PROBLEMS = {"dead": ERROR, "sick": ERROR, "lost": ERROR, "suspect": WARNING, "full": WARNING}


def _all_nodes(members: Sequence[Fields], connected: Sequence[Fields], own: Fields) -> list[Fields]:
    """Merge the gossip records, the tracker's view and this node's, and sort them for display."""
    nodes = {each.get("node"): dict(each) for each in members}
    for each in connected:
        node = nodes.setdefault(each.get("node"), {"state": "connected"})
        node.update({key: value for key, value in each.items() if node.get(key) is None})
        if node.get("disk") is None and "disk_full" in each:
            node["disk"] = "full" if each["disk_full"] else "ok"
    if own.get("address") in nodes:
        lost = [each for each in own.get("directories", []) if each.get("lost")]
        nodes[own["address"]]["disks_lost"] = len(lost)
    return sorted(nodes.values(), key=_node_order)


def _problem(node: Fields) -> str:
    """The worst of ``PROBLEMS`` that a node has, or ""."""
    states = (node.get("state"), node.get("disk"), "lost" if node.get("disks_lost") else None)
    return next((each for each in PROBLEMS if each in states), "")


def _disk_state(node: Fields) -> str | None:
    """The text of a node's column "disk".

    Gossip calls a node's disk sick only when none is left, and otherwise describes the rest.
    """
    if node.get("disks_lost") and node.get("disk") != "sick":
        return f"{node['disks_lost']} lost"
    if node.get("disk") == "full":  # also at cache.max_usage, on a disk with much free space
        return "cache full"
    return node.get("disk")


def _node_order(node: Fields) -> tuple[int, list[str | int]]:
    """Problems first, then by name: node9 comes before node10."""
    parts = re.split("([0-9]+)", f"{node.get('name')} {node.get('node')}")
    natural = [int(part) if index % 2 else part for index, part in enumerate(parts)]
    return [*PROBLEMS, ""].index(_problem(node)), natural


def _node_names(nodes: Sequence[Fields]) -> dict[str, str]:
    """The name to show for each node, by its address."""
    return node_names({each["node"]: str(each.get("name") or "") for each in nodes})


def _nodes_summary(nodes: Sequence[Fields]) -> str:
    if not nodes:
        return "no node is connected"
    states = Counter(each.get("state") for each in nodes)
    counts = ", ".join(f"{count} {state}" for state, count in states.most_common())
    running = [each for each in nodes if each.get("state") not in ("dead", "left")]
    cached = rounded_size(sum(each.get("used_bytes") or 0 for each in running))
    return f"{_count(len(nodes), 'node')} ({counts}), {cached} cached"


def _node_row(node: Fields, names: Mapping[str, str]) -> Row:
    address, age_s, connected_s = node["node"], node.get("age_s"), node.get("connected_s")
    cells = [
        names[address],
        node.get("state"),
        _disk_state(node),
        *_sizes(node, "used_bytes", "free_bytes", "capacity_bytes"),
        node.get("version"),
        None if age_s is None else duration_text(age_s),
        node.get("rack"),
        rounded_size(node["pinned_bytes"]) if node.get("pinned_bytes") else None,
        *map(node.get, ("uploads", "downloads", "file_count", "replicas", "leases")),
        None if connected_s is None else _clock_text(connected_s),
        None if names[address] == address else address,
    ]
    return Row(cells, PROBLEMS.get(_problem(node), ""))


# --- who has the room -----------------------------------------------------------------------------

NODE_RANKING_COLUMNS = (
    Column("node that keeps most", left=True),
    Column("kept"),
    Column("largest reason", left=True),
    Column("largest user", left=True, optional=True),
    Column("free", optional=True),
    Column("next reason", left=True, optional=True),
)
USER_RANKING_COLUMNS = (
    Column("user who keeps most", left=True),
    Column("kept"),
    Column("largest reason", left=True),
    Column("largest node", left=True, optional=True),
    Column("nodes", optional=True),
    Column("next reason", left=True, optional=True),
)


def _usage(where: str, usage: Mapping[str, int], limits: Limits) -> Iterator[Line]:
    """A line with the bytes by reason, unless the cache has only its own files."""
    sizes = +Counter(usage)
    if sizes.keys() - {Use.OVERHEAD}:
        yield from limits.text(
            f"Usage {where}: {', '.join(map(_reason_text, sizes.most_common()))}"
        )


def _reason_text(reason: tuple[str, int]) -> str:
    use, size_bytes = reason
    return f"{rounded_size(size_bytes)} {use.replace('_', ' ')}"


def _usage_by_node(
    connected: Sequence[Fields], shares: Sequence[Fields]
) -> dict[str, Counter[str]]:
    """Each node's bytes by reason. Its own answer is more recent than the tracker's figures."""
    answered: dict[str, Counter[str]] = defaultdict(Counter)
    for share in shares:
        answered[share["node"]].update(share["usage"])
    return {each["node"]: Counter(each.get("usage", {})) for each in connected} | answered


def _ranked(usages: Mapping[str, Counter[str]], limits: Limits) -> list[str]:
    """The keys of those that keep most."""
    sizes = +Counter({key: kept_bytes(usage) for key, usage in usages.items()})
    return [key for key, _ in sizes.most_common(limits.ranked_max)]


def _ranking_row(name: str, usage: Counter[str], *details: object) -> Row:
    largest, *others = map(_reason_text, kept(usage))
    return Row([name, rounded_size(kept_bytes(usage)), largest, *details, next(iter(others), None)])


def _node_ranking(
    usages: Mapping[str, Counter[str]],
    shares: Sequence[Fields],
    nodes: Sequence[Fields],
    limits: Limits,
) -> Iterator[Line]:
    """The nodes with the most room that cannot be evicted. ``shares``: the largest first."""
    names, by_address = _node_names(nodes), {each["node"]: each for each in nodes}
    largest: dict[str, str] = {}
    for share in shares:
        if share["user"] and share["kept_bytes"]:
            reason = _reason_text(kept(share["usage"])[0])
            largest.setdefault(share["node"], f"{share['user']}: {reason}")

    rows = [
        _ranking_row(
            names[node], usages[node], largest.get(node), *_sizes(by_address[node], "free_bytes")
        )
        for node in _ranked(usages, limits)
    ]
    yield from limits.table(NODE_RANKING_COLUMNS, rows)


def _user_ranking(
    shares: Sequence[Fields], names: Mapping[str, str], limits: Limits
) -> Iterator[Line]:
    """The users with the most room that cannot be evicted. ``shares``: the largest first."""
    usages: dict[str, Counter[str]] = defaultdict(Counter)
    places: dict[str, list[str]] = defaultdict(list)
    for share in shares:
        if share["user"] and share["kept_bytes"]:
            usages[share["user"]].update(share["usage"])
            size = rounded_size(share["kept_bytes"])
            places[share["user"]].append(f"{names[share['node']]}: {size}")

    rows = [
        _ranking_row(user, usages[user], places[user][0], len(places[user]))
        for user in _ranked(usages, limits)
    ]
    yield from limits.table(USER_RANKING_COLUMNS, rows)


def _unranked(users: Fields, names: Mapping[str, str], limits: Limits) -> Iterator[Line]:
    """The lines on the nodes whose users are unknown."""
    if silent := users.get("silent"):
        shown = silent[: limits.rows_max]
        text = ", ".join(names[each["node"]] for each in shown)
        if len(shown) < len(silent):
            text += f" and {len(silent) - len(shown)} more"
        cause = f": {silent[0]['reason']}" if len(silent) == 1 else ""
        yield from limits.text(f"Cannot ask {text} about users{cause}", WARNING)
    if unasked := users.get("unasked"):
        yield from limits.text(f"No time was left to ask {_count(unasked, 'node')} about users")


# --- the site list --------------------------------------------------------------------------------

SITE_COLUMNS = (
    Column("listed path", left=True),
    Column("size"),
    Column("cached on"),
    Column("oldest check"),
    Column("files", optional=True),
    Column("not cached", optional=True),
    Column("number", optional=True),
)
SITE_NAMES_MAX = 8  # in one line about a reason, on a terminal


def _site_list(paths: Sequence[Fields], names: Mapping[str, str], limits: Limits) -> Iterator[Line]:
    """The table of the listed paths, and then the nodes that lack each, with their reasons."""
    numbered = sorted(enumerate(paths, 1), key=lambda item: not item[1]["gaps"])
    yield from limits.table(SITE_COLUMNS, [_site_row(*item) for item in numbered])

    lines = [line for _, path in numbered for line in _site_reasons(path, names, limits)]
    for text, style in lines[: limits.rows_max]:
        yield from limits.text(text, style)
    if hidden := len(lines) - len(lines[: limits.rows_max]):
        yield from limits.text(f"and {hidden} more; --all shows them")


def _site_row(number: int, path: Fields) -> Row:
    cached_on = f"{path['holders']} of {_count(path['nodes'], 'node')}"
    if failing := path["failing_holders"]:
        cached_on += f", {failing} failing"

    age_s = path["oldest_check_s"]
    cells = [
        path["path"],
        *_sizes(path, "size_bytes"),
        cached_on,
        None if age_s is None else f"{duration_text(age_s)} ago",
        path["files"],
        path["originals"] or None,
        number,
    ]
    return Row(cells, WARNING if path["gaps"] else "")


def _site_reasons(
    path: Fields, names: Mapping[str, str], limits: Limits
) -> Iterator[tuple[str, str]]:
    """A text and its style for each group of nodes that lack a path for the same problem.

    The reasons within a group may differ, for example in a size. The text then quotes the first
    node's.
    """
    groups: dict[tuple[str, bool, bool], list[Fields]] = {}
    for node in path["others"]:
        problem = node["reason"] if node["state"] == UNLISTED else node["state"]
        key = (problem, node["holds"], node["gap"])
        groups.setdefault(key, []).append(node)

    for (_, holds, is_gap), nodes in groups.items():
        shown = nodes if limits.rows_max is None else nodes[:SITE_NAMES_MAX]
        where = ", ".join(names.get(it["node"], it["node"]) for it in shown)
        if len(shown) < len(nodes):
            where += f" and {len(nodes) - len(shown)} more"
        if failing_s := max(node["failing_s"] or 0.0 for node in nodes):
            where += f", for {duration_text(failing_s)}"

        first = nodes[0]
        reason = first["reason"] or first["state"].replace("_", " ")
        if any(node["reason"] != first["reason"] for node in nodes):
            where += f"; on {names.get(first['node'], first['node'])}"

        what = "cannot be checked on" if holds else "is not on"
        if first["state"] == INCOMPLETE:
            what = "is incomplete on"
        yield f"{path['path']} {what} {where}: {reason}", WARNING if is_gap else ""

    if unnamed := sum(path["states"].values()) - len(path["others"]):
        states = ", ".join(f"{count} {state}" for state, count in path["states"].items())
        yield f"{path['path']}: {_count(unnamed, 'more node')} not named; in all {states}", ""


# --- file servers and transfers -------------------------------------------------------------------

CORRUPT_COLUMNS = (Column("sender of corrupt chunks", left=True), Column("reports"))
FILE_SERVER_COLUMNS = (
    Column("file server", left=True),
    Column("slots in use"),
    Column("waiting"),
    Column("read"),
    Column("writing", optional=True),
    Column("slots held by", left=True, optional=True),
)
DOWNLOAD_COLUMNS = (
    Column("download on this node", left=True),
    Column("size"),
    Column("done"),
    Column("from peers"),
    Column("from file server", optional=True),
    Column("waiting for", left=True, optional=True),
)
TORRENT_COLUMNS = (
    Column("transfer in the cluster", left=True),
    Column("size"),
    Column("read"),
    Column("nodes done"),
    Column("waiting for", left=True, optional=True),
)


def _file_server_row(server: Fields, names: Mapping[str, str]) -> Row:
    holders = dict.fromkeys(str(lease.get("node")) for lease in server.get("leases", []))
    cells = [
        server.get("name"),
        f"{server.get('slots_used', 0)}/{server.get('slots_max', 0)}",
        server.get("waiting"),
        *_sizes(server, "read_bytes"),
        server.get("writes"),
        ", ".join(names.get(each, each) for each in holders),
    ]
    return Row(cells)


def _transfers(node: Fields, torrents: Sequence[Fields], limits: Limits) -> Iterator[Line]:
    """The tables of this node's downloads and of the cluster's transfers.

    A directory has one row among the downloads, and its parts have none in either table.
    """
    directories = node.get("directory_downloads", [])
    parts = {version_id for each in directories for version_id in each["version_ids"]}
    files = [each for each in node.get("downloads", []) if each.get("version_id") not in parts]
    paths = {each.get("version_id"): each.get("path") for each in files}
    rows = [_download_row(_directory_name(each), each) for each in directories]
    rows += [
        _download_row(it.get("path") or it.get("version_id", "")[:ID_DIGITS], it) for it in files
    ]
    yield from limits.table(DOWNLOAD_COLUMNS, rows)
    rows = [_torrent_row(each, paths) for each in torrents if each.get("version_id") not in parts]
    yield from limits.table(TORRENT_COLUMNS, rows)


def _directory_name(directory: Fields) -> str:
    name = f"{directory['path'].rstrip('/')}/" if directory["path"] else "a directory"
    return f"{name} ({_count(directory['files'], 'file')})" if directory["files"] else name


def _download_row(name: str, download: Fields) -> Row:
    cells = [
        name,
        *_sizes(download, "size_bytes"),
        _percent(download.get("done_bytes", 0), download.get("size_bytes", 0)),
        *_sizes(download, "from_peers_bytes", "from_file_server_bytes"),
        download.get("waiting_for"),
    ]
    return Row(cells)


def _torrent_row(torrent: Fields, paths: Mapping[str, str]) -> Row:
    version_id, chunks = torrent.get("version_id", ""), torrent.get("chunk_count", 0)
    read = chunks - torrent.get("unread_chunks", 0) - torrent.get("leased_chunks", 0)
    cells = [
        paths.get(version_id) or version_id[:ID_DIGITS],
        *_sizes(torrent, "size_bytes"),
        _percent(max(read, 0), chunks),
        f"{torrent.get('complete', 0)}/{torrent.get('members', 0)}",
        "a slot" if torrent.get("waiting") else None,
    ]
    return Row(cells)


# --- status --tracker -----------------------------------------------------------------------------

STATISTICS_COLUMNS = (Column("statistic", left=True), Column("count"), Column("size"))
LEASE_COLUMNS = (
    Column("leases of file server", left=True),
    *map(Column, ("reads", "bytes read", "writes", "expired", "failed")),
)
WAIT_COLUMNS = (
    Column("waits for a slot of", left=True),
    *map(Column, ("count", "mean", "longest", "waiting now")),
)


def statistics_lines(statistics: Fields, limits: Limits) -> Iterator[Line]:
    """The tracker's statistics."""
    yield from limits.text(
        f"Since the tracker started {_clock_text(statistics['period_s'])} ago"
        f" ({_count(statistics['nodes'], 'node')} connected now):"
    )
    yield from _fallbacks("in the cluster", statistics, limits)
    yield from _evictions("in the cluster", statistics, limits)
    totals = [
        ["file requests", statistics["requests"], None],
        ["cache hits", statistics["hits"], *_sizes(statistics, "hit_bytes")],
        [
            "chunks from peers",
            statistics["from_peers_chunks"],
            *_sizes(statistics, "from_peers_bytes"),
        ],
        ["files with replicas now", statistics["files"], None],
        ["replicas now", statistics["replicas"], None],
        ["replicas per file, mean", f"{statistics['replicas_per_file_mean']:g}", None],
        ["replicas per file, max", statistics["replicas_per_file_max"], None],
    ]
    yield from limits.table(STATISTICS_COLUMNS, [Row(cells) for cells in totals])

    leases, waits = [], []
    for each in statistics["file_servers"]:
        name, counts = each["name"], map(each.get, ("writes", "ran_out", "failed"))
        leases.append(Row([name, each["reads"], *_sizes(each, "read_bytes"), *counts]))
        times = (f"{each[key]:.2f}s" for key in ("wait_mean_s", "wait_max_s"))
        waits.append(Row([name, each["waits"], *times, each["waiting"]]))
    yield from limits.table(LEASE_COLUMNS, leases)
    yield from limits.table(WAIT_COLUMNS, waits)


def _sizes(fields: Fields, *keys: str) -> Iterator[str]:
    return ("" if fields.get(key) is None else rounded_size(int(fields[key])) for key in keys)


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _percent(part: int, whole: int) -> str:
    return f"{100 * part // whole}%" if whole else ""


def _clock_text(duration_s: float) -> str:
    minutes, seconds = divmod(int(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{seconds:02}"
