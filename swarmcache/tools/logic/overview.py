"""Builds the dashboard's document from a view of the tracker, and keeps its history."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator
from itertools import count

from swarmcache.engine.logic.node.session import HEARTBEAT_IDLE_S
from swarmcache.engine.logic.tracker.nodes import Node
from swarmcache.engine.logic.tracker.torrent_record import Torrent
from swarmcache.engine.logic.tracker.view import TrackerView, has_gap, public_names
from swarmcache.engine.wire.status import SitePath
from swarmcache.tools.logic.document import (
    Document,
    FileServerRow,
    NodeCondition,
    NodeRow,
    SiteRow,
    Transfer,
)
from swarmcache.tools.logic.history import History
from swarmcache.tools.logic.warnings import LOST_WARNING_S, current_warnings
from swarmcache.values.file_servers import metric_label
from swarmcache.values.ids import VersionId

# A node counts as not responding after this long without a heartbeat.
OVERDUE_S = 1.5 * HEARTBEAT_IDLE_S

TRANSFERS_MAX = 6  # each costs a pass over its members
PERCENTS_MAX = 64  # the columns that fit a narrow screen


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
        _tell_apart(nodes)
        file_servers = _file_servers(view)
        recent = self._history.recent()
        site = dict(zip(public_names(listed, show_paths=self._show_paths), listed, strict=True))
        return Document(
            cluster=self._cluster,
            version=self._version,
            at_s=at_s,
            started_at_s=self._started_at_s,
            periods=self._history.describe(),
            warnings=current_warnings(view, nodes, file_servers, site, recent, now_s, at_s),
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
            yield self._row(node, condition, node.connected_s, is_connected=True)
        for node, lost_s in view.nodes.lost(now_s):
            was_silent = node.timed_out or lost_s > node.clock_at_s + OVERDUE_S
            is_recent = now_s < lost_s + LOST_WARNING_S
            condition = NodeCondition.SILENT if was_silent and is_recent else NodeCondition.LOST
            yield self._row(node, condition, lost_s, is_connected=False)

    def _row(
        self, node: Node, condition: NodeCondition, since_s: float, *, is_connected: bool
    ) -> NodeRow:
        address, disk = node.address, node.disk
        return NodeRow(
            address.node,
            address.name or address.node,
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
        )


def _tell_apart(rows: list[NodeRow]) -> None:
    """Add the address to each name that several daemons have, such as those of one host."""
    counts = Counter(row.name for row in rows)
    for row in rows:
        if counts[row.name] > 1:
            row.name = f"{row.name} ({row.address})"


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


def _volume_bytes(torrent: Torrent) -> int:
    return torrent.layout.size_bytes * len(torrent.members)


def _transfer_row(number: int, torrent: Torrent, view: TrackerView) -> Transfer:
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


def _waits_for_slot(torrent: Torrent, view: TrackerView) -> bool:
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
