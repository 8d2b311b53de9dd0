"""The dashboard's warnings: what an admin should look at now.

Their texts are made here from counts and from the names of nodes and file servers. No error message
of a node is passed on, because it might contain a path.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from swarmcache.engine.logic.tracker.view import TrackerView
from swarmcache.engine.wire.status import SitePath
from swarmcache.tools.logic.document import Alert, FileServerRow, NodeCondition, NodeRow
from swarmcache.tools.logic.history import Step
from swarmcache.tools.logic.version_order import version_order

SUBJECTS_MAX = 5
# A lost node stays in the table for longer, but may have been switched off on purpose.
LOST_WARNING_S = 3600.0
# Longer than a turn of a write, so the queue is not merely rotating.
LONG_WAIT_S = 60.0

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
        "Free space on the disk, remove pins, or raise cache.max_usage.",
    ),
}


def current_warnings(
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
