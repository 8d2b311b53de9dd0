"""A job array under ``run --share``: each job has a daemon, and one of them is the tracker.

The jobs elect that tracker through a meeting place. Each gets the file, computes and ends. A tenth
is killed, and so is the tracker's job in the middle of the first download. At the start the place
names a tracker that is gone. An operation on it takes 10 ms, and one listing in four is up to 60 s
old.

The simulation fails if the slot limit is exceeded, or a job gets the original path or runs alone.
The times include the 3 s for which a new tracker grants nothing, so ``efficiency`` says little
about small files.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from random import Random

from simulations.engine.event_queue import SimulationFailed
from simulations.model.clients import Client
from simulations.model.nodes import Node
from simulations.model.processes import Processes
from simulations.model.settings import ClusterSettings
from simulations.model.sharing import SharingDriver
from simulations.scenarios.basic import CROWD_AT_S, KILLED, Crowd, Result, Watch
from swarmcache.membership.logic.sharing import STALL_S, Term

# This fraction of the jobs starts within one second. Each of the others starts when one has ended.
AT_ONCE = 0.5
COMPUTE_S = (2.0, 10.0)
POLL_MIN_S = 0.005


def shared_array(settings: ClusterSettings, size_bytes: int, watch: Watch | None = None) -> Result:
    """Each node is a short job of 'run --share'; some are killed, the first tracker's too."""
    array = _Array(replace(settings, originals=True, stall_s=STALL_S), size_bytes)
    result = array.run([], watch)
    driver = array.driver
    if array.fallbacks or driver.warnings:
        raise SimulationFailed(f"{array.fallbacks} jobs fell back; warnings: {driver.warnings[:1]}")
    return replace(
        result,
        originals=0,  # the requests of killed jobs do not count
        elections=max(driver.place.terms) - 1,
        meeting_operations=driver.place.operations / settings.nodes,
    )


class _Array(Crowd):
    """The scheduler and its jobs. The place still names the tracker of an array that was killed."""

    def __init__(self, settings: ClusterSettings, size_bytes: int) -> None:
        super().__init__("shared_array", settings, size_bytes, jobs=True, failover=SharingDriver)
        assert isinstance(self.cluster.failover, SharingDriver)
        self.driver = self.cluster.failover
        self.driver.place.create(Term(1, "earlier:7381"))
        self.fallbacks = 0
        self._engine = self.cluster.engine
        self._rng = Random(f"{settings.seed} shared array")
        self._queue = deque(self.cluster.node_list)
        self._unfinished = settings.nodes
        for _ in range(max(int(settings.nodes * AT_ONCE), 1)):
            self._engine.at(CROWD_AT_S + self._rng.random(), self._start, self._queue.popleft())
        if settings.nodes > 1:
            self._engine.at(CROWD_AT_S, self._kill_tracker_midway, None)

    def _start(self, node: Node) -> None:
        assert self.clients is not None
        self.driver.meet(node, node)
        self.clients.want(Client(node, self.version.path, keeps_asking=False))
        if node.index and self._rng.random() < KILLED:
            self._after(self._rng.uniform(0, max(COMPUTE_S)), node, killed=True)

    def _job_done(self, client: Client) -> None:
        if client.node.alive:
            self.fallbacks += client.originals
            self._waits_s.append(self._engine.now_s - client.since_s)
            self._after(self._rng.uniform(*COMPUTE_S), client.node, killed=False)

    def _after(self, delay_s: float, node: Node, *, killed: bool) -> None:
        self._engine.at(self._engine.now_s + delay_s, self._kill if killed else self._end, node)

    def _kill_tracker_midway(self, _: object) -> None:
        if 2 * self.cluster.file_server.up.carried_bytes < self.version.size_bytes:
            pause_s = max(self.bound_s / 10, POLL_MIN_S)
            self._engine.at(self._engine.now_s + pause_s, self._kill_tracker_midway, None)
            return
        for node in list(self.driver.acting):
            self._kill(node)

    def _end(self, node: Node) -> None:
        self.driver.leave(node)
        self._kill(node)

    def _kill(self, node: Node) -> None:
        if node.alive:
            Processes(self.cluster).kill(node)
            if self._queue:
                self._engine.at(self._engine.now_s, self._start, self._queue.popleft())
            self._one_finished()
