"""Checks of ``cluster.encryption``. The tracker's rejections are in ``cluster_checks``."""

from __future__ import annotations

from swarmcache.commands.doctor.findings import Found, Note, error_finding, name_list
from swarmcache.config import Config
from swarmcache.errors import ConfigError
from swarmcache.protocol.status import Cluster, Node
from swarmcache.runtime.lifecycle import check_encryption_usable


def check_encryption_setting(config: Config) -> Found:
    """Whether a server would start with this setting."""
    try:
        check_encryption_usable(config)
    except ConfigError as error:
        yield error_finding(error, "cluster.encryption", "correct it")


def check_connections(node: Node | None, cluster: Cluster | None) -> Found:
    """Say what is not encrypted yet, unless nothing is meant to be."""
    own = node.get("encryption", "off") if node else "off"
    trackers = cluster.get("encryption", "off") if cluster else "off"
    if node and own != "off":
        counts = node["connections"]
        text = f"since its start, the daemon had {counts['plain']} plain connections"
        yield Note(f"{text} and {counts['refused']} refused ones", f'cluster.encryption = "{own}"')
        if cluster and trackers == "off":
            yield Note("the tracker does not encrypt", node["tracker"])
    if not cluster or trackers == "off":
        return
    where = f'the tracker\'s cluster.encryption = "{trackers}"'
    if plain := [each["node"] for each in cluster["nodes"] if not each["encrypted"]]:
        yield Note(f"nodes that do not encrypt: {len(plain)}", name_list(plain))
    elif trackers == "prefer":
        yield Note('all connected nodes encrypt; only "require" refuses one that does not', where)
    else:
        yield Note("all connected nodes encrypt", where)
