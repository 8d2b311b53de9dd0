"""Condenses the problems of a job's nodes into a few lines. Pure logic.

Invariant: each kind of problem yields at most one line, however many nodes have it and however
often, and there are at most ``LINES_MAX`` lines and a last one that says so. Neither limit drops a
node's word on where a job's files are: the user may have no other copy of these.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from swarmcache.run.logic.protocol import Chosen, Totals
from swarmcache.values.units import rounded_size

LINES_MAX = 20
# Every job with mounts is told, because some programs skip a file that they cannot write.
READ_ONLY = "mounted files are read-only"
_NAMES_SHOWN_MAX = 3


class Problems:
    """The problems that have been reported, by kind."""

    def __init__(self) -> None:
        self._pending: dict[str, dict[str, str]] = {}  # by kind: the text of each node
        self._told: set[str] = set()
        self._located: dict[str, set[str]] = {}  # the kinds that say where files are: their nodes
        self._lines = 0  # of the other kinds

    @property
    def pending(self) -> bool:
        return bool(self._pending)

    def add(self, node: str, text: str, kind: str = "", *, locates_files: bool = False) -> None:
        """Note a node's problem, unless its kind has been printed already.

        Without a ``kind``, texts are of one kind if they differ in the node's name at most.
        """
        kind = kind or text.replace(node, "")
        if locates_files:
            nodes = self._located.setdefault(kind, set())
            is_new = node not in nodes
            nodes.add(node)
        else:
            is_new = kind not in self._told and self._lines <= LINES_MAX
        if is_new:
            self._pending.setdefault(kind, {}).setdefault(node, text)

    def take(self) -> list[str]:
        """A line for each new kind, with the text of the first node."""
        lines = []
        for kind, texts in self._pending.items():
            if kind not in self._located:
                self._lines += 1
            if kind in self._located or self._lines <= LINES_MAX:
                lines.append(f"{_listed(texts)}: {texts[min(texts)]}")
            elif self._lines == LINES_MAX + 1:
                lines.append("there are more problems, which are not shown")
            self._told.add(kind)
        self._pending.clear()
        return lines


def _listed(names: Collection[str]) -> str:
    more = len(names) - _NAMES_SHOWN_MAX
    return ", ".join(sorted(names)[:_NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def isolated(totals: Mapping[str, Totals]) -> list[str]:
    """The nodes that read from the file server what others read too, and exchanged nothing.

    Nodes that read different files need no peers. A node that was first gets nothing from its
    peers either, but sends to them.
    """
    readers = Counter(file for each in totals.values() for file in each.files)
    return [
        node
        for node, each in totals.items()
        if each.file_server_bytes
        and not (each.peers_bytes or each.uploaded_bytes)
        and any(readers[file] > 1 for file in each.files)
    ]


def choices(chosen: Collection[Chosen], *, shared: bool) -> str:
    """The line that names the nodes' cache directories, least free space and interfaces."""
    free = rounded_size(min(each.free_bytes for each in chosen))
    line = f"cache in {_listed({each.directory for each in chosen})} ({free} free)"
    if used := {each.interface for each in chosen} - {""}:
        line += f", network {_listed(used)}"
    if better := {each.better for each in chosen} - {"", *used}:
        why = "with --share, only --interface selects" if shared else "not all nodes answered on"
        line += f" ({why} {_listed(better)})"
    return line


def summary(totals: Collection[Totals], nodes: int) -> str:
    """Where the bytes came from; empty if no node has said."""
    if not totals:
        return ""
    count = str(nodes) if len(totals) == nodes else f"{len(totals)} of {nodes}"
    return (
        f"{count} node{'s' if nodes > 1 else ''} got"
        f" {rounded_size(sum(each.file_server_bytes for each in totals))} from the file server,"
        f" {rounded_size(sum(each.peers_bytes for each in totals))} from peers and"
        f" {rounded_size(sum(each.cache_bytes for each in totals))} from the cache"
    )
