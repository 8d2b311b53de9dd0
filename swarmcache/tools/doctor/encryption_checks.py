"""Checks of ``cluster.encryption``. The tracker's rejections are in ``cluster_checks``."""

from __future__ import annotations

from swarmcache.engine.config import Config
from swarmcache.engine.net.lifecycle import check_encryption_usable
from swarmcache.engine.wire.status import Cluster, Encryption, Node
from swarmcache.errors import ConfigError
from swarmcache.tools.doctor.findings import Finding, Found, Note, error_finding, name_list
from swarmcache.tools.status.plain_nodes import refused_plain_nodes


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


def nodes_with(mode: Encryption, cluster: Cluster) -> list[str]:
    """The connected nodes that run with this value of ``cluster.encryption``."""
    return [each["node"] for each in cluster.get("nodes", []) if each.get("encryption") == mode]


def refusing_nodes(node: Node, cluster: Cluster) -> list[str]:
    """The connected nodes with which ``node`` can exchange nothing, because of its encryption."""
    own = node.get("encryption", "off")
    return [] if own == "prefer" else nodes_with("require" if own == "off" else "off", cluster)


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
    plain, strict = nodes_with("off", cluster), nodes_with("require", cluster)
    if plain and strict:
        yield Finding(
            f"these nodes do not encrypt, and are refused by {name_list(strict)}",
            name_list(plain),
            'set cluster.encryption = "prefer" there and restart the daemon',
        )
    if cluster.get("encryption") == "require" and (lenient := nodes_with("prefer", cluster)):
        yield Finding(
            'the tracker requires encryption, but these nodes run with "prefer" and still accept'
            " plain connections",
            name_list(lenient),
            'set cluster.encryption = "require" there and restart the daemon',
        )
