"""Jobs that request a path from their daemon until they get a cached copy.

A real job accepts the original path. These retry instead, which shows that the cluster recovers
from a fault. A job whose daemon is dead waits for its restart.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from simulations.model.cluster import Cluster
from simulations.model.nodes import Node
from simulations.model.settings import USER
from swarmcache.chunks import FileVersion

RETRY_S = 0.5


@dataclass(slots=True)
class Client:
    """One job on one node. With ``keeps_asking`` it retries until it has a cached copy."""

    node: Node
    path: bytes
    user: str = USER
    can_read: bool = True
    chunk_size_bytes: int | None = None
    keeps_asking: bool = True
    since_s: float = 0.0
    asked_s: float = 0.0
    done_s: float | None = None
    originals: int = 0


class Clients:
    """All jobs of a cluster. ``reasons`` counts why they got the original path."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._requests = 0
        self._asked: dict[int, int] = {}  # job number by request
        self.pending: dict[int, Client] = {}  # unfinished jobs, by number
        self.jobs = 0
        self.answers = 0
        self.longest_s = 0.0
        self.reasons: dict[str, int] = {}
        self.on_done: Callable[[Client], None] | None = None
        # Pending batches by request: start time, node and paths.
        self.together: dict[int, tuple[float, Node, Sequence[bytes]]] = {}
        cluster.on_answer = self._answered
        cluster.on_files = self._answered_together

    @property
    def waiting(self) -> bool:
        """Whether any job is unfinished."""
        return bool(self.pending or self.together)

    def want(self, client: Client) -> None:
        """Start a job now."""
        self.jobs += 1
        client.since_s = self._cluster.engine.now_s
        self.pending[self.jobs] = client
        self._ask(self.jobs)

    def want_at(self, at_s: float, client: Client) -> None:
        """Start a job at this time."""
        self._cluster.engine.at(at_s, self.want, client)

    def want_together_at(self, at_s: float, node: Node, paths: Sequence[bytes]) -> None:
        """At this time, start a job that requests files as a batch."""
        self._cluster.engine.at(at_s, self._want_together, (node, paths))

    def _want_together(self, wanted: tuple[Node, Sequence[bytes]]) -> None:
        """Like the real client, request singly what the batch does not deliver."""
        node, paths = wanted
        if node.lost:
            return
        self._requests += 1
        self.together[self._requests] = (self._cluster.engine.now_s, node, paths)
        current = self._cluster.file_server.current
        missing = [
            version
            for version in map(current.__getitem__, paths)
            if version.version_id not in node.disk.replicas
        ]
        if node.alive and missing:
            self._cluster.want_files(node, missing, self._requests)
        else:
            self._answered_together(node, self._requests)

    def _answered_together(self, node: Node, request: int) -> None:
        """Deferred, so as not to re-enter the state machine that replied."""
        self._cluster.engine.at(self._cluster.engine.now_s, self._ask_singly, request)

    def _ask_singly(self, request: int) -> None:
        _, node, paths = self.together.pop(request)
        for path in paths:
            self.want(Client(node, path))

    def _ask(self, number: int) -> None:
        client = self.pending[number]
        if client.node.lost:
            del self.pending[number]
            return
        if not client.node.alive:
            self._ask_again(number)
            return
        client.asked_s = self._cluster.engine.now_s
        self._requests += 1
        self._asked[self._requests] = number
        self._cluster.want_file(
            client.node.index,
            self._cluster.file_server.current[client.path],
            self._requests,
            user=client.user,
            can_read=client.can_read,
            chunk_size_bytes=client.chunk_size_bytes,
        )

    def _ask_again(self, number: int) -> None:
        self._cluster.engine.at(self._cluster.engine.now_s + RETRY_S, self._ask, number)

    def _answered(
        self, node: Node, request: int, version: FileVersion, cached: bool, reason: str
    ) -> None:
        number = self._asked.pop(request)
        client = self.pending[number]
        now_s = self._cluster.engine.now_s
        self.answers += 1
        self.longest_s = max(self.longest_s, now_s - client.asked_s)
        if not cached:
            client.originals += 1
            self.reasons[reason] = self.reasons.get(reason, 0) + 1
            if client.keeps_asking:
                self._ask_again(number)
                return
        del self.pending[number]
        client.done_s = now_s
        if self.on_done is not None:
            self.on_done(client)

    def asked_s(self, node: Node, version: FileVersion) -> float:
        """The time of the oldest pending request for this file on this node, or -inf."""
        return min(
            (
                client.asked_s
                for client in (self.pending[number] for number in self._asked.values())
                if client.node is node and client.path == version.path
            ),
            default=-math.inf,
        )

    def waiting_since_s(self) -> list[float]:
        """The start times of all pending requests."""
        singly_s = [self.pending[number].asked_s for number in self._asked.values()]
        return singly_s + [since_s for since_s, _, _ in self.together.values()]
