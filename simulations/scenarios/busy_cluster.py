"""A busy cluster in which nothing fails, so no request may get the original path.

The seed chooses the jobs of several users: models, arrays, small requests, a directory and writes.
Their data starts on no, one or several nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

from simulations.engine.event_queue import SimulationFailed
from simulations.model.clients import Client
from simulations.model.directory_builds import SINGLE_FILES_MAX
from simulations.model.nodes import Node
from simulations.model.settings import USER, ClusterSettings
from simulations.model.source_directory import SourceDirectory
from simulations.scenarios.basic import CROWD_AT_S, Crowd, Result, Watch, bound_s
from swarmcache.chunks import FileVersion

USERS = (USER, "second", "third")
MODELS = 2
SHARD_COUNTS = (1, 8, 16, 30)
TASKS_PER_NODE_MAX = 4
SMALL_REQUESTS = 12
SMALL_SIZES_BYTES = (2, 100_000, 20_000_000)
WRITES = 3
# A checkpoint and the directory each have this fraction of a model's size.
CHECKPOINT_SHARE = 0.01
DIRECTORY_SHARE = 0.01
DIRECTORY_FILES = 200
SCAN_S = 0.1
# The jobs start within this fraction of the time that one model needs, so they overlap.
START_SPREAD = 0.5


@dataclass(slots=True)
class Task:
    """A process that gets a list of files, a few at a time. ``waited_s``: until its last reply."""

    node: Node
    user: str
    start_s: float
    unrequested: deque[FileVersion] = field(default_factory=deque)
    waited_s: float = 0.0


class BusyCluster:
    """A cluster with files and tasks. Add them, then call ``run``.

    ``size_bytes``: the size of all its data, from which the time limit follows.
    """

    def __init__(self, settings: ClusterSettings, size_bytes: int) -> None:
        settings = replace(settings, originals=False)
        self.crowd = Crowd("busy_cluster", settings, size_bytes, jobs=True)
        self.crowd.then = self._answered
        self.cluster = self.crowd.cluster
        self.nodes = self.cluster.node_list
        self._file_numbers = count()
        self._tasks: dict[int, Task] = {}  # by the ``id`` of each waiting client

    def add_files(
        self, file_count: int, size_bytes: int, holders: Sequence[Node] = ()
    ) -> list[FileVersion]:
        """Put files of this size on the file server, and into the caches of the holders."""
        files = []
        for _ in range(file_count):
            version = FileVersion(b"/export/%d" % next(self._file_numbers), max(size_bytes, 1), 0)
            self.cluster.file_server.current[version.path] = version
            for node in holders:
                self.cluster.disks.preload(node, version)
            files.append(version)
        return files

    def add_task(
        self, node: Node, files: Sequence[FileVersion], at_s: float = 0.0, user: str = USER
    ) -> Task:
        """Have a task request these files from ``at_s`` on, as many at once as ``get`` does."""
        task = Task(node, user, at_s, deque(files))
        for _ in range(SINGLE_FILES_MAX):
            self._request_next(task, at_s)
        return task

    def run(self, watch: Watch | None = None) -> Result:
        """Run all jobs to their end. Raises SimulationFailed if one falls back or is stuck."""
        result = self.crowd.run(self.nodes, watch)
        if self.cluster.directories.pending or self.cluster.writers.pending:
            raise SimulationFailed("a request for the directory or a write has not ended")
        if any(writer.unlimited for writer in self.cluster.writers.copied):
            raise SimulationFailed("a file was written without a slot")
        return result

    def _request_next(self, task: Task, at_s: float) -> None:
        if task.unrequested:
            path = task.unrequested.popleft().path
            client = self.crowd.want_at(at_s, task.node, path, user=task.user)
            self._tasks[id(client)] = task

    def _answered(self, client: Client) -> None:
        now_s = self.cluster.engine.now_s - CROWD_AT_S
        task = self._tasks.pop(id(client))
        task.waited_s = now_s - task.start_s
        self._request_next(task, now_s)


def busy_cluster(settings: ClusterSettings, size_bytes: int, watch: Watch | None = None) -> Result:
    """Three users' models, array, small requests and writes overlap; about SIZE in total."""
    busy = BusyCluster(settings, size_bytes)
    jobs = _RandomJobs(busy, size_bytes // (MODELS + 1))

    for _ in range(MODELS):
        jobs.add_model()
    jobs.add_array()
    jobs.add_directory()
    for _ in range(SMALL_REQUESTS):
        jobs.add_small_request()
    for _ in range(WRITES):
        jobs.add_write()
    return busy.run(watch)


class _RandomJobs:
    """Adds the jobs that the seed chooses. ``dataset_bytes``: the size of a model or an array."""

    def __init__(self, busy: BusyCluster, dataset_bytes: int) -> None:
        settings = busy.cluster.settings
        self._busy = busy
        self._dataset_bytes = dataset_bytes
        self._rng = Random(f"{settings.seed} busy cluster")
        self._last_start_s = START_SPREAD * bound_s(dataset_bytes, settings)

    def add_model(self) -> None:
        """Some nodes want the same shards."""
        shard_count = self._rng.choice(SHARD_COUNTS)
        shard_bytes = self._dataset_bytes // shard_count
        shards = self._busy.add_files(shard_count, shard_bytes, self._holders())

        at_s, user = self._start_s(), self._rng.choice(USERS)
        for node in self._some_nodes():
            self._busy.add_task(node, shards, at_s, user)

    def add_array(self) -> None:
        """Each task wants another file."""
        places = self._some_nodes() * self._rng.randint(1, TASKS_PER_NODE_MAX)
        file_bytes = self._dataset_bytes // len(places)
        files = self._busy.add_files(len(places), file_bytes, self._holders())

        at_s, user = self._start_s(), self._rng.choice(USERS)
        for node, file in zip(places, files, strict=True):
            self._busy.add_task(node, [file], at_s, user)

    def add_directory(self) -> None:
        """Some nodes want one directory at different times, so the early ones are its holders."""
        mean_bytes = self._dataset_bytes * DIRECTORY_SHARE / DIRECTORY_FILES
        sizes_bytes = [
            1 + int(mean_bytes * self._rng.expovariate(1)) for _ in range(DIRECTORY_FILES)
        ]
        self._busy.cluster.directories.source = SourceDirectory(sizes_bytes)

        for node in self._some_nodes():
            self._busy.crowd.get_directory(node, SCAN_S, self._start_s())

    def add_small_request(self) -> None:
        size_bytes = min(self._rng.choice(SMALL_SIZES_BYTES), self._dataset_bytes)
        files = self._busy.add_files(1, size_bytes, self._holders())

        node = self._rng.choice(self._busy.nodes)
        self._busy.add_task(node, files, self._start_s(), self._rng.choice(USERS))

    def add_write(self) -> None:
        size_bytes = self._rng.choice((2, 1 + int(self._dataset_bytes * CHECKPOINT_SHARE)))

        node = self._rng.choice(self._busy.nodes)
        self._busy.crowd.copy(node, size_bytes, self._rng.choice(USERS), self._start_s())

    def _holders(self) -> list[Node]:
        """No, one or several nodes. They are always the first ones, which are therefore busy."""
        return self._busy.nodes[: self._rng.choice((0, 1, 1, 3))]

    def _some_nodes(self) -> list[Node]:
        nodes = self._busy.nodes
        return self._rng.sample(nodes, self._rng.randint(1, len(nodes)))

    def _start_s(self) -> float:
        return self._rng.uniform(0, self._last_start_s)
