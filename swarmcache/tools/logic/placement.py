"""Replica placement for ``prefetch``: ranks the nodes, and replaces those that fail.

Nodes that already hold some of the files come first, so that a repeated prefetch adds no copies.
Nodes with the most free space follow. A node that is dead, or whose disk is full or failing, is
skipped.

Invariant: no node is asked twice; while candidates remain, the pending and the successful nodes add
up to the wanted number of copies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.values.units import rounded_size


class KnownNode(Struct, frozen=True):
    """A node that could take a copy."""

    node: str  # its control address
    name: str  # its host name
    free_bytes: int | None = None  # None until its disk is measured
    cached_bytes: int = 0  # the size of its cache, some of which could be evicted
    trouble: str = ""  # why it must be skipped; empty if it is usable

    def lacking_room(self, needed_bytes: int) -> KnownNode:
        """This node, with ``trouble`` set if the files would not fit even into an empty cache."""
        free_bytes = self.free_bytes
        if self.trouble or free_bytes is None or free_bytes + self.cached_bytes >= needed_bytes:
            return self
        capacity_bytes = free_bytes + self.cached_bytes
        return replace(self, trouble=f"its cache can hold at most {rounded_size(capacity_bytes)}")


def nodes_of_status(cluster: Mapping[str, Any]) -> list[KnownNode]:
    """The nodes in the tracker's status document. Free space is unknown until a disk is
    measured."""
    return [
        KnownNode(
            each["node"],
            each["name"] or each["node"],
            each["free_bytes"] if each["capacity_bytes"] else None,
            each["used_bytes"],
        )
        for each in cluster.get("nodes", [])
    ]


def rank(
    nodes: Iterable[KnownNode], preferred: Sequence[str], held: Mapping[str, int]
) -> list[KnownNode]:
    """The usable nodes, best first.

    ``preferred``: nodes chosen for other files of the same job. ``held``: how many of the files
    each node has.
    """
    positions = {node: position for position, node in enumerate(preferred)}
    return sorted(
        (each for each in nodes if not each.trouble),
        key=lambda each: (
            positions.get(each.node, len(positions)),
            -held.get(each.node, 0),
            -(each.free_bytes or 0),
            each.node,
        ),
    )


class Placement:
    """Works through ranked nodes until ``copies`` of them have succeeded; None means all."""

    def __init__(self, nodes: Sequence[str], copies: int | None) -> None:
        self._waiting = deque(nodes)
        self._copies = len(nodes) if copies is None else copies
        self._asked: set[str] = set()
        self._succeeded: set[str] = set()

    def more(self) -> list[str]:
        """The nodes to ask now."""
        found: list[str] = []
        while self._waiting and len(self._asked) + len(self._succeeded) < self._copies:
            found.append(self._waiting.popleft())
            self._asked.add(found[-1])
        return found

    def ended(self, node: str, *, succeeded: bool) -> list[str]:
        """Record a node's result. Returns the nodes to ask now."""
        self._asked.remove(node)
        if succeeded:
            self._succeeded.add(node)
        return self.more()

    def check(self) -> None:
        """Assert the invariant."""
        count = len(self._asked) + len(self._succeeded)
        assert not self._asked & self._succeeded, "a node is asked after it has succeeded"
        assert not self._waiting or count >= self._copies, "a failed node was not replaced"
        assert count <= self._copies or not self._asked, "more nodes are asked than wanted"
