"""The run of one campaign seed, in three phases.

* Jobs request, write and locate files under faults, until ``Plan.faults_until_s``.
* All faults end. Every job must get a cached copy within ``SETTLE_MAX_S``, and the cluster must
  become idle without leaking anything.
* Probes: a new file that all nodes request is read once; a node that lost a replica gets it from
  peers; a batch that no peer holds ends immediately.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from simulations.campaign import directory_phase
from simulations.campaign.plans import (
    CHUNK_BYTES,
    ONLY_A_PAUSE,
    ONLY_FIREWALLS,
    ONLY_HUNG_MOUNTS,
    HolderQuery,
    Output,
    Plan,
    draw,
    with_cancellations,
    with_long_spans,
)
from simulations.model.checkers import Watch
from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.faults import Fault, Faults
from simulations.model.nodes import Node
from simulations.model.writers import Writer
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.events import AnswerHolders, HoldersWanted
from swarmcache.engine.logic.node.fetching import ABANDON_S
from swarmcache.engine.logic.node.torrenting.partners import LINGER_S
from swarmcache.values.ids import VersionId

# The time allowed for recovery. The backoffs after a failed dial and after a failed peer are at
# most 30 s each.
SETTLE_MAX_S = 100.0
# A download without clients is abandoned after 60 s, and its connections close 30 s later.
REST_S = ABANDON_S + LINGER_S + 5.0
PROBE_MAX_S = 30.0
# Half of ``get.stall``. If a link needs longer for all requested files, a job may be starved for so
# long that the original path is the correct reply.
BUSY_MAX_S = 2.5
EVENTS_MAX = 300_000
# Request numbers of the plan's holder queries start here, above those of jobs. The probe uses 0.
QUERIES_FROM = 1 << 30


@dataclass(slots=True)
class Outcome:
    """The result of one seed. ``faults``: as planned. ``failure``: None if it passed."""

    seed: int
    theme: str
    faults: Sequence[Fault]
    failure: str | None
    node_s: float
    trace_digest: str
    injected: Counter[str] = field(default_factory=Counter)
    evaluated: Counter[str] = field(default_factory=Counter)


def run_seed(seed: int, faults: Sequence[Fault] | None = None) -> Outcome:
    """Run a seed's plan, optionally with only these faults."""
    plan = draw(seed)
    return run_plan(plan if faults is None else replace(plan, faults=tuple(faults)))


def run_in_full(seed: int, faults: Sequence[Fault] | None = None) -> Outcome:
    """``run_seed`` with long spans and cancelled jobs, as the campaign runs it."""
    plan = with_cancellations(with_long_spans(draw(seed)))
    return run_plan(plan if faults is None else replace(plan, faults=tuple(faults)))


def run_plan(plan: Plan) -> Outcome:
    """Run a plan. Any exception is recorded as its failure."""
    run = _Run(plan)
    failure = None
    try:
        run.run_phases()
    except Exception as error:  # it would have crashed a real daemon
        failure = f"{type(error).__name__}: {error}"
    cluster = run.cluster
    evaluated = run.watch.evaluated + Counter(
        {
            "machines checked": 2 * cluster.machine_events,
            "readers of the file server": cluster.file_server.checked,
            "right bytes and answered once": run.clients.answers,
            "long spans": cluster.transfers.long_spans,
            "long spans that were cut": cluster.transfers.cuts,
        }
    )
    node_s = cluster.engine.now_s * plan.settings.nodes
    digest = cluster.trace.digest
    return Outcome(
        plan.seed, plan.theme, plan.faults, failure, node_s, digest, run.faults.injected, evaluated
    )


class _Run:
    """One cluster, from its first job until it is idle."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.cluster = Cluster(plan.settings)
        self.cluster.engine.events_max = EVENTS_MAX
        self.clients = Clients(self.cluster)
        self.clients.on_done = self._job_done
        self.cluster.writers.on_done = self._job_done
        self.cluster.on_holders = self._holders_received
        self.faults = Faults(self.cluster, plan.faults)
        self.watch = Watch(self.cluster, self.clients)
        self._holders: AnswerHolders | None = None
        self._queries: dict[int, tuple[Node, int]] = {}  # pending: the node and its incarnation
        self._outputs: list[FileVersion] = []

    def run_phases(self) -> None:
        """Run all phases. Raises SimulationFailed or AssertionError."""
        plan, cluster = self.plan, self.cluster
        # With no minimum age, a small disk may evict a replica while it is being sent.
        enough = plan.settings.disk_bytes == math.inf and not plan.mixed_chunk_sizes
        if plan.theme in ("calm", "ends of nodes") and enough:
            self.watch.no_needless_reading()
        denied = {"chunk absent", "chunk corrupted", "peer lies"}
        corrupts = any(fault.kind in denied for fault in plan.faults)
        self.watch.expect_announcements = not plan.mixed_chunk_sizes and not corrupts
        only_hangs = plan.theme in (ONLY_HUNG_MOUNTS, ONLY_A_PAUSE)
        self.watch.expect_few_requests = only_hangs
        cluster.connect_all()
        paths = [b"/export/file%d" % number for number in range(len(plan.sizes_bytes))]
        for path, size_bytes in zip(paths, plan.sizes_bytes, strict=True):
            cluster.file_server.current[path] = FileVersion(path, size_bytes, 0)
        for job in plan.jobs:
            node = cluster.node_list[job.node]
            client = Client(node, paths[job.file], job.user, job.can_read, job.chunk_size_bytes)
            self.clients.want_at(job.at_s, client)
        for copy in plan.copies:
            writer = Writer(cluster.node_list[copy.node], copy.size_bytes, copy.user)
            cluster.writers.write_at(copy.at_s, writer)
        for together in plan.together:
            node = cluster.node_list[together.node]
            self.clients.want_together_at(together.at_s, node, paths[-plan.tiny_files :])
        for number, output in enumerate(plan.outputs):
            writer = Writer(cluster.node_list[output.node], output.size_bytes)
            writer.on_written = partial(self._written, output, b"/export/output%d" % number)
            cluster.writers.write_at(output.at_s, writer)
        for request, query in enumerate(plan.queries, QUERIES_FROM):
            cluster.engine.at(query.at_s, self._query, (request, query, paths[query.file]))
        self._run_until(plan.faults_until_s)
        if enough and not self.faults.injected:
            self._read_once()
        if plan.theme == ONLY_FIREWALLS:
            self._cached_despite_firewalls(enough)
        if only_hangs:
            self._progress_despite_hangs(enough)
        self.faults.end_all()
        self._await_jobs(SETTLE_MAX_S)
        self._rest()
        self._probe_new_file()
        self._probe_latecomer([*paths, *(version.path for version in self._outputs)])
        self._probe_batch()
        if plan.seed % directory_phase.EVERY == 1 and plan.settings.disk_bytes == math.inf:
            self._get_directory()
        self._rest()

    def _get_directory(self) -> None:
        """``Directories`` checks the age of each copy; every job must get one."""
        engine, directories = self.cluster.engine, self.cluster.directories
        faults = directory_phase.begin(self.cluster, self.plan.seed)
        self._run_until(engine.now_s + directory_phase.DURATION_S)
        faults.end_all()
        self.faults.injected += faults.injected
        end_s = engine.now_s + SETTLE_MAX_S
        while directories.pending and engine.now_s < end_s:
            self._run_until(engine.now_s + 1.0)
        message = f"a job never gets its directory: {dict(directories.failures)}"
        self.watch.require("every job gets its directory", not directories.pending, message)

    def _written(self, output: Output, path: bytes) -> None:
        """``cp`` has written a file: schedule its offer of a replica, and the readers."""
        cluster, now_s = self.cluster, self.cluster.engine.now_s
        version = cluster.file_server.current[path] = FileVersion(path, output.size_bytes, 0)
        self._outputs.append(version)
        offer = partial(cluster.disks.offer, cluster.node_list[output.node])
        cluster.engine.at(now_s + output.offer_s, offer, version)
        for delay_s, index in output.readers:
            self.clients.want_at(now_s + delay_s, Client(cluster.node_list[index], path))

    def _query(self, due: tuple[int, HolderQuery, VersionId]) -> None:
        request, query, path = due
        node = self.cluster.node_list[query.node]
        if node.alive:
            self._queries[request] = (node, node.incarnation)
            version_id = self.cluster.file_server.current[path].version_id
            self.cluster.post(node, HoldersWanted(request, [version_id], nodes_max=1))

    def _run_until(self, at_s: float) -> None:
        engine = self.cluster.engine
        engine.at(at_s, self._stop, None)
        while engine.now_s < at_s:
            engine.run(math.inf)

    def _stop(self, _: object) -> None:
        self.cluster.engine.stop()

    def _job_done(self, _: object) -> None:
        if not self.clients.waiting and not self.cluster.writers.pending:
            self.cluster.engine.stop()

    def _await_jobs(self, within_s: float) -> None:
        """Run until every job and copy has finished. Raises SimulationFailed on timeout."""
        engine = self.cluster.engine
        end_s = engine.now_s + within_s
        engine.at(end_s, self._stop, None)
        writing = self.cluster.writers.pending
        while (self.clients.waiting or writing) and engine.now_s < end_s:
            engine.run(math.inf)
        copies = f"{len(writing)} copies are unfinished, {within_s:g} s after the last fault,"
        self.watch.require("every copy is through", not writing, copies)
        left = list(self.clients.pending.values())
        why = max(self.clients.reasons, key=lambda key: self.clients.reasons[key], default="")
        self.watch.require(
            "everybody gets a cached copy",
            not left,
            f"{len(left)} jobs still wait or get the original ({why}), "
            f"{within_s:g} s after the last fault,",
        )

    def _rest(self) -> None:
        self._run_until(self.cluster.engine.now_s + REST_S)
        self.watch.at_rest(all_replicas_known=not self.plan.mixed_chunk_sizes)
        for kind, pending in (("query", self._queries), ("offer", self.cluster.disks.offers)):
            left = any(node.incarnation == incarnation for node, incarnation in pending.values())
            self.watch.require(f"no {kind} left", not left, f"a pending {kind} has no reply")

    def _read_once(self) -> None:
        if not self.clients.waiting:
            read_bytes = self.cluster.file_server.up.carried_bytes
            for version in self._outputs:  # read only if a job has beaten the offer
                output_bytes = self.cluster.readings.read_bytes[version.version_id]
                once = output_bytes <= version.size_bytes
                self.watch.require("each byte read once", once, "an output was read twice")
                read_bytes -= output_bytes
            wanted = {job.file for job in self.plan.jobs}
            total_bytes = sum(self.plan.sizes_bytes[file] for file in wanted)
            once = read_bytes == total_bytes
            self.watch.require("each byte read once", once, f"{read_bytes} of {total_bytes} read")
            if self._links_suffice():
                originals = self.cluster.originals
                self.watch.require("no original", not originals, f"{originals} originals")

    def _links_suffice(self) -> bool:
        settings = self.plan.settings
        slowest = min(settings.file_server_rate, settings.node_rate, settings.rack_rate)
        return sum(self.plan.sizes_bytes) <= slowest * BUSY_MAX_S

    def _cached_despite_firewalls(self, enough_space: bool) -> None:
        """A node that can read a file caches it, whichever peers it cannot reach. Unless its disk
        or its link is the limit, no job gets the original first."""
        failed = self.clients.waiting
        if enough_space and self._links_suffice():
            failed = failed or self.cluster.originals > 0
        message = f"a readable file was not cached behind a firewall: {self.clients.reasons}"
        self.watch.require("a readable file is cached", not failed, message)

    def _progress_despite_hangs(self, enough_space: bool) -> None:
        """Hung mounts hold up only their own nodes, and no hang gives a job the original path."""
        hung = self.cluster.file_server.hung
        jobs = [job for job in self.clients.pending.values() if job.node not in hung]
        writers = self.cluster.writers.pending
        copies = [it for it in writers if it.node not in hung and it.rest_bytes == it.size_bytes]
        message = f"{len(jobs)} jobs and {len(copies)} copies wait for the hung mounts of others"
        self.watch.require("progress elsewhere", not jobs and not copies, message)
        if enough_space and self._links_suffice():
            message = f"a job got the original path during a hang: {self.clients.reasons}"
            self.watch.require("a hang is no stall", not self.cluster.originals, message)

    # --- probes ----------------------------------------------------------------------------------

    def _alive(self) -> list[Node]:
        return [node for node in self.cluster.node_list if node.alive]

    def _trusting(self) -> bool:
        return not any(node.distrusted for node in self._alive())

    def _probe_new_file(self) -> None:
        """Without faults, a new file that all nodes request is read once."""
        cluster = self.cluster
        path = b"/export/probe"
        capacity_bytes = min(cluster.settings.disk_bytes, 5 * CHUNK_BYTES)
        size_bytes = int(capacity_bytes) - 1
        if size_bytes < 1:
            return
        cluster.file_server.current[path] = FileVersion(path, size_bytes, 0)
        before_bytes = cluster.file_server.up.carried_bytes
        originals = cluster.originals
        for node in self._alive():
            self.clients.want(Client(node, path))
        self._await_jobs(PROBE_MAX_S)
        read_bytes = cluster.file_server.up.carried_bytes - before_bytes
        if self._trusting():
            once = read_bytes == size_bytes
            self.watch.require(
                "a new file is read once", once, f"{read_bytes} of {size_bytes} bytes were read"
            )
            given = cluster.originals - originals
            self.watch.require("no original without faults", not given, f"{given} originals")

    def _probe_latecomer(self, paths: Sequence[bytes]) -> None:
        """A node that has lost its replica gets it from peers."""
        cluster = self.cluster
        for path in (
            [b"/export/probe"] if self.plan.mixed_chunk_sizes else [*paths, b"/export/probe"]
        ):
            version = cluster.file_server.current.get(path)
            if version is None or not version.size_bytes:
                continue
            holders = [node for node in self._alive() if self._holds(node, version)]
            if len(holders) < 2 or not self._trusting():
                continue
            node = holders[-1]
            self._check_holders(node, version, len(holders) - 1)
            cluster.disks.lose(node, version.version_id)
            before_bytes = cluster.file_server.up.carried_bytes
            self.clients.want(Client(node, path, can_read=False))
            self._await_jobs(PROBE_MAX_S)
            read_bytes = cluster.file_server.up.carried_bytes - before_bytes
            self.watch.require(
                "a latecomer reads nothing", not read_bytes, f"{read_bytes} bytes were read again"
            )

    def _probe_batch(self) -> None:
        """A batch that forms no group, since it has only one file, costs one query and no wait."""
        cluster = self.cluster
        path, now_s = b"/export/small probe", cluster.engine.now_s
        cluster.file_server.current[path] = FileVersion(path, 1, 0)
        self.clients.want_together_at(now_s, self._alive()[0], [path])
        self._run_until(now_s + 1.0)
        ended = not self.clients.together
        self.watch.require("no batch waits in vain", ended, "a batch without holders waits")
        self._await_jobs(PROBE_MAX_S)

    @staticmethod
    def _holds(node: Node, version: FileVersion) -> bool:
        replica = node.disk.replicas.get(version.version_id)
        return replica is not None and replica.settled

    def _check_holders(self, node: Node, version: FileVersion, count: int) -> None:
        """The tracker lists exactly ``count`` other holders."""
        cluster = self.cluster
        self._holders = None
        cluster.post(node, HoldersWanted(0, [version.version_id], nodes_max=count))
        self._run_until(cluster.engine.now_s + 1.0)
        answer: AnswerHolders | None = self._holders
        replied = answer is not None and answer.holders is not None
        self.watch.require("holders are told", replied, "a holder query got no result")
        if answer is not None and answer.holders is not None:
            known = answer.holders[0].count
            right = known == count and len(answer.holders[0].nodes) == count
            self.watch.require("holders are known", right, f"{known} of {count} holders are known")

    def _holders_received(self, node: Node, answer: AnswerHolders) -> None:
        if answer.request < QUERIES_FROM:
            self._holders = answer
            return
        pending = self._queries.pop(answer.request, None) == (node, node.incarnation)
        self.watch.require("one reply per query", pending, f"{node.name} replied to a query twice")
