"""Which of the members that can read a torrent's next range gets the lease.

A torrent keeps its members in a *line*: first the one that has just read quickly, and then those
that have waited longest. But a node that is a little ahead in a list of files is first in each of
their lines. It would read most of the files, and have to upload them all. So a node with fewer
leases may pass it.

All members wait for what a slow node has read. So a node passes only if it has *kept up* with the
other members in its last download, and has not read much more slowly than the first in line. Its
reads alone would not show a slow link: eight slots of a busy server each get an eighth of its rate.
"""

from __future__ import annotations

from collections.abc import Iterator

from swarmcache.engine.logic.tracker.nodes import Node

# A node is slow if it takes more than this many times as long as another.
SLOW_FACTOR = 2.0


def has_kept_up(download_s: float, fastest_s: float) -> bool:
    """Whether a member's download was not slow, given the shortest one of its torrent."""
    return download_s <= SLOW_FACTOR * fastest_s


def least_busy(line: Iterator[Node]) -> Node | None:
    """The first node, or one with the fewest leases that may pass it; None for an empty line.

    With 3, 1, 0 and 0 leases, that is the third node, or the fourth if the third is slow.
    """
    first = next(line, None)
    if first is None:
        return None

    chosen = first
    while chosen.leases and (node := next(line, None)) is not None:
        if len(node.leases) < len(chosen.leases) and _may_pass(node, first):
            chosen = node
    return chosen


def _may_pass(node: Node, first: Node) -> bool:
    reads_slowly = 0 < SLOW_FACTOR * node.read_bytes_per_s < first.read_bytes_per_s
    return node.has_kept_up and not reads_slowly
