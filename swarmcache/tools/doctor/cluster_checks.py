"""Checks of the cluster secret, the file servers, the daemon, the tracker and the other nodes."""

from __future__ import annotations

import os
import random
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from swarmcache.engine.config import START_TRACKER, Config, load_secrets
from swarmcache.engine.daemon.sources.mounts import unmatched_file_servers
from swarmcache.engine.wire.auth import ClusterKey
from swarmcache.engine.wire.status import Cluster, Document, Member
from swarmcache.errors import ConfigError
from swarmcache.system.files.mount_table import MountTable
from swarmcache.tools.doctor.coverage_checks import check_disks, check_site_list
from swarmcache.tools.doctor.encryption_checks import refusing_nodes
from swarmcache.tools.doctor.findings import Finding, Found, Note, error_finding, name_list
from swarmcache.tools.logic.version_order import version_order
from swarmcache.values.units import HostPort

CONNECT_MAX_S = 2.0
PORTS_TRIED_MAX = 32  # two per node, probed concurrently


def check_secret(config: Config, status: Document | None, cluster: Cluster | None) -> Found:
    """Check the file, and compare it with the daemon's ``status`` or, on a head, the tracker's."""
    file = config.cluster.secret_file
    if file is None:
        text = "without a secret file, servers listen only on loopback, for those of the same user"
        yield Note(text, "cluster.secret_file")
        return

    try:
        owner_uid = os.stat(file).st_uid
    except OSError as error:
        yield Finding(
            f"the secret cannot be found: {error.strerror}",
            str(file),
            "put the cluster's secret there, or correct cluster.secret_file",
        )
        return
    if os.geteuid() not in (0, owner_uid):
        yield Note("only its owner can read the secret; run this as root", str(file))
        return

    try:
        secrets = load_secrets(file, owner_uid)
    except ConfigError as error:
        yield error_finding(error, str(file), "write the file again")
        return

    tags = [ClusterKey.from_secret(secret, config.cluster.label).tag for secret in secrets]
    if status is not None:
        yield from _secrets_loaded("daemon", status["node"]["key_tags"], tags, str(file))
    elif cluster:
        yield from _secrets_loaded("tracker", cluster["key_tags"], tags, str(file))
    if cluster:
        yield from _secrets_accepted(cluster, tags, str(file))


def _secrets_loaded(server: str, used: list[str], tags: list[str], file: str) -> Found:
    """Report a server whose loaded secrets differ from those in the file."""
    if used != tags:
        yield Finding(
            f"the {server} uses the secrets {' '.join(used)}, the file has {' '.join(tags)}",
            file,
            "send it SIGHUP, or restart it if it had none",
        )


def _secrets_accepted(cluster: Cluster, tags: list[str], file: str) -> Found:
    """Compare the secrets of all hosts with this node's. Each signs with its first."""
    accepted = {"the tracker": cluster["key_tags"]}
    accepted |= {node["node"]: node["key_tags"] for node in cluster["nodes"]}

    def without(tag: str) -> list[str]:
        return [host for host, known in accepted.items() if tag not in known]

    if lacking := without(tags[0]):
        yield Finding(
            f"these nodes do not accept the secret {tags[0]}, which this node uses",
            name_list(lacking),
            "copy the file there and send SIGHUP to daemon and tracker (restart any that had none)",
        )

    for tag in tags[1:]:
        if lacking := without(tag):
            yield Note(f"these nodes do not accept the secret {tag} yet", name_list(lacking))
        elif signing := [host for host, known in accepted.items() if known[0] == tag]:
            yield Note(f"these nodes use the secret {tag}, not {tags[0]}", name_list(signing))
        else:
            yield Note(f"all nodes use the secret {tags[0]} and also accept {tag}", file)

    if others := [host for host, known in accepted.items() if set(known) - set(tags)]:
        yield Note("these nodes accept a secret that is not in this node's file", name_list(others))


def check_file_servers(config: Config) -> Found:
    """Note the configured file servers that match no mount."""
    with closing(MountTable()) as table:
        mounts = list(table.current().values())
    for name in unmatched_file_servers(config, mounts):
        # Not a finding: an automount may be idle, and one file may serve nodes with other mounts.
        yield Note(
            f'[file_servers."{name}"] matches no mount on this node, so its limits are not used '
            "here: name it like the SOURCE column of findmnt, or set its paths",
            str(config.file or "the environment"),
        )


def check_daemon(config: Config, status: Document) -> Found:
    node = status["node"]
    if not node["tracker_connected"]:
        remedy = node.get("tracker_mend") or START_TRACKER
        reason = str(status.get("reason") or "no reason given").removesuffix(f": {remedy}")
        why = f"the daemon has no tracker: {reason}"
        if node.get("stand_in") is not None:
            why = f"the tracker is unreachable; {node['stand_in']} is the acting tracker"
        yield Finding(why, str(node.get("tracker") or config.cluster.tracker), remedy)

    if node.get("other_settings"):
        yield Finding(
            "the tracker and this node have different settings for these file servers",
            name_list(node["other_settings"]),
            "use the same [file_servers] everywhere; the tracker's slots_max applies",
        )

    if cluster := status.get("cluster"):
        yield from check_rejected(cluster)
        yield from check_site_list(cluster)

    for directory in node.get("directories", []):
        if directory["lost"]:
            yield Finding(
                f"a disk is not in use: {directory['lost']}",
                directory["path"],
                "repair or mount the disk, then restart the daemon; a hung disk that recovers"
                " needs no restart",
            )

    distrusted = [peer["node"] for peer in node.get("peers", []) if peer["distrusted"]]
    if distrusted:
        yield Finding(
            "these peers sent corrupt chunks in the last ten minutes",
            name_list(distrusted),
            "if this recurs, check their memory and disks",
        )


def check_rejected(cluster: Cluster) -> Found:
    for rejected in cluster.get("turned_away", []):
        problem = rejected["reason"].removesuffix(": " + rejected["remedy"])
        yield Finding(
            f"the tracker rejects a daemon: {problem}", rejected["node"], rejected["remedy"]
        )


def check_members(status: Document) -> Found:
    """Check the gossip records of the other nodes: disks, versions and liveness."""
    members = status.get("members") or []
    yield from check_disks(status.get("cluster"), members, status["node"].get("address", ""))

    alive = [member for member in members if member["state"] in ("alive", "suspect")]
    sick = [member["node"] for member in alive if member["disk"] == "sick"]
    if sick:
        yield Finding(
            "these nodes have failing disks and cache nothing",
            name_list(sick),
            "run doctor there, repair or mount the disk, then restart the daemon",
        )

    versions = Counter(member["version"] for member in alive)
    if len(versions) > 1:
        # The most common version; of several, the oldest.
        usual, count = min(versions.items(), key=lambda item: (-item[1], version_order(item[0])))
        others = [
            f"{member['node']} ({member['version']})"
            for member in alive
            if member["version"] != usual
        ]
        yield Finding(
            f"these nodes do not run version {usual}, which {count} nodes run",
            name_list(others),
            "install the same version everywhere; the versions work together until then",
        )

    silent = [member["node"] for member in members if member["state"] == "suspect"]
    if silent:
        yield Note("these nodes are not responding", name_list(silent))
    dead = [member["node"] for member in members if member["state"] == "dead"]
    if dead:
        yield Note("these nodes are dead", name_list(dead))


def check_ports(status: Document) -> Found:
    """Detect firewalls, by comparing gossip with the tracker's view and probing some TCP ports."""
    own_address = status["node"].get("address")
    others = [member for member in status.get("members") or [] if member["node"] != own_address]
    yield from _check_gossip_ports(status, others)
    yield from _check_tcp_ports(others)


def _check_gossip_ports(status: Document, members: list[Member]) -> Found:
    cluster = status.get("cluster")
    if not cluster:
        return

    connected = {node["node"] for node in cluster.get("nodes", [])}
    # ``check_connections`` reports these.
    connected.difference_update(refusing_nodes(status["node"], cluster))

    silent = [member["node"] for member in members if member["state"] in ("suspect", "dead")]
    cut_off = connected.intersection(silent)
    if cut_off:
        yield Finding(
            "these nodes are connected to the tracker, but their gossip does not reach this node",
            name_list(cut_off),
            "open that port for UDP, there and on this node",
        )


def _check_tcp_ports(members: list[Member]) -> Found:
    alive = [member for member in members if member["state"] == "alive" and "data_port" in member]
    addresses = []
    for member in random.sample(alive, min(len(alive), PORTS_TRIED_MAX // 2)):
        advertised = HostPort.parse(member["node"])
        addresses += [advertised, HostPort(advertised.host, member["data_port"])]

    with ThreadPoolExecutor(PORTS_TRIED_MAX) as threads:
        errors = list(threads.map(connect_error, addresses))

    refused = [f"{address} ({why})" for address, why in zip(addresses, errors, strict=True) if why]
    if refused:
        yield Finding(
            "these ports of live nodes are unreachable from this node",
            name_list(refused),
            "open them for TCP there: nodes need the daemon.advertise port and the data port",
        )


def connect_error(address: HostPort) -> str:
    """Try to connect, and return the error text, or "" on success."""
    try:
        socket.create_connection((address.host, address.port), CONNECT_MAX_S).close()
    except OSError as error:
        return error.strerror or str(error)
    except UnicodeError:  # not a valid host name
        return "invalid address"
    return ""


def check_tracker(config: Config) -> Found:
    address = config.cluster.tracker
    if why := connect_error(address):
        yield Finding(
            f"the tracker is unreachable: {why}",
            str(address),
            START_TRACKER,
        )
