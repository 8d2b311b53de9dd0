"""Decides from the nodes' reports which paths the job gets, or why it cannot start. Pure logic.

Inputs are named by their indexes. Invariants:

1. A path that the job gets is valid on each of its nodes.
2. If a ``--data`` input has no copy on some node, the job never starts with a writable original at
   its path. The node mounts the original read-only, or the job is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from msgspec import Struct, field

from swarmcache.run.logic.problems import Problems
from swarmcache.run.logic.protocol import Input, InputKind, Options, Protected

_REMEDY = "to use the original in that case, give --prefetch and call 'swarmcache get'"
_MOUNTED = "it has no copy, so the job gets the original read-only, which takes a user namespace"


class NodeInputs(Struct):
    """What a node has reported about the inputs.

    ``directories``: those of its links, best first. ``unusable``: the reason for each index of an
    input that it can neither cache nor read. ``fetched``: it has finished. ``unfit``: why the
    job must not start there, whatever its inputs. ``caches``: where its copies are.
    ``placed``: the inputs whose links lead to copies. ``protection``: its reply to ``Protect``.
    ``has_member_mounts``: it has mounted uncached members of a bundle.
    """

    directories: list[str] = field(default_factory=list)
    caches: list[bytes] = field(default_factory=list)
    unusable: dict[int, str] = field(default_factory=dict)
    done_bytes: int = 0
    total_bytes: int | None = None
    done_files: int = 0
    total_files: int = 0
    waiting_for: str = ""
    fetched: bool = False
    unfit: str = ""
    placed: set[int] = field(default_factory=set)
    protection: Protected | None = None
    has_member_mounts: bool = False


# What is being done, the bytes so far, their total if it is known, details, the files so far, and
# their total.
Progress = tuple[str, int, int | None, str, int, int]
Nodes = Sequence[tuple[str, NodeInputs]]
Bind = tuple[bytes, bytes]  # a source, and its destination in a container

_BOUND_BY_APPTAINER = (b"/tmp/", b"/var/tmp/")


def is_hopeless(inputs: Sequence[Input], nodes: Nodes) -> bool:
    """Whether the job cannot start, whatever the other nodes report."""
    return any(
        node.unfit or any(inputs[index].name for index in node.unusable) for _, node in nodes
    )


def refusals(inputs: Sequence[Input], nodes: Nodes) -> list[str]:
    """Why the job must not start; empty if it may.

    A path that the job gets must be usable on all nodes. A ``--prefetch`` path is optional, like
    a checkpoint before the first run.
    """
    problems = Problems()
    for name, node in nodes:
        if node.unfit:
            problems.add(name, node.unfit)
        for index, reason in sorted(node.unusable.items()):
            if inputs[index].name:
                problems.add(name, f"{inputs[index].option}: {reason}")
    if problems.pending:
        return problems.take()

    # An archive or URL has no original to fall back on, so each node must have a link to its copy.
    has_links = bool(common_directories(nodes))
    for given in inputs:
        if given.needs_copy:
            lack = (
                "it is not cached"
                if given.kind is InputKind.DATA
                else "the archive is not unpacked"
            )
            lacking = [name for name, node in nodes if not node.fetched]
            for name in lacking or ([] if has_links else _without_links(nodes)):
                problems.add(name, f"{given.option}: {lack} there")
    return problems.take()


def warnings(inputs: Sequence[Input], nodes: Nodes) -> list[str]:
    """What to say before a job that starts."""
    problems = Problems()
    for name, node in nodes:
        for index, reason in node.unusable.items():
            problems.add(name, f"{inputs[index].option}: {reason}")
    if any(each.is_linked for each in inputs) and not common_directories(nodes):
        # A mount keeps its path, so it works on each node by itself.
        has_new_paths = any(each.name or each.pinned for each in inputs)
        result = "all nodes get the original paths" if has_new_paths else "it reads the originals"
        for name in _without_links(nodes):
            problems.add(name, f"has no links to its copies, so {result}")
    return problems.take()


def common_directories(nodes: Nodes) -> list[str]:
    """The directories of links that all nodes have, best first."""
    return [each for each, count in _directory_counts(nodes).items() if count == len(nodes)]


def binds(nodes: Nodes, directory: bytes, cache_link: bytes) -> list[Bind]:
    """The sources and destinations that give a container the links in ``directory``.

    A source must exist on every node. For a cache that does not, it is each node's ``cache_link``.
    """
    counts = Counter(each for _, node in nodes for each in node.caches)
    caches = [
        (cache if counts[cache] == len(nodes) else cache_link, cache) for cache in sorted(counts)
    ]
    return [(directory, directory), *caches]


def caches_to_bind(nodes: Nodes) -> list[bytes]:
    """The directories that give a container the paths that ``get`` prints, in a job without links.

    A source must exist on every node. So for caches whose names differ, it is their directory.
    """
    caches = [set(node.caches) for _, node in nodes]
    if not caches:
        return []
    parents = [{cache.rpartition(b"/")[0] for cache in of_node} for of_node in caches]
    common = set.intersection(*caches) or set.intersection(*parents)
    return sorted(path for path in common if not (path + b"/").startswith(_BOUND_BY_APPTAINER))


def _without_links(nodes: Nodes) -> list[str]:
    """The nodes that lack the directory that most nodes have."""
    counts = _directory_counts(nodes)
    usual = max(counts, key=counts.__getitem__, default=None)
    return [name for name, node in nodes if usual not in node.directories]


def _directory_counts(nodes: Nodes) -> Counter[str]:
    """How many nodes have each directory of links."""
    return Counter(each for _, node in nodes for each in node.directories)


def progress(nodes: Nodes) -> Progress:
    """The sums over all nodes. One that does not know its totals yet counts as the largest."""
    largest = max((node.total_bytes or 0 for _, node in nodes), default=0)
    total_bytes = sum(
        node.done_bytes if node.fetched else node.total_bytes or largest for _, node in nodes
    )
    most_files = max((node.total_files for _, node in nodes), default=0)
    total_files = sum(
        node.done_files if node.fetched else node.total_files or most_files for _, node in nodes
    )

    ready = sum(node.fetched for _, node in nodes)
    details = [f"{ready} of {len(nodes)} nodes ready"] if len(nodes) > 1 else []
    waits = [node.waiting_for for _, node in nodes if node.waiting_for and not node.fetched]
    details += [f"waiting for {Counter(waits).most_common(1)[0][0]}"] if waits else []
    return (
        f"copying to {len(nodes)} node{'s' if len(nodes) > 1 else ''}",
        sum(node.done_bytes for _, node in nodes),
        total_bytes if largest else None,
        ", ".join(details),
        sum(node.done_files for _, node in nodes),
        total_files,
    )


class Protection(Struct):
    """``refusals``: why the job must not start. ``notices``: one for each read-only original."""

    refusals: list[str] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)

    @property
    def needs_namespace(self) -> bool:
        return bool(self.notices)


def uncached_inputs(options: Options, nodes: Nodes) -> list[int]:
    """The inputs that the job takes for copies, although a node would give the original."""
    indexes = [index for index, given in enumerate(options.inputs) if given.promises_copy]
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
        for name in _without_links(nodes):
            for index in indexes:
                problems.add(name, _refusal(options, index, "the node has no links to its copies"))

    for name, node in nodes:
        for index in lacking(node, indexes):
            if index in edited:
                cause = "the job may write to it (--writable)"
                problems.add(name, _refusal(options, index, cause))
    return problems.take()


def result_of_mounts(options: Options, nodes: Nodes, indexes: Sequence[int]) -> Protection:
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
    return Protection(refusals.take(), notices.take())


def _refusal(options: Options, index: int, cause: str) -> str:
    option = options.inputs[index].option
    return f"{option}: it has no copy, its original is writable, and {cause}; {_REMEDY}"
