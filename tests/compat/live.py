"""Collects JSON keys, metrics and HTTP routes from a tracker and two daemons."""

import http.client
import json
import os
import re
import socket
import sys
import tarfile
from contextlib import closing, contextmanager

from msgspec import inspect
from prometheus_client.parser import text_string_to_metric_families

import swarmcache
from tests.compat import adapter, processes
from tests.compat.interfaces import key_paths, present

ROUTES = {
    "tracker": ["/v1/tracker"],
    "daemon": ["/v1/peer", "/v1/stand-in", "/v1/holder", "/v1/admin", "/v1/prefetch"],
}
# Below these, a status has only the users and reasons of that moment.
_VARYING = re.compile(r"\.(recent_fallbacks|usage|usage_by_user|shares\[\])\.")
WEBSOCKET = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


def start(cluster):
    """Two daemons that know each other. The first has a site list, the second downloads slowly."""
    listed = cluster.source("listed", 1000)
    first = cluster.daemon("a", DAEMON__METRICS="127.0.0.1:0", SITE__PATHS=listed)
    second = cluster.daemon("b", TRANSFER__DOWNLOAD_RATE_MAX="256KiB/s")
    assert first.address != second.address

    def joined():
        status = _json(first, "status")
        nodes = (status["cluster"] or {}).get("nodes", ())
        site = (status["cluster"] or {}).get("site", ())
        return len(nodes) == len(status["members"]) == 2 and any(path["holders"] for path in site)

    processes.wait_for(joined, "both daemons to join, and the site copy")
    return first, second


def _json(daemon, *arguments):
    done = daemon.run(*arguments, "--json")
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def _cache(daemon, path):
    with swarmcache.Client(daemon.socket) as client:
        client.get(path, strict=True)


@contextmanager
def _write_slot(daemon, directory):
    """Hold a lease, so that the status lists one."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(daemon.socket))
        fd = os.open(directory, os.O_RDONLY)
        socket.send_fds(connection, [adapter.local_hello() + b'{"op":"write_slot"}\n'], [fd])
        os.close(fd)
        yield


def json_keys(documents):
    """The keys of ``json_documents``, and all that a status can have."""
    declared = _with_every_key(inspect.type_info(adapter.STATUS_DOCUMENT))
    documents = {**documents, "status, as declared": declared}
    keys = {command: present(key_paths(document)) for command, document in documents.items()}
    keys["status"] = present(key for key in keys["status"] if not _VARYING.search(key))
    return keys


def json_documents(cluster, first, second):
    """What each command prints with ``--json``, by its words."""
    # The second name is not UTF-8, which adds the key "path_base64".
    files = [cluster.source(name, 1000) for name in ("file", "file\udcff")]
    for path in files:
        _cache(first, path)
    found = {"prefetch": _json(first, "prefetch", "--all", *files)}
    for command in ("ls", "locate", "hosts", "replicas", "verify", "pin", "unpin", "rm"):
        found[command] = _json(first, command, *files)
    _cache(first, cluster.source("directory/file", 1000).parent)
    with tarfile.open(archive := cluster.files / "archive.tar", "w") as tar:
        tar.add(files[0], "file")
    first.run("get", "--extract", archive).check_returncode()
    found["ls --directories"] = _json(first, "ls", "--directories")
    found["config"] = _json(first, "config")
    found["forget"] = _json(first, "forget", *files)
    large = cluster.source("large", 16 << 20)
    _cache(first, large)
    second.run("get", "--timeout", "0.2", large)

    def downloading():
        status = _json(second, "status")
        node = status["node"]
        cluster_status = status["cluster"]
        leased = any(server["leases"] for server in cluster_status["file_servers"])
        return (
            node["downloads"] and node["peers"] and cluster_status["swarms"] and leased and status
        )

    with _write_slot(first, cluster.files):
        found["status"] = processes.wait_for(downloading, "a download and a lease")
    found["status --tracker"] = _json(first, "status", "--tracker")
    # The tracker's environment names a socket without a daemon, which doctor reports.
    cluster.tracker.env["SWARMCACHE_CLUSTER__TRACKER"] = cluster.tracker.address
    found["doctor"] = _json(cluster.tracker, "doctor")
    return found


def _with_every_key(info):
    """A document of a type. Many lists in a real status are empty unless something has failed."""
    match info:
        case inspect.TypedDictType():
            return {each.name: _with_every_key(each.type) for each in info.fields}
        case inspect.ListType():
            return [_with_every_key(info.item_type)]
        case inspect.UnionType():
            return next(filter(None, map(_with_every_key, info.types)), None)
    return None


def _get(address, path, headers):
    with closing(http.client.HTTPConnection(address, timeout=processes.TIMEOUT_S)) as connection:
        connection.request("GET", path, headers=headers)
        with connection.getresponse() as response:
            return response.status, response.read().decode()


def metrics(cluster, daemon):
    """Types and labels by metric name. Some metrics have samples only after some activity."""
    host, port = daemon.address.split(":")
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.sendto(bytes(64), (host, int(port)))  # Counted as a refused datagram.
    _cache(daemon, cluster.source("measured", 1000))
    found = {}
    for kind, server in (("tracker", cluster.tracker), ("daemon", daemon)):
        _, text = _get(server.logged(r"metrics at http://(\S+)/metrics"), "/metrics", {})
        found[kind] = {
            family.name: {
                "type": family.type,
                "labels": present(label for sample in family.samples for label in sample.labels),
            }
            for family in text_string_to_metric_families(text)
        }
    return found


def routes(cluster, daemon):
    """The HTTP status of a WebSocket upgrade on each route."""
    return {
        kind: {path: _get(server.address, path, WEBSOCKET)[0] for path in ROUTES[kind]}
        for kind, server in (("tracker", cluster.tracker), ("daemon", daemon))
    }


def placeholders(prefix):
    return {"@PREFIX@": str(prefix), "@PYTHON@": sys.executable, "@PACKAGES@": processes.PACKAGES}


def cf_scripts(cluster, daemon):
    """The files that install-cf writes, with placeholders for the paths of the installation."""
    prefix = cluster.directory / "installed"
    daemon.run("install-cf", "--prefix", prefix).check_returncode()
    found = {}
    for path in sorted((prefix / "cache-manager").iterdir()):
        found[path.name] = path.read_text()
        for placeholder, value in placeholders(prefix).items():
            found[path.name] = found[path.name].replace(value, placeholder)
    return found
