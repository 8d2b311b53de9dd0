"""The coordinator's view of the nodes' observers. Pure logic.

Invariant: the command waits for them at most ``START_MAX_S``, and the outcome says if that was too
short.

An observer is the process that notes which files the job opens on one node. The *explorers* are the
few that also search the file server for directories to watch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from msgspec import Struct

from swarmcache.run.logic import observations
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.events import CommandDue

START_MAX_S = 2.0  # enough to list a million files of a copy
# Further nodes would repeat the same requests to the file server.
_EXPLORERS_MAX = 4
_WORDS_MAX = 64

NodeId = tuple[int, int]  # its launcher, and its index there


class Outcome(Struct):
    """What the coordinator has learnt of a job.

    ``has_gaps``: an observer has begun after the command, or the job has lost copies.
    ``bypassing``: the names of the nodes whose tasks have run outside the job's namespace.
    """

    nodes: int
    observations: list[observations.Observation]
    has_gaps: bool = False
    bypassing: list[str] = []


class Observers:
    """Call ``ask`` just before the command starts, and ``outcome`` in the end."""

    def __init__(self) -> None:
        self._nodes = 0
        self._awaited: set[NodeId] = set()
        self._awaited_until_s = 0.0
        self._has_gaps = False
        self._names: dict[NodeId, str] = {}  # of the nodes that have had their copies all along
        self._parts: dict[NodeId, list[bytes]] = defaultdict(list)

    def ask(
        self, due: CommandDue, ready: Mapping[NodeId, str], nodes: int, now_s: float
    ) -> messages.Observe:
        """The request for all nodes. ``ready``: the names of those to wait for."""
        self._nodes, self._names = nodes, dict(ready)
        self._has_gaps |= len(ready) < nodes
        self._awaited, self._awaited_until_s = set(ready), now_s + START_MAX_S
        explorers = list(ready.values())[:_EXPLORERS_MAX]
        return messages.Observe(due.command[:_WORDS_MAX], due.search_path, explorers)

    def are_awaited(self, now_s: float) -> bool:
        return bool(self._awaited) and now_s < self._awaited_until_s

    def hear(self, node: NodeId, line: messages.Report | str, now_s: float) -> None:
        """Note an agent's report of its observer's start, its result, or lost copies."""
        match line:
            case messages.Observing() | messages.Exited() if now_s < self._awaited_until_s:
                self._awaited.discard(node)
            case messages.Disturbed():
                self._has_gaps = True
                self._names.pop(node, None)
            case messages.Observed():
                self._parts[node].append(line.part)

    def outcome(self) -> Outcome:
        decoded = {node: observations.decode(b"".join(it)) for node, it in self._parts.items()}
        results = {node: result for node, result in decoded.items() if result is not None}
        bypassing = [node for node, result in results.items() if result.bypasses_mounts]
        return Outcome(
            nodes=self._nodes,
            observations=list(results.values()),
            has_gaps=bool(self._awaited) or self._has_gaps,
            bypassing=sorted(self._names[node] for node in bypassing if node in self._names),
        )
