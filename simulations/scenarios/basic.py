"""The flash crowd scenarios, and the setup and measurements that all scenarios share.

A scenario builds a cluster, runs it and measures it. Its result depends only on its settings.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import islice
from random import Random
from typing import TypeAlias

from simulations.formula import wait_with_swarmcache_s
from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.directories import DirectoryJob
from simulations.model.directory_builds import SINGLE_FILES_MAX
from simulations.model.failover import FailoverDriver
from simulations.model.nodes import Node
from simulations.model.processes import Processes
from simulations.model.settings import USER, ClusterSettings
from simulations.model.writers import Writer
from swarmcache.chunks import FileVersion

# Requests start late enough for every daemon to have registered.
CROWD_AT_S = 1.0
# A run counts as hung after this multiple of the bound, plus a minute.
TIMEOUT_FACTOR = 100
# gray_nodes: one node in ``GRAY_EVERY`` has this fraction of the link rate.
GRAY_EVERY = 20
GRAY_RATE = 0.1
# churn: the fraction of nodes that is killed, and when, in fractions of the bound.
KILLED = 0.1
KILLED_BETWEEN = (0.25, 0.75)

# A progress callback; see ``Engine.watch``.
Watch: TypeAlias = Callable[[Cluster], None]


@dataclass(frozen=True, slots=True)
class Observed:
    """The data for plots. Times are relative to the request.

    ``answered_s``: the reply times of the measured nodes, sorted. ``readers``: the number of file
    server readers from each time on. ``sent_bytes``: the upload of each node.
    """

    answered_s: tuple[float, ...]
    readers: tuple[tuple[float, int], ...]
    sent_bytes: tuple[int, ...]
    server_bytes: int


@dataclass(frozen=True, slots=True)
class Result:
    """The measurements of one run; ``python -m simulations --help`` defines them.

    Times are relative to the request and exclude nodes that were slowed down or killed on purpose.
    """

    scenario: str
    seed: int
    nodes: int
    size_bytes: int
    node_rate: float
    file_server_rate: float
    slots_max: int
    efficiency: float
    amplification: float
    readers_peak: int
    first_node_s: float
    median_node_s: float
    last_node_s: float
    bound_s: float
    messages: int
    message_bytes: int
    repeats: int
    deadlines_missed: int
    uploads_refused: int
    machine_events: int
    engine_events: int
    trace_digest: str
    originals: int
    requests: int
    hits: int
    copies: int
    last_copy_s: float
    into_racks: float
    observed: Observed
    elections: int = 0
    meeting_operations: float = 0.0
    daemon_cpu_s: dict[str, float] = field(default_factory=dict)
    tracker_cpu_s: float = 0.0
    read_share_max: float = 0.0

    def as_json(self) -> dict[str, object]:
        """Plain data for ``--json``."""
        figures = asdict(replace(self, observed=Observed((), (), (), 0)))
        del figures["observed"]
        return figures


def bound_s(size_bytes: int, settings: ClusterSettings) -> float:
    """The fluid bound: no protocol can deliver the file to all nodes faster.

    The file server sends the file once, each node receives and writes it once, and so it also
    enters each rack once.
    """
    return max(wait_with_swarmcache_s(size_bytes, settings), size_bytes / settings.rack_rate)


def flash_crowd(settings: ClusterSettings, size_bytes: int, watch: Watch | None = None) -> Result:
    """Every node requests the same uncached file at the same instant.

    Like all scenarios, raises SimulationFailed or AssertionError if an invariant is violated.
    """
    crowd = Crowd("flash_crowd", settings, size_bytes)
    return crowd.run(crowd.cluster.node_list, watch)


def gray_nodes(settings: ClusterSettings, size_bytes: int, watch: Watch | None = None) -> Result:
    """A flash crowd; one node in 20 has a tenth of the link rate and is not measured."""
    crowd = Crowd("gray_nodes", settings, size_bytes)
    return crowd.run(slow_down_some(crowd), watch)


def slow_down_some(crowd: Crowd) -> list[Node]:
    """Give one node in ``GRAY_EVERY`` a slow link, and return the others."""
    settings = crowd.cluster.settings
    rng = Random(f"{settings.seed} gray nodes")
    nodes = crowd.cluster.node_list
    gray = set(rng.sample(range(len(nodes)), max(len(nodes) // GRAY_EVERY, 1)))
    gray_rate = settings.node_rate * GRAY_RATE
    for index in sorted(gray):
        node = nodes[index]
        node.up.rate = node.up.free = gray_rate
        node.down.rate = node.down.free = node.receive_rate(gray_rate)
    return [node for node in nodes if node.index not in gray]


def churn(settings: ClusterSettings, size_bytes: int, watch: Watch | None = None) -> Result:
    """A flash crowd; a tenth of the nodes is killed midway and is not measured."""
    crowd = Crowd("churn", replace(settings, originals=True), size_bytes)
    rng = Random(f"{settings.seed} churn")
    cluster = crowd.cluster
    nodes = cluster.node_list
    killed = rng.sample(range(len(nodes)), max(round(len(nodes) * KILLED), 1))
    for index in killed:
        at_s = CROWD_AT_S + rng.uniform(*KILLED_BETWEEN) * crowd.bound_s
        cluster.engine.at(at_s, Processes(cluster).kill, nodes[index])
    return crowd.run([node for node in nodes if node.index not in killed], watch)


class Crowd:
    """A cluster in which every node requests the same file at the same instant.

    With ``jobs``, the scenario schedules the requests, and a job that gets the original retries.
    """

    def __init__(
        self,
        scenario: str,
        settings: ClusterSettings,
        size_bytes: int,
        *,
        jobs: bool = False,
        failover: type[FailoverDriver] = FailoverDriver,
    ) -> None:
        self.scenario = scenario
        self.cluster = Cluster(settings, failover)
        self.version = FileVersion(f"/export/{USER}/corpus.hdf".encode(), size_bytes, 0)
        self.bound_s = bound_s(size_bytes, settings)
        self.clients = Clients(self.cluster) if jobs else None
        self._waits_s: list[float] = []
        self._lists: dict[Node, Iterator[bytes]] = {}  # the files that are not yet requested
        self._list_ended_s: dict[Node, float] = {}
        self._unfinished = 0
        # Called after a job has got its file.
        self.then: Callable[[Client], None] | None = None
        if self.clients is not None:
            self.cluster.file_server.current[self.version.path] = self.version
            self.clients.on_done = self._job_done

    def want_at(
        self, at_s: float, node: Node, path: bytes, *, keeps_asking: bool = True, user: str = USER
    ) -> Client:
        """Start a job on a node, ``at_s`` after ``CROWD_AT_S``."""
        assert self.clients is not None, "a crowd without jobs of its own"
        client = Client(node, path, user, keeps_asking=keeps_asking)
        self.clients.want_at(CROWD_AT_S + at_s, client)
        self._unfinished += 1
        return client

    def want_list(self, at_s: float, node: Node, paths: Sequence[bytes]) -> None:
        """Start a node's only job, which requests these files several at a time, like ``get``."""
        self._lists[node] = iter(paths)
        for path in islice(self._lists[node], SINGLE_FILES_MAX):
            self.want_at(at_s, node, path)

    def _continue_list(self, node: Node) -> None:
        at_s = self._list_ended_s[node] = self.cluster.engine.now_s - CROWD_AT_S
        if (path := next(self._lists[node], None)) is not None:
            self.want_at(at_s, node, path)

    def get_directory(self, node: Node, scan_s: float, at_s: float = 0.0) -> None:
        """Start a job that gets ``cluster.directories.source``."""
        start_s = CROWD_AT_S + at_s + scan_s * node.index / len(self.cluster.nodes)
        self.cluster.directories.on_done = self._directory_done
        self.cluster.directories.begin_at(start_s, DirectoryJob(node, scan_s))
        self.cluster.requests += 1
        self.cluster.wanted_bytes += self.cluster.directories.source.size_bytes
        self._unfinished += 1

    def _directory_done(self, _: DirectoryJob) -> None:
        self._waits_s.append(self.cluster.engine.now_s - CROWD_AT_S)
        self._one_finished()

    def copy(self, node: Node, size_bytes: int, user: str, at_s: float = 0.0) -> None:
        """Start a copy from a node to the file server, ``at_s`` after ``CROWD_AT_S``."""
        self.cluster.writers.on_done = self._copied
        self.cluster.writers.write_at(CROWD_AT_S + at_s, Writer(node, size_bytes, user))
        self._unfinished += 1

    def _copied(self, _: Writer) -> None:
        self._one_finished()

    def _job_done(self, client: Client) -> None:
        assert self.clients is not None and client.done_s is not None
        self._waits_s.append(client.done_s - client.since_s)
        if client.node in self._lists:
            self._continue_list(client.node)
        if self.then is not None:
            self.then(client)
        self._one_finished()

    def _one_finished(self) -> None:
        self._unfinished -= 1
        if not self._unfinished:
            self.cluster.engine.stop()

    def run(self, counted: Sequence[Node], watch: Watch | None) -> Result:
        """Run, check all invariants, and measure the ``counted`` nodes."""
        cluster = self.cluster
        cluster.connect_all()
        if self.clients is None:
            cluster.engine.at(CROWD_AT_S, self._request_all, None)
        if watch is not None:
            cluster.engine.watch = lambda: watch(cluster)
        cluster.run(CROWD_AT_S + 60 + TIMEOUT_FACTOR * self.bound_s)
        cluster.check()
        if self.clients is None:
            for node in counted:
                cluster.check_replica(node, self.version)
        return self._measure(counted)

    def _request_all(self, _: object) -> None:
        for index in range(self.cluster.settings.nodes):
            self.cluster.want_file(index, self.version, request=1)

    def _answered_s(self, counted: Sequence[Node]) -> list[float]:
        if self._lists:
            return [self._list_ended_s[node] for node in counted]
        return self._waits_s or [
            each - CROWD_AT_S for node in counted for each in node.answered_s.values()
        ]

    def _observe(self, counted: Sequence[Node]) -> Observed:
        server = self.cluster.file_server
        return Observed(
            tuple(sorted(self._answered_s(counted))),
            tuple((max(at_s - CROWD_AT_S, 0.0), readers) for at_s, readers in server.history),
            tuple(node.up.carried_bytes for node in self.cluster.node_list),
            server.up.carried_bytes,
        )

    def _into_racks(self) -> float:
        racks = dict.fromkeys(node.rack.down for node in self.cluster.node_list if node.rack)
        needed_bytes = max(len(racks) * self.version.size_bytes, 1)
        return sum(link.carried_bytes for link in racks) / needed_bytes

    def _measure(self, counted: Sequence[Node]) -> Result:
        cluster, settings = self.cluster, self.cluster.settings
        observed = self._observe(counted)
        times_s = observed.answered_s
        read_bytes = cluster.file_server.read_bytes
        copied_s = [each.done_s for each in cluster.writers.copied if each.done_s is not None]
        busiest = max((cluster.cpus[name] for name in cluster.nodes), key=lambda cpu: cpu.total_s)
        return Result(
            scenario=self.scenario,
            seed=settings.seed,
            nodes=settings.nodes,
            size_bytes=self.version.size_bytes,
            node_rate=settings.node_rate,
            file_server_rate=settings.file_server_rate,
            slots_max=settings.slots_max,
            efficiency=self.bound_s / times_s[-1],
            amplification=observed.server_bytes / self.version.size_bytes,
            readers_peak=cluster.file_server.readers_peak,
            first_node_s=times_s[0],
            median_node_s=times_s[len(times_s) // 2],
            last_node_s=times_s[-1],
            bound_s=self.bound_s,
            messages=cluster.trace.messages,
            message_bytes=cluster.trace.message_bytes,
            repeats=cluster.transfers.repeats,
            deadlines_missed=cluster.transfers.deadlines_missed,
            uploads_refused=cluster.transfers.uploads_refused,
            machine_events=cluster.machine_events,
            engine_events=cluster.engine.events,
            trace_digest=cluster.trace.digest,
            originals=cluster.originals,
            requests=cluster.requests,
            hits=cluster.hits,
            copies=len(cluster.writers.copied),
            into_racks=self._into_racks(),
            last_copy_s=max((each - CROWD_AT_S for each in copied_s), default=0.0),
            read_share_max=max(read_bytes.values(), default=0) / max(read_bytes.total(), 1),
            observed=observed,
            daemon_cpu_s={kind: used_s for kind, used_s in busiest.used_s.items() if used_s},
            tracker_cpu_s=cluster.cpus[cluster.tracker.name].total_s,
        )
