"""Builds the dashboard's document from a view of the tracker: figures, history and warnings."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count, repeat

from swarmcache.engine.logic.node.session import HEARTBEAT_IDLE_S
from swarmcache.engine.logic.tracker.nodes import Node
from swarmcache.engine.logic.tracker.torrent_record import TorrentRecord
from swarmcache.engine.logic.tracker.view import TrackerView, has_gap, public_names
from swarmcache.engine.wire.status import SitePath
from swarmcache.tools.logic.document import (
    Alert,
    Document,
    FileServerRow,
    NodeCondition,
    NodeRow,
    SiteRow,
    Transfer,
)
from swarmcache.tools.logic.history import History, Step
from swarmcache.tools.logic.node_names import node_names
from swarmcache.tools.logic.version_order import version_order
from swarmcache.values.file_servers import metric_label
from swarmcache.values.ids import VersionId
from swarmcache.values.usage import Use

# A node counts as not responding after this long without a heartbeat.
OVERDUE_S = 1.5 * HEARTBEAT_IDLE_S
# Bytes by reason that trail their cache by this long are shown with their age.
USAGE_LIVE_S = 15.0

TRANSFERS_MAX = 6  # each costs a pass over its members
PERCENTS_MAX = 64  # the columns that fit a narrow screen

SUBJECTS_MAX = 5
# A lost node stays in the table for longer, but may have been switched off on purpose.
LOST_WARNING_S = 3600.0
# Longer than a turn of a write, so the queue is not merely rotating.
LONG_WAIT_S = 60.0

_USES = tuple(Use)  # an enum is slow to iterate over
_OF_CONDITION = {
    NodeCondition.LOST: (
        "lost in the last hour",
        "The daemon was stopped or killed, or its connection to the tracker broke.",
    ),
    NodeCondition.SILENT: (
        "not responding",
        "The daemon is suspended, or its node hangs, is off or has lost its network.",
    ),
    NodeCondition.DISK_FAILED: (
        "with a failed cache disk",
        "Run swarmcache doctor there, and repair or mount the disk.",
    ),
    NodeCondition.MOUNT_HANGS: (
        "with a hung mount",
        "Run swarmcache doctor for the file server. If many nodes hang, that server is down.",
    ),
    NodeCondition.DISK_FULL: (
        "with a full cache",
        "Run swarmcache status to see who has the room. Free some, or raise cache.max_usage.",
    ),
}


class Overview:
    """The dashboard's state for one tracker. ``wall_offset_s``: Unix time minus ``now_s``.

    ``show_paths``: the setting ``tracker.show_site_paths``.
    """

    def __init__(
        self,
        cluster: str,
        version: str,
        view: TrackerView,
        wall_offset_s: float,
        now_s: float,
        *,
        show_paths: bool = False,
    ) -> None:
        self._show_paths = show_paths
        self._cluster = cluster
        self._version = version
        self._wall_offset_s = wall_offset_s
        self._started_at_s = now_s + wall_offset_s
        self._history = History(view.statistics, self._started_at_s)
        self._transfers = Transfers()

    def record(self, view: TrackerView, now_s: float) -> None:
        """Extend the history. The cost does not depend on the number of nodes."""
        self._history.record(view.statistics, now_s + self._wall_offset_s)

    def describe(self, view: TrackerView, now_s: float) -> Document:
        """The whole document. The cost grows with the number of nodes."""
        self.record(view, now_s)
        at_s = now_s + self._wall_offset_s
        listed = view.site(now_s)
        nodes = list(self._nodes(view, len(listed), now_s))
        _name_as_in_status(nodes)
        file_servers = _file_servers(view)
        recent = self._history.recent()
        site = dict(zip(public_names(listed, show_paths=self._show_paths), listed, strict=True))
        return Document(
            cluster=self._cluster,
            version=self._version,
            at_s=at_s,
            started_at_s=self._started_at_s,
            periods=self._history.describe(),
            warnings=_current_warnings(view, nodes, file_servers, site, recent, now_s, at_s),
            file_servers=file_servers,
            transfers=self._transfers.describe(view),
            transfer_count=len(view.torrents),
            nodes=nodes,
            site=[_site_row(name, path) for name, path in site.items()],
        )

    def _nodes(self, view: TrackerView, listed_count: int, now_s: float) -> Iterator[NodeRow]:
        for node in view.nodes:
            if now_s > node.clock_at_s + OVERDUE_S:
                condition = NodeCondition.SILENT
            elif node.disks_lost:
                condition = NodeCondition.DISK_FAILED
            elif node.hung:
                condition = NodeCondition.MOUNT_HANGS
            elif node.disk_full:
                condition = NodeCondition.DISK_FULL
            elif has_gap(node, listed_count):
                condition = NodeCondition.SITE_GAP
            elif node.leases or view.torrents.of(node.address.node):
                condition = NodeCondition.TRANSFERRING
            else:
                condition = NodeCondition.IDLE
            yield self._row(node, condition, node.connected_s, now_s, is_connected=True)
        for node, lost_s in view.nodes.lost(now_s):
            was_silent = node.timed_out or lost_s > node.clock_at_s + OVERDUE_S
            is_recent = now_s < lost_s + LOST_WARNING_S
            condition = NodeCondition.SILENT if was_silent and is_recent else NodeCondition.LOST
            yield self._row(node, condition, lost_s, now_s, is_connected=False)

    def _row(
        self,
        node: Node,
        condition: NodeCondition,
        since_s: float,
        now_s: float,
        *,
        is_connected: bool,
    ) -> NodeRow:
        address, disk = node.address, node.disk
        return NodeRow(
            address.node,
            address.name,
            address.rack,
            node.version,
            condition,
            is_connected,
            int(since_s + self._wall_offset_s),
            disk.capacity_bytes,
            disk.free_bytes,
            disk.used_bytes,
            disk.file_count,
            disk.occupied_bytes,
            tuple(map(node.usage.get, _USES, repeat(0))) if node.usage else (),
            _usage_age_s(node, now_s),
        )


def _usage_age_s(node: Node, now_s: float) -> int:
    """See ``NodeRow``. Figures do not age while heartbeats say that the cache is unchanged."""
    silent_s = now_s - node.clock_at_s
    if node.usage_age_s is None:
        return int(silent_s) if silent_s > OVERDUE_S else 0
    age_s = node.usage_age_s + silent_s
    return int(age_s) if age_s >= USAGE_LIVE_S else 0


def _name_as_in_status(rows: list[NodeRow]) -> None:
    """Replace the host name of each row with the node's name."""
    names = node_names({row.address: row.name for row in rows})
    for row in rows:
        row.name = names[row.address]


def _site_row(name: str, path: SitePath) -> SiteRow:
    """The figures of a listed path, without the nodes' reasons, which may name files."""
    return SiteRow(
        name,
        path["size_bytes"],
        path["nodes"],
        path["holders"],
        path["gaps"],
        path["oldest_check_s"],
        path["states"],
    )


def _file_servers(view: TrackerView) -> list[FileServerRow]:
    """The file servers under their names in the metrics, which sum the mounts of users."""
    rows: dict[str, FileServerRow] = {}
    for report in view.statistics["file_servers"]:
        ledger, label = view.servers[report["name"]].ledger, metric_label(report["name"])
        row = rows.setdefault(label, FileServerRow(label))
        row.slots_max += ledger.slots_max
        row.slots_used += len(ledger.leases)
        row.waiting += report["waiting"]
        row.waiting_longest_s = max(row.waiting_longest_s, report["waiting_longest_s"])
        row.read_bytes += report["read_bytes"]
    # By label, because the place of a user's mount among the others would hint at its name.
    return [rows[label] for label in sorted(rows)]


class Transfers:
    """The running transfers, with the progress that their members report in heartbeats.

    They go by number: a version id would let a viewer confirm a guessed path.
    """

    def __init__(self) -> None:
        self._numbers: dict[VersionId, int] = {}
        self._next_number = count(1)

    def describe(self, view: TrackerView) -> list[Transfer]:
        """The transfers that move the most bytes, in the order in which they were first shown."""
        self._numbers = {key: n for key, n in self._numbers.items() if view.torrents.get(key)}
        transfers = []
        for torrent in heapq.nlargest(TRANSFERS_MAX, view.torrents, key=_volume_bytes):
            if torrent.version_id not in self._numbers:
                self._numbers[torrent.version_id] = next(self._next_number)
            transfers.append(_transfer_row(self._numbers[torrent.version_id], torrent, view))
        return sorted(transfers, key=lambda transfer: transfer.number)


def _volume_bytes(torrent: TorrentRecord) -> int:
    return torrent.layout.size_bytes * len(torrent.members)


def _transfer_row(number: int, torrent: TorrentRecord, view: TrackerView) -> Transfer:
    nodes, version_id = view.nodes, torrent.version_id
    reported = (
        100 if member.complete else nodes[name].percent_of(version_id)
        for name, member in torrent.members.items()
    )
    percents = sorted([percent for percent in reported if percent is not None], reverse=True)
    return Transfer(
        number=number,
        file_server=metric_label(torrent.file_server),
        size_bytes=torrent.layout.size_bytes,
        waits_for_slot=_waits_for_slot(torrent, view),
        nodes=len(torrent.members),
        complete=len(torrent.members) - torrent.downloading,
        unreported=len(torrent.members) - len(percents),
        percents=_quantiles(percents),
        done_percent=sum(percents) // len(percents) if percents else None,
    )


def _waits_for_slot(torrent: TorrentRecord, view: TrackerView) -> bool:
    """Whether it needs a slot, and other transfers hold them all."""
    if not torrent.needs_slot:
        return False
    ledger = view.servers[torrent.file_server].ledger
    return not ledger.free and all(
        lease.ticket != torrent.version_id for lease in ledger.leases.values()
    )


def _quantiles(values: list[int]) -> list[int]:
    """At most ``PERCENTS_MAX`` evenly spaced values, with the first and the last."""
    if len(values) <= PERCENTS_MAX:
        return values
    last = len(values) - 1
    return [values[last * index // (PERCENTS_MAX - 1)] for index in range(PERCENTS_MAX)]


def _current_warnings(
    view: TrackerView,
    nodes: Sequence[NodeRow],
    file_servers: Sequence[FileServerRow],
    site: Mapping[str, SitePath],
    recent: Step,
    now_s: float,
    at_s: float,
) -> list[Alert]:
    """All warnings, the severe ones first.

    ``site``: the listed paths, by their public names. ``recent``: the counters of the last five
    minutes. ``at_s``: ``now_s`` as Unix time.

    The texts are made here from counts and from the names of nodes and file servers. No error
    message of a node is passed on, because it might contain a path.
    """
    found = [
        *_of_conditions(nodes, at_s),
        *_of_tracker(view, now_s),
        *_of_site(site),
        *_of_recent(recent),
        *_of_file_servers(file_servers),
        *_of_versions(nodes),
    ]
    return sorted(found, key=lambda alert: not alert.severe)


def _of_conditions(nodes: Sequence[NodeRow], at_s: float) -> Iterator[Alert]:
    names: dict[NodeCondition, list[str]] = {condition: [] for condition in _OF_CONDITION}
    for row in nodes:
        if row.condition in names and (
            row.condition is not NodeCondition.LOST or at_s < row.since_at_s + LOST_WARNING_S
        ):
            names[row.condition].append(row.name)
    for condition, (what, advice) in _OF_CONDITION.items():
        if names[condition]:
            alert = _about(names[condition], "node", what, advice, severe=True)
            alert.condition = condition
            yield alert


def _of_tracker(view: TrackerView, now_s: float) -> Iterator[Alert]:
    if rejected := [address for address, _ in view.nodes.rejected(now_s)]:
        advice = "A duplicate address or another protocol version: swarmcache doctor says which."
        yield _about(rejected, "daemon", "rejected by the tracker", advice, severe=True)
    if view.corrupt:
        what = "reported for corrupt chunks since the tracker started"
        advice = "The chunks were discarded. If this recurs, check memory and disks."
        yield _about(view.corrupt, "node", what, advice)


def _of_site(site: Mapping[str, SitePath]) -> Iterator[Alert]:
    if names := [name for name, path in site.items() if path["gaps"]]:
        advice = "Run swarmcache status for the nodes and their reasons."
        yield _about(names, "listed path", "missing or unchecked on some nodes", advice)


def _of_recent(recent: Step) -> Iterator[Alert]:
    if fallbacks := recent.fallbacks.total():
        yield Alert(
            f"{_counted(fallbacks, 'fallback')} in the last 5 minutes",
            "Jobs read the original path, outside the slot limit.",
        )
    if expired := recent.counters["expired_leases"]:
        yield Alert(
            f"{_counted(expired, 'lease')} expired in the last 5 minutes",
            "A node was lost while it held a slot, or its mount hung.",
        )


def _of_file_servers(file_servers: Sequence[FileServerRow]) -> Iterator[Alert]:
    if names := [row.name for row in file_servers if row.waiting_longest_s > LONG_WAIT_S]:
        advice = "Raise slots_max if the file server can take more."
        yield _about(names, "file server", "with a wait of over a minute for a slot", advice)


def _of_versions(nodes: Sequence[NodeRow]) -> Iterator[Alert]:
    connected = [row for row in nodes if row.is_connected]
    versions = Counter(row.version for row in connected)
    if len(versions) > 1:
        # The most common version; of several, the newest.
        usual = max(versions, key=lambda version: (versions[version], version_order(version)))
        names = [row.name for row in connected if row.version != usual]
        advice = "Install the same version everywhere; the versions work together until then."
        yield _about(names, "node", "with a different version", advice)


def _about(
    names: Collection[str], noun: str, what: str, advice: str, *, severe: bool = False
) -> Alert:
    """An alert titled "COUNT NOUNs WHAT", which lists the first few names."""
    title = f"{_counted(len(names), noun)} {what}"
    return Alert(title, advice, heapq.nsmallest(SUBJECTS_MAX, names), len(names), severe)


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
