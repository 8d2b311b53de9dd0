"""The names under which ``status`` and the dashboard show nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping


def node_names(host_names: Mapping[str, str]) -> dict[str, str]:
    """The name to show for each node, given its host's name or "". Both go by its address.

    It is the first unique one of: the short host name, that name with the port, and the address.
    Jobs that share a swarm may run on one host.
    """
    hosts = {node: name.partition(".")[0] for node, name in host_names.items()}
    counts = Counter(hosts.values())
    names = {
        node: f"{host}:{node.rpartition(':')[2]}" if counts[host] > 1 else host
        for node, host in hosts.items()
        if host
    }
    counts = Counter(names.values())
    unique = {node: name for node, name in names.items() if counts[name] == 1}
    return {node: unique.get(node, node) for node in hosts}
