"""The formula of docs/start/when-it-helps.md: a predicted wait is the size over the lowest rate.

It has no fitted constant, and leaves out start-up, latency, headers and CPU time. Rates are in
bytes per second.
"""

from __future__ import annotations

from simulations.model.settings import ClusterSettings


def wait_without_cache_s(size_bytes: int, settings: ClusterSettings) -> float:
    """Every node reads all the data from the file server, and stores nothing."""
    return size_bytes / min(settings.file_server_rate / settings.nodes, settings.node_rate)


def wait_with_swarmcache_s(size_bytes: int, settings: ClusterSettings) -> float:
    """The file server sends the data once, while every node receives it and writes it to disk.

    The number of nodes is absent, because each node sends about as much as it receives.
    """
    return size_bytes / min(settings.file_server_rate, settings.node_rate, settings.disk_rate)
