"""The Prometheus endpoint, ``GET /metrics``.

It is unauthenticated, so it has its own address and is off by default. It exposes only totals per
process, file server and disk, and names no source, user or job, unless the admin allows the paths
of the site list.

The help texts are also those of ``docs/reference/metrics.md``, which
``python -m tests.support.reference`` writes.

Import this module only when metrics are enabled: the library doubles a daemon's start-up time.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, cast

from aiohttp import web
from prometheus_client import ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from swarmcache.engine.logic.tracker.view import public_names
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.wire.status import Cluster, Directory, Evictions, Histogram, Node, SitePath
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.system.service.logs import announce
from swarmcache.system.version import software_version
from swarmcache.values.escapes import escape_controls
from swarmcache.values.file_servers import metric_label
from swarmcache.values.units import HostPort
from swarmcache.values.usage import Use

Describe = Callable[[], Iterable[Metric]]

# How long collected metrics are cached. Collecting blocks the event loop for 0.1 s on a tracker
# with 10,000 nodes, so a few hundred concurrent scrapes would otherwise make leases expire.
CACHE_S = 1.0


class _CachedCollector(Collector):
    """A server's metrics and those of its process, at most ``CACHE_S`` old."""

    def __init__(self, describe: Describe) -> None:
        self._describe = describe
        self._process = ProcessCollector(registry=None)
        self._metrics: list[Metric] = []
        self._expires_s = -math.inf

    def collect(self) -> Iterator[Metric]:
        if now_s() >= self._expires_s:
            self._metrics = list(self._collect())
            self._expires_s = now_s() + CACHE_S
        return iter(self._metrics)

    def _collect(self) -> Iterator[Metric]:
        yield _gauge("build_info", "The swarmcache version.", 1, version=software_version())
        yield from self._process.collect()
        yield from self._describe()


@asynccontextmanager
async def serving_metrics(
    server: str, listen: HostPort, describe: Describe, routes: Iterable[web.RouteDef] = ()
) -> AsyncIterator[str]:
    """Serve the metrics that ``describe`` returns, and yield the URL. Raises OSError.

    ``describe`` runs in the event loop. ``server`` names the process in the line on stderr that
    announces the URL. ``routes`` are served at the same address.
    """
    collector = _CachedCollector(describe)

    async def handle(request: web.Request) -> web.Response:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        try:
            body = encode(collector)
        except LocalError as error:
            return web.Response(status=503, text=f"{error}\n")
        response = web.Response(body=body, headers={"Content-Type": content_type})
        response.force_close()  # unauthenticated connections must not stay open
        return response

    application = web.Application()
    application.router.add_get("/metrics", handle)
    application.add_routes(routes)
    async with serving_http(application, listen) as address:
        url = f"http://{address}/metrics"
        announce(f"{server} metrics at {url}")
        yield url


def daemon_metrics(document: Mapping[str, Any]) -> Iterator[Metric]:
    """The metrics for ``Daemon.status``."""
    status = cast(Node, document)
    totals = status["totals"]
    gossip = status["gossip"]
    yield _gauge(
        "tracker_connected",
        "1 while the daemon is connected to the configured tracker. Otherwise 0, even if "
        "some daemon has taken over the tracker's role.",
        status["tracker_connected"],
    )
    text = "Files requested by local clients. The checks of the site list do not count."
    yield _counter("requests", text, totals["requests"])
    text = "Requests that were cache hits. A directory counts once, and a prefetch not at all."
    yield _counter("hits", text, totals["hits"])
    text = "Size of the cache hits, and of the cached large files in directories that were no hit."
    yield _counter("hit_bytes", text, status["hit_bytes"])
    yield _by_reason("fallbacks", "Original paths that jobs got.", status["fallbacks"])
    yield _get_durations(status["get_durations"])
    yield from _evictions("", status["evictions"])
    yield _counter(
        "peer_received_bytes", "Bytes received from peers.", sum(status["received_bytes"].values())
    )
    text = "Bytes sent to peers, without those of a request that was broken off."
    yield _counter("peer_sent_bytes", text, status["uploaded_bytes"])
    yield _counter("file_server_read_bytes", "Bytes read from file servers.", status["read_bytes"])
    yield _connections("connections", status["connections"])
    yield _gauge("downloads", "Files being downloaded.", len(status["downloads"]))
    yield _gauge("uploads", "Chunks being uploaded.", status["uploads"])
    yield _gauge(
        "distrusted_peers",
        "Peers that sent a corrupt chunk in the last ten minutes.",
        sum(peer["distrusted"] for peer in status["peers"]),
    )
    if gossip is not None:
        text = "Other nodes that are alive. Absent if gossip is turned off."
        yield _gauge("live_nodes", text, gossip["others"])
        text = "Gossip datagrams rejected. Absent if gossip is turned off."
        yield _by_reason("gossip_datagrams_refused", text, gossip["refused"])
    yield from _disks(status["directories"])
    text = "Bytes in the cache directories, by the reason for which they are there."
    yield _usage("usage_bytes", text, [status["usage"]])


def _get_durations(durations: Mapping[str, Histogram]) -> Metric:
    text = (
        "Time from the request for a file or directory to the daemon's answer. The outcome "
        "is hit, miss or fallback."
    )
    family = HistogramMetricFamily("swarmcache_get_duration_seconds", text, labels=["outcome"])
    for outcome, each in durations.items():
        family.add_metric([outcome], _buckets(each), each["sum_s"])
    return family


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    bounds = [*map(str, histogram["bounds_s"]), "+Inf"]
    return list(zip(bounds, histogram["counts"], strict=True))


def _evictions(prefix: str, evictions: Evictions) -> Iterator[Metric]:
    yield _counter(f"{prefix}evictions", "Copies evicted for space.", evictions["count"])
    text = "Size of the copies evicted for space."
    yield _counter(f"{prefix}evicted_bytes", text, evictions["evicted_bytes"])
    text = "An estimate of the unchanged bytes that were fetched again after their eviction."
    yield _counter(f"{prefix}refetched_bytes", text, evictions["refetched_bytes"])
    yield HistogramMetricFamily(
        f"swarmcache_{prefix}eviction_age_seconds",
        "Time from the last use of a copy to its eviction.",
        buckets=_buckets(evictions["ages"]),
        sum_value=evictions["ages"]["sum_s"],
    )


def _disks(directories: Sequence[Directory]) -> Iterator[Metric]:
    for field, (name, text) in {
        "capacity_bytes": ("capacity_bytes", "Size of the disk."),
        "free_bytes": ("free_bytes", "Free space on the disk."),
        "used_bytes": ("used_bytes", "Space used by the cache, including reservations."),
        "file_count": ("files", "Cached files, without those of up to 1 MiB in directories."),
    }.items():
        yield _labelled(
            GaugeMetricFamily,
            f"disk_{name}",
            text,
            ["directory"],
            [([each["path"]], _number(each["disk"], field)) for each in directories],
        )
    yield _labelled(
        GaugeMetricFamily,
        "disk_lost",
        "Whether the cache directory is disabled because its disk failed, is missing or hangs.",
        ["directory"],
        [([each["path"]], bool(each["lost"])) for each in directories],
    )


def _usage(name: str, text: str, usages: Sequence[Mapping[str, int]]) -> Metric:
    """The sum of some nodes' usage, with a sample for each reason even if there is no node."""
    rows = [([use], sum(usage.get(use, 0) for usage in usages)) for use in Use]
    return _labelled(GaugeMetricFamily, name, text, ["reason"], rows)


def tracker_metrics(document: Mapping[str, Any], *, show_paths: bool = False) -> Iterator[Metric]:
    """The metrics for ``TrackerState.status``. ``show_paths``: ``tracker.show_site_paths``."""
    status = cast(Cluster, document)
    statistics = status["statistics"]
    yield _gauge("nodes", "Nodes that are connected.", len(status["nodes"]))
    plain = sum(not node.get("encrypted") for node in status["nodes"])
    yield _gauge("plain_nodes", "Nodes whose connection to the tracker is not encrypted.", plain)
    lost = sum(bool(node["disks_lost"]) for node in status["nodes"])
    yield _gauge("lost_disk_nodes", "Nodes with a cache directory that is out of use.", lost)
    full = sum(node["disk_full"] for node in status["nodes"])
    yield _gauge("full_disk_nodes", "Nodes whose cache can make no room.", full)
    text = "The sum of swarmcache_usage_bytes of the connected nodes."
    yield _usage("cluster_usage_bytes", text, [node["usage"] for node in status["nodes"]])
    yield from _site(status["site"], show_paths=show_paths)
    yield _connections("tracker_connections", status.get("connections", {}))
    yield _gauge("files", "File versions with at least one replica.", statistics["files"])
    yield _gauge("replicas", "Replicas on all nodes.", statistics["replicas"])
    text = "File versions being downloaded. Files that travel together count as one."
    yield _gauge("swarms", text, len(status["swarms"]))
    yield _gauge("corrupt_nodes", "Nodes reported for corrupt chunks.", len(status["corrupt"]))
    text = (
        "Nodes that the tracker rejects: they use another node's address, their protocol is"
        " too old, or their cluster.encryption conflicts with the tracker's."
    )
    yield _gauge("turned_away_nodes", text, len(status["turned_away"]))
    for field, text in {
        "requests": "Files requested by clients on all nodes.",
        "hits": "Requests that were cache hits, on all nodes.",
        "hit_bytes": "The sum of swarmcache_hit_bytes_total of all nodes.",
        "from_peers_bytes": "Bytes transferred between nodes.",
    }.items():
        yield _counter(f"cluster_{field}", text, _number(statistics, field))
    yield _by_reason(
        "cluster_fallbacks", "Original paths that jobs got on all nodes.", statistics["fallbacks"]
    )
    yield from _evictions("cluster_", statistics["evictions"])
    for field, text in {
        "slots_max": "The limit on concurrent transfers with the file server.",
        "slots_used": "Slots in use.",
        "waiting": "Downloads and writes queued for a slot. A download of many nodes counts once.",
    }.items():
        yield _of_servers(GaugeMetricFamily, field, text, status["file_servers"], field)
    hung = [{"name": it["name"], "nodes": len(it["hung"])} for it in status["file_servers"]]
    text = "Nodes whose mount of the file server hangs."
    yield _of_servers(GaugeMetricFamily, "hung_nodes", text, hung, "nodes")
    for field, (name, text) in {
        "reads": ("read_leases", "Read leases granted."),
        "read_bytes": ("read_bytes", "Bytes read under leases."),
        "writes": ("write_leases", "Write leases granted."),
        "ran_out": ("leases_ran_out", "Leases that expired because the holder was lost or hung."),
        "failed": ("leases_failed", "Leases that ended with an error."),
        "waits": ("waits", "Waits for a slot that ended with a grant."),
        "wait_s": ("wait_seconds", "Total duration of the waits for a slot."),
    }.items():
        servers = statistics["file_servers"]
        yield _of_servers(CounterMetricFamily, name, text, servers, field)


def _site(paths: Sequence[SitePath], *, show_paths: bool) -> Iterator[Metric]:
    named: list[tuple[str, Mapping[str, Any]]]
    named = list(zip(public_names(paths, show_paths=show_paths), paths, strict=True))
    for field, (name, text) in {
        "size_bytes": ("size_bytes", "Size of a path of the site list, if a node has it."),
        "nodes": ("nodes", "Nodes that should have the path: connected, or lost within 24 hours."),
        "holders": ("holders", "Nodes that have a complete, pinned copy of the path."),
        "gaps": ("gap_nodes", "Nodes that do not list the path, or whose checks of it fail."),
        "oldest_check_s": ("oldest_check_age_seconds", "Age of the oldest check of a copy."),
    }.items():
        rows = [([label], path[field]) for label, path in named if path[field] is not None]
        yield _labelled(GaugeMetricFamily, f"site_{name}", text, ["path"], rows)


def _number(row: Mapping[str, Any], field: str) -> float:
    value: float = row[field]
    return value


def _of_servers(
    family: type[CounterMetricFamily | GaugeMetricFamily],
    name: str,
    text: str,
    servers: Sequence[Mapping[str, Any]],
    field: str,
) -> Metric:
    """A metric with one ``field`` of each file server. Servers that share a label are added up."""
    sums: dict[str, float] = {}
    for server in servers:
        label = metric_label(server["name"])
        sums[label] = sums.get(label, 0) + _number(server, field)
    rows = [([label], value) for label, value in sums.items()]
    return _labelled(family, f"file_server_{name}", text, ["file_server"], rows)


def _labelled(
    family: type[CounterMetricFamily | GaugeMetricFamily],
    name: str,
    text: str,
    labels: Sequence[str],
    rows: Iterable[tuple[Sequence[str], float]],
) -> Metric:
    """A metric with a sample for each row, which has the labels' values and the number."""
    made = family(f"swarmcache_{name}", text, labels=labels)
    for values, value in rows:
        made.add_metric(list(map(escape_controls, values)), value)
    return made


def _by_reason(name: str, text: str, counts: Mapping[str, int]) -> Metric:
    rows = [([reason], count) for reason, count in counts.items()]
    return _labelled(CounterMetricFamily, name, text, ["reason"], rows)


def _connections(name: str, counts: Mapping[str, int]) -> Metric:
    text = "Authenticated connections: encrypted, plain, or refused for their encryption."
    rows = [([kind], count) for kind, count in counts.items()]
    return _labelled(CounterMetricFamily, name, text, ["kind"], rows)


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(f"swarmcache_{name}", text, value=value)


def _gauge(name: str, text: str, value: float, **labels: str) -> Metric:
    return _labelled(GaugeMetricFamily, name, text, list(labels), [(list(labels.values()), value)])
