"""Decides from the nodes' reports which paths the job gets, or why it cannot start. Pure logic.

Invariant: a path that the job gets is valid on each of its nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from swarmcache.commands.run.inputs import Input
from swarmcache.commands.run.problems import Problems
from swarmcache.commands.tally import Figures
from swarmcache.locations import SWARMS_DIRS


@dataclass(slots=True)
class NodeInputs:
    """What a node has reported about the inputs.

    ``places``: those of ``SWARMS_DIRS`` where it has links. ``unusable``: the reason for each index
    of an input that it can neither cache nor read. ``fetched``: it has finished. ``unfit``: why the
    job must not start there, whatever its inputs.
    """

    places: list[str] = field(default_factory=list)
    unusable: dict[int, str] = field(default_factory=dict)
    done_bytes: int = 0
    total_bytes: int | None = None
    waiting_for: str = ""
    fetched: bool = False
    unfit: str = ""


Nodes = Sequence[tuple[str, NodeInputs]]


def is_hopeless(inputs: Sequence[Input], nodes: Nodes) -> bool:
    """Whether the job cannot start, whatever the other nodes report."""
    return any(node.unfit for _, node in nodes) or any(
        inputs[index].name or all(index in other.unusable for _, other in nodes)
        for index in {index for _, node in nodes for index in node.unusable}
    )


def refusals(inputs: Sequence[Input], nodes: Nodes) -> list[str]:
    """Why the job must not start; empty if it may.

    A path that the job gets must be usable on all nodes. A ``--prefetch`` path must be on one,
    because it may be meant for some nodes only.
    """
    problems = Problems()
    for name, node in nodes:
        if node.unfit:
            problems.add(name, node.unfit)
    for index, each in enumerate(inputs):
        failed = {name: node.unusable[index] for name, node in nodes if index in node.unusable}
        if each.name or not any(n.fetched and index not in n.unusable for _, n in nodes):
            for name, reason in failed.items():
                problems.add(name, f"{each.option}: {reason}")
    if problems.pending:
        return problems.take()
    has_place = common_place(nodes) is not None
    for each in inputs:
        if each.original is None:
            lacking = [name for name, node in nodes if not node.fetched]
            for name in lacking or ([] if has_place else without_place(nodes)):
                problems.add(name, f"{each.option}: the archive is not unpacked there")
    return problems.take()


def warnings(inputs: Sequence[Input], nodes: Nodes) -> list[str]:
    """What to say before a job that starts."""
    problems = Problems()
    for name, node in nodes:
        for index, reason in node.unusable.items():
            problems.add(name, f"{inputs[index].option}: {reason}")
    if any(each.is_linked for each in inputs) and common_place(nodes) is None:
        for name in without_place(nodes):
            problems.add(name, "has no links to its copies, so all nodes get the original paths")
    return problems.take()


def common_place(nodes: Nodes) -> str | None:
    """The first of ``SWARMS_DIRS`` in which all nodes have their links."""
    return next((p for p in SWARMS_DIRS if all(p in node.places for _, node in nodes)), None)


def without_place(nodes: Nodes) -> list[str]:
    """The nodes that lack the place that most nodes have."""
    counts: Mapping[str, int] = {p: sum(p in n.places for _, n in nodes) for p in SWARMS_DIRS}
    usual = max(counts, key=counts.__getitem__)
    return [name for name, node in nodes if usual not in node.places]


def progress(nodes: Nodes) -> Figures:
    """The bytes of all nodes. One that does not know its total yet counts as the largest."""
    largest = max((node.total_bytes or 0 for _, node in nodes), default=0)
    total_bytes = sum(
        node.done_bytes if node.fetched else node.total_bytes or largest for _, node in nodes
    )
    ready = sum(node.fetched for _, node in nodes)
    details = [f"{ready} of {len(nodes)} nodes ready"] if len(nodes) > 1 else []
    waits = [node.waiting_for for _, node in nodes if node.waiting_for and not node.fetched]
    details += [f"waiting for {Counter(waits).most_common(1)[0][0]}"] if waits else []
    return Figures(
        f"copying to {len(nodes)} node{'s' if len(nodes) > 1 else ''}",
        sum(node.done_bytes for _, node in nodes),
        total_bytes if largest else None,
        ", ".join(details),
    )
