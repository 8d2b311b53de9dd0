"""Decides what becomes of a job whose ``--data`` input has no copy on some node. Pure logic.

Invariant: the job never starts with a writable original at the path of such an input, unless it has
asked not to wait for the copy. The node mounts the original read-only, or the job is refused.

Inputs are named by their indexes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import Struct, field

from swarmcache.run.logic.handover import NodeInputs, Nodes, common_directories, without_links
from swarmcache.run.logic.problems import Problems
from swarmcache.run.logic.protocol import Options

_REMEDY = "to use the original in that case, give --prefetch and call 'swarmcache get'"
_MOUNTED = "it has no copy, so the job gets the original read-only, which takes a user namespace"


class Result(Struct):
    """``refusals``: why the job must not start. ``notices``: one for each read-only original."""

    refusals: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)

    @property
    def needs_namespace(self) -> bool:
        return bool(self.notices)


def uncached_inputs(options: Options, nodes: Nodes) -> list[int]:
    """The inputs that the job takes for copies, although a node would give the original."""
    indexes = [index for index, given in enumerate(options.inputs) if options.promises_copy(given)]
    if not common_directories(nodes):
        return indexes
    return [index for index in indexes if any(index not in node.placed for _, node in nodes)]


def lacking(node: NodeInputs, indexes: Sequence[int]) -> list[int]:
    """Those of the inputs that a node has no copy of."""
    return [index for index in indexes if index not in node.placed]


def refusals_before_mounts(
    options: Options, nodes: Nodes, indexes: Sequence[int], edited: Collection[int]
) -> list[str]:
    """Why no mounts can help with these writable originals. ``edited``: by ``--writable``."""
    problems = Problems()
    if not common_directories(nodes):
        for name in without_links(nodes):
            for index in indexes:
                problems.add(name, _refusal(options, index, "the node has no links to its copies"))

    for name, node in nodes:
        for index in lacking(node, indexes):
            if index in edited:
                cause = "the job may write to it (--writable)"
                problems.add(name, _refusal(options, index, cause))
    return problems.take()


def result_of_mounts(options: Options, nodes: Nodes, indexes: Sequence[int]) -> Result:
    """The outcome, once the nodes have had their time to mount these originals."""
    refusals, notices = Problems(), Problems()
    for name, node in nodes:
        for index in lacking(node, indexes):
            if node.protection is None:
                refusals.add(name, _refusal(options, index, "the node does not respond"))
            elif node.protection.problem:
                cause = f"it cannot be mounted read-only: {node.protection.problem}"
                refusals.add(name, _refusal(options, index, cause))

        for index in node.protection.indexes if node.protection else ():
            notices.add(name, f"{options.inputs[index].option}: {_MOUNTED}")
    return Result(refusals.take(), notices.take())


def _refusal(options: Options, index: int, cause: str) -> str:
    option = options.inputs[index].option
    return f"{option}: it has no copy, its original is writable, and {cause}; {_REMEDY}"
