"""Makes docs/reference/metrics.md from the metrics' help texts and the alert rules."""

import re
from collections.abc import Iterable
from importlib.resources import files
from typing import Any, Literal, get_args, get_origin, is_typeddict

from prometheus_client.core import Metric

from swarmcache.engine.net.metrics import daemon_metrics, tracker_metrics
from swarmcache.engine.wire.status import Cluster, Histogram, Node
from swarmcache.errors import REASON_CODES
from swarmcache.values.usage import Use
from tests.support.json_reference import keys_of

MONITORING = files("swarmcache.tools.monitoring")
HEAD = """# Metrics

<!-- Generated from swarmcache/engine/net/metrics.py and swarmcache/tools/monitoring/:
python -m tests.support.reference -->

```toml
[daemon]
metrics = "0.0.0.0:9380"

[tracker]
metrics = "0.0.0.0:9381"
```

With these [settings](settings.md), daemons and tracker serve the Prometheus or OpenMetrics text
format:

```console
$ curl -s head:9381/metrics | grep '^swarmcache_nodes'
swarmcache_nodes 2.0
```

The request needs no authentication, and the answer names no file, user or job, unless
`tracker.show_site_paths` is set. Without `cluster.secret_file`, the addresses must be on loopback.

Daemons and tracker both export `swarmcache_build_info`, with the label `version`, and the usual
`process_*` metrics. The endpoint is always plain HTTP.

## Prometheus and Grafana

The package contains a scrape configuration, [alert rules](#alerts) and a Grafana dashboard:

```bash
swarmcache monitoring prometheus > prometheus.yml      # or merge it into yours
swarmcache monitoring alerts > swarmcache-alerts.yml   # in the same directory
swarmcache monitoring grafana > swarmcache.json        # Dashboards > New > Import
```

Replace the host names in the scrape configuration. Keep the job names, which the rules and the
dashboard use:
"""
DASHBOARD = """\
The dashboard has a variable for the data source, and shows one cluster. Its last row needs the
daemons' metrics; the rest works if you scrape only the tracker.
"""
DAEMON_NOTES = """\
The label `directory` is the cache's directory on each disk. The tracker has a
`swarmcache_file_server_read_bytes_total` too, so the
[supplied Prometheus configuration](#prometheus-and-grafana) renames that of the daemons.
"""
TRACKER_NOTES = """\
The label `path` names a path of the [site list](../administration/site-copies.md). It is `path 1`,
`path 2` and so on, or with `tracker.show_site_paths` the path itself. The numbers follow the
order of `site.paths`, so they can shift when the list changes. If the nodes' lists differ, the one
that most nodes have comes first.

A *lease* is the grant of a [slot](../concepts/how-it-works.md#3-the-nodes-exchange-chunks) for a
limited time.

The label `file_server` is the [file server's name](file-systems.md#which-mounts-share-slots), such
as `nfs01:/export`. All FUSE mounts that users have made share the value `user mounts`. If each user
has an export, such as `nfs01:/ann`, the label reveals user names. To avoid that, add a section
`[file_servers."nfs01:/"]` to the settings, which makes all exports of that host one file server.
"""
USAGE = """## Usage

`swarmcache_usage_bytes` and `swarmcache_cluster_usage_bytes` count each byte of a cache under one
`reason`: the first of these that applies. All but `idle` and `overhead` are room that
[cannot be evicted](../administration/disk-space.md#which-copies-are-evicted).
"""
USES = {
    Use.PINNED: "Copies that a user or the site list has pinned",
    Use.CLAIMED: "Copies that a running job has got",
    Use.HELD: "Copies that a Python program holds",
    Use.IN_USE: "Copies that a process has open, or that a request works on",
    Use.YOUNG: "Copies that were used within `cache.min_age`",
    Use.JOB_TREES: "What only the trees of `run --data` have, and the files of killed jobs",
    Use.ADDED: "Files that jobs have written among the copies",
    Use.UNFINISHED: "Running downloads, with the room that they have reserved",
    Use.OUTPUTS: "The outputs of `cf -d`",
    Use.IDLE: "All that may be evicted",
    Use.OVERHEAD: "The index, directories and links",
}
EVICTIONS_AND_FALLBACKS = """## Evictions

The eviction metrics count copies that were removed to make room for others. They show [whether the
cache disks are too small](../administration/disk-space.md#are-the-disks-too-small).

`swarmcache status --json` has [the same figures](json.md#evictions), for this node in
`node.evictions` and for all nodes in `cluster.statistics.evictions`.

A file or an unpacked archive counts as one eviction. A directory counts one for each large file,
and one for all its small files. What is removed by a command, for `cache.max_age` or
`cache.max_usage_per_user`, or as outdated does not count.

## Fallbacks

`swarmcache status --json` counts the [fallbacks](../concepts/how-it-works.md#when-something-fails)
too, in `node.fallbacks` and `cluster.statistics.fallbacks`. The label `reason` has these values:
"""
REASONS = {
    "no_space": (
        "The copy does not fit within `cache.max_usage` and `cache.min_free`, or the disk is "
        "full. A `run --mount` whose inputs fit only in part counts too"
    ),
    "user_limit": "The user has reached `cache.max_usage_per_user`",
    "disk_failed": "A cache disk hangs, or an operation on it failed",
    "timeout": "The caller's timeout expired",
    "stalled": (
        "A [wait](../concepts/slow-servers.md#how-long-a-request-waits) for peers reached its limit"
    ),
    "no_tracker": "A wait for a missing or silent tracker reached its limit",
    "file_server_hangs": "A wait for the file server reached its limit",
    "source_changed": "The source kept changing",
    "source_failed": "The file server returned an error",
    "uncacheable": (
        "The path cannot be cached as requested, such as a file in `/proc`, or `env` of a "
        "directory that is not an environment"
    ),
    "copy_unusable": (
        "There is a copy, but the job cannot use it. For example, its container does not see "
        "the cache directory, or the paths in a Python environment cannot be rewritten for the "
        "copy"
    ),
    "overloaded": (
        "The user or the node has too many downloads, connections, open files or threads"
    ),
    "daemon_failed": (
        "The daemon hung, was restarted during the request, or had an internal error"
    ),
    "protocol_mismatch": (
        "A client has another [protocol number](../administration/upgrading.md). Each of its"
        " connections counts, and the daemon's log names its user"
    ),
    "other": ("Anything else, including reasons that only a newer version of swarmcache knows"),
}
FALLBACK_NOTES = """\
A file, a directory or an environment counts once, and so does each file of a bundle. A missing path
or an archive that cannot be unpacked is an error, and does not count.

No metric counts the fallbacks of a client that cannot connect to the daemon. If the daemon is down,
the alerts `SwarmcacheDaemonDown` and `SwarmcacheNodesLost` show that. Otherwise only the job can
tell: `get --strict` fails, and in Python the result of `Client.get` has `reason_code ==
"no_daemon"`.
"""
ALERT_NOTES = """\
The alerts of the group `swarmcache-daemon` need the daemons' metrics. If you scrape those,
`SwarmcacheNodeDisksLost` only repeats `SwarmcacheDiskLost`. If your scheduler powers idle nodes
down, remove `SwarmcacheNodesLost` and restrict `SwarmcacheDaemonDown` to nodes that are up.
"""


def metrics_page() -> str:
    reasons = [(f"`{code}`", REASONS[code]) for code in REASON_CODES]
    return "\n".join(
        [
            HEAD,
            f"```yaml\n{(MONITORING / 'prometheus.yml').read_text()}```\n",
            DASHBOARD,
            "## Daemon\n",
            _metrics_table(daemon_metrics(_example(Node))),
            DAEMON_NOTES,
            "## Tracker\n",
            _metrics_table(tracker_metrics(_example(Cluster))),
            TRACKER_NOTES,
            USAGE,
            _table(("`reason`", "meaning"), [(f"`{use}`", USES[use]) for use in Use]),
            EVICTIONS_AND_FALLBACKS,
            _table(("`reason`", "meaning"), reasons),
            FALLBACK_NOTES,
            "## Alerts\n",
            _alerts_table(),
            ALERT_NOTES,
        ]
    )


def _example(hint: Any) -> Any:
    """A value of a type, with one item in each list and map, so that each metric has a sample."""
    origin, arguments = get_origin(hint), get_args(hint)
    if hint is Histogram:
        return Histogram(bounds_s=[], counts=[0], sum_s=0.0)
    if is_typeddict(hint):
        return {name: _example(key.hint) for name, key in keys_of(hint).items()}
    if origin is list:
        return [_example(arguments[0])]
    if origin is dict:
        return {_example(arguments[0]): _example(arguments[1])}
    if origin is Literal:
        return arguments[0]
    return _example(arguments[0]) if arguments else hint()  # of a union, the first alternative


def _metrics_table(metrics: Iterable[Metric]) -> str:
    rows = []
    for metric in metrics:
        name = f"{metric.name}_total" if metric.type == "counter" else metric.name
        labels = ", ".join(f"`{label}`" for label in metric.samples[0].labels if label != "le")
        rows.append((f"`{name}`", metric.type, labels, metric.documentation))
    return _table(("metric", "type", "labels", "meaning"), rows)


def _alerts_table() -> str:
    rows = []
    for group in (MONITORING / "alerts.yml").read_text().split("- name: ")[1:]:
        for rule in group.split("- alert: ")[1:]:
            fields = dict(re.findall(r"(?m)^ +(for|summary): (.*)", rule))
            summary = fields["summary"].strip('"').replace("{{ $value }}", "N")
            summary = re.sub(r"{{ \$labels\.(\w+) }}", lambda label: label[1].upper(), summary)
            names = f"`{rule.split()[0]}`", f"`{group.split()[0]}`"
            rows.append((*names, summary, fields.get("for", "at once")))
    return _table(("alert", "group", "summary", "fires after"), rows)


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [head, ("---",) * len(head), *rows])
