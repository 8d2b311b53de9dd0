"""Six emulated clusters on which to check predicted waits: two for each limit."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Case:
    """All nodes need one cold file at once. Without a disk rate, the caches are in memory."""

    nodes: int
    size_mib: int
    server_mbit: int
    link_mbit: int
    disk_bytes_per_s: float = math.inf


# These were chosen before the first run. Fit nothing to them, and keep those that miss. All nodes
# together receive at most 50 MB/s, so that two cores are not the limit.
CASES = {
    "server_4": Case(nodes=4, size_mib=96, server_mbit=50, link_mbit=400),
    "server_10": Case(nodes=10, size_mib=32, server_mbit=25, link_mbit=100),
    "link_3": Case(nodes=3, size_mib=256, server_mbit=1000, link_mbit=100),
    "link_8": Case(nodes=8, size_mib=128, server_mbit=200, link_mbit=50),
    "disk_2": Case(nodes=2, size_mib=512, server_mbit=400, link_mbit=400, disk_bytes_per_s=20e6),
    "disk_4": Case(nodes=4, size_mib=256, server_mbit=200, link_mbit=400, disk_bytes_per_s=10e6),
}
