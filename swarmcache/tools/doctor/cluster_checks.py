"""Checks of this node's place in the cluster, and of what the tracker knows of the other nodes."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from swarmcache.engine.config import START_TRACKER, Config, load_secrets
from swarmcache.engine.daemon.sources.mounts import unmatched_file_servers
from swarmcache.engine.net.direct import direct_rpc
from swarmcache.engine.net.interfaces import advice_on_advertised
from swarmcache.engine.net.lifecycle import check_encryption_usable
from swarmcache.engine.net.link import node_behind
from swarmcache.engine.net.this_host import is_this_host
from swarmcache.engine.terminal.output import duration_text, shown_path
from swarmcache.engine.wire.auth import ClusterKey
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.engine.wire.status import (
    INCOMPLETE,
    UNLISTED,
    UNREADABLE,
    Cluster,
    Document,
    Encryption,
    Member,
    Node,
    SiteNode,
    SitePath,
)
from swarmcache.errors import ConfigError, ReasonCode, RemoteError
from swarmcache.system.files.mount_table import MountTable
from swarmcache.tools.doctor.findings import Caution, Finding, Found, Note, error_finding, name_list
from swarmcache.tools.logic.version_order import version_order
from swarmcache.tools.status.plain_nodes import refused_plain_nodes
from swarmcache.values.units import HostPort

CONNECT_MAX_S = 2.0
PORTS_TRIED_MAX = 32  # two per node, probed concurrently
_GAP_REMEDIES = {
    UNLISTED: "give all nodes the same site.paths, and reload or upgrade their daemons",
    UNREADABLE: "mount it there and let root read it, or take it off site.paths",
    INCOMPLETE: "if root is squashed, let that user read all of it; or list only its other parts",
    ReasonCode.NO_SPACE: (
        "if jobs have just used the copies there, wait; or else free space there, raise"
        " cache.max_usage, or shorten site.paths"
    ),
    ReasonCode.FILE_SERVER_HANGS: "check the file server, and the network of those nodes",
}
_OTHER_GAP_REMEDY = "the daemons keep trying; see their logs, and run doctor there"

RENAME = (
    "correct DNS or /etc/hosts, or advertise another name (daemon.advertise, or --advertise in"
    " the daemon's unit)"
)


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
    connected.difference_update(_refusing_nodes(status["node"], cluster))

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
                _GAP_REMEDIES.get(state, _OTHER_GAP_REMEDY),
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


def check_encryption_setting(config: Config) -> Found:
    """Whether a server would start with this setting, and encrypt at full speed."""
    try:
        check_encryption_usable(config)
    except ConfigError as error:
        yield error_finding(error, "cluster.encryption", "correct it")
        return
    if config.cluster.encryption == "off":
        return
    from swarmcache.engine.wire.noise import FAST_LIBRARY, slow_library

    if version := slow_library():
        yield Note(
            f"encryption is faster with cryptography {FAST_LIBRARY} or later, which uses several"
            " cores: upgrade it if the other packages allow that",
            f"cryptography {version}",
        )


def check_tracker_encryption(config: Config, cluster: Cluster) -> Found:
    """Compare the running tracker with the settings of its own machine."""
    running, configured = cluster.get("encryption", "off"), config.cluster.encryption
    if running != configured:
        yield Finding(
            f'the tracker runs with cluster.encryption = "{running}",'
            f' the settings have "{configured}"',
            str(config.file or "the environment"),
            "restart the tracker, or undo the change",
        )


def _nodes_with(mode: Encryption, cluster: Cluster) -> list[str]:
    """The connected nodes that run with this value of ``cluster.encryption``."""
    return [each["node"] for each in cluster.get("nodes", []) if each.get("encryption") == mode]


def _refusing_nodes(node: Node, cluster: Cluster) -> list[str]:
    """The connected nodes with which ``node`` can exchange nothing, because of its encryption."""
    own = node.get("encryption", "off")
    return [] if own == "prefer" else _nodes_with("require" if own == "off" else "off", cluster)


def check_connections(node: Node | None, cluster: Cluster | None) -> Found:
    """Say what is not encrypted yet, unless nothing is meant to be."""
    node_mode = node.get("encryption", "off") if node else "off"
    tracker_mode = cluster.get("encryption", "off") if cluster else "off"
    if node and node_mode != "off":
        counts = node["connections"]
        text = f"since its start, the daemon had {counts['plain']} plain connections"
        yield Note(
            f"{text} and {counts['refused']} refused ones", f'cluster.encryption = "{node_mode}"'
        )
        if cluster and tracker_mode == "off":
            yield Note("the tracker does not encrypt", node["tracker"])

    if refused := refused_plain_nodes(node or {}, cluster):
        yield Finding(
            "these nodes do not encrypt; without the tracker, they may exchange files with each"
            " other in clear",
            name_list(refused),
            'stop their daemons, or set cluster.encryption = "require" there',
        )

    if not cluster or tracker_mode == "off":
        return
    where = f'the tracker\'s cluster.encryption = "{tracker_mode}"'
    if plain := [each["node"] for each in cluster["nodes"] if not each["encrypted"]]:
        yield Note(f"nodes that do not encrypt: {len(plain)}", name_list(plain))
    elif node and not node["tracker_connected"]:
        yield Note("only the tracker can list all nodes that do not encrypt", node["tracker"])
    elif not refused and tracker_mode == "prefer":
        yield Note('all connected nodes encrypt; only "require" refuses one that does not', where)
    elif not refused:
        yield Note("all connected nodes encrypt", where)
    yield from _check_modes(cluster)


def _check_modes(cluster: Cluster) -> Found:
    """Find nodes whose encryption setting lags behind that of the other nodes or the tracker."""
    plain, strict = _nodes_with("off", cluster), _nodes_with("require", cluster)
    if plain and strict:
        yield Finding(
            f"these nodes do not encrypt, and are refused by {name_list(strict)}",
            name_list(plain),
            'set cluster.encryption = "prefer" there and restart the daemon',
        )
    if cluster.get("encryption") == "require" and (lenient := _nodes_with("prefer", cluster)):
        yield Finding(
            'the tracker requires encryption, but these nodes run with "prefer" and still accept'
            " plain connections",
            name_list(lenient),
            'set cluster.encryption = "require" there and restart the daemon',
        )


def check_advertised(config: Config, node: Node | None) -> Found:
    """Check a running daemon's address or, if ``node`` is None, the configured one."""
    address = config.daemon.advertise
    if node is not None:
        address = HostPort.parse(node["address"]) if node.get("address") else None
    if address is None:
        return
    try:
        hosts = _resolve(address)
    except OSError as error:
        what = f"the advertised name does not resolve: {error.strerror}"
        yield Finding(what, str(address), RENAME)
        return

    where = str(address) if hosts == {address.host} else f"{address} ({name_list(hosts)})"
    if advice := advice_on_advertised(address.host):
        yield Note(advice, where)
    if not is_this_host(address):
        yield from _check_foreign(config, address, where, node)
    elif not address.is_loopback and all(HostPort(host, 0).is_loopback for host in hosts):
        # Debian maps the host name to 127.0.1.1, which says nothing about the other nodes' DNS.
        what = "the advertised name resolves to a loopback address here"
        if config.daemon.listen.host == address.host:
            remedy = "correct /etc/hosts, or set daemon.listen to 0.0.0.0:PORT"
            yield Finding(f"{what}, so the daemon listens only on that", where, remedy)
        else:
            yield Note(f"{what}; doctor on another node shows whether it works there", where)
    elif node is not None and (why := connect_error(address)):
        yield Finding(
            f"the daemon cannot be reached at its advertised address: {why}",
            where,
            "make daemon.listen include that address and port; 0.0.0.0 stands for all addresses",
        )


def _resolve(address: HostPort) -> set[str]:
    """The IP addresses of a host. Raises OSError."""
    found = socket.getaddrinfo(address.host, 0, type=socket.SOCK_STREAM)
    return {str(each[4][0]) for each in found}


def _check_foreign(config: Config, address: HostPort, where: str, node: Node | None) -> Found:
    """Check an advertised address that is not one of this machine's.

    Port forwarding may lead such an address to this node, so ask who answers there.
    """
    what = "the advertised address is not an address of this machine"
    if node is None:
        yield Note(f"{what}; it works only if it is forwarded here", where)
        return
    try:
        other = asyncio.run(_node_at(config, address))
    except ConfigError:  # this user cannot read the secret
        yield Note(f"{what}; run this as root to check that it is forwarded here", where)
    except RemoteError as error:
        yield Finding(f"{what}, and does not lead here: {error}", where, RENAME)
    else:
        if (other.name, other.node) != (node["name"], node["address"]):
            yield Finding(f"{what}, and leads to {name_list([other.name])}", where, RENAME)


async def _node_at(config: Config, address: HostPort) -> NodeAddress:
    """The authenticated node at an address. Raises ConfigError, RemoteError."""
    async with direct_rpc(config) as rpc:
        link = await rpc.connect(str(address), "admin")
        await link.wait_closed()
        return await node_behind(link)
