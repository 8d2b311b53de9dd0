"""Jobs that request one directory. Runs the production ``DirectoryRequest``.

Stands in for ``directories/daemon/driver.py``. A scan takes a fixed time, and its slot is not
modelled here: it takes one like a writer (``writers.py``). Snapshots reach other nodes at once. A
job that fails asks again.

Invariants: a job gets only a snapshot whose scan began after the job did, less its ``max_stale_s``,
and a copy with all changes until then; a request that has ended holds no memory for packs.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from simulations.engine.event_queue import SimulationFailed
from simulations.model.directory_builds import Build, Builds, NodeAnswer
from simulations.model.disk_work import DiskWork
from simulations.model.groups import GroupWork
from simulations.model.machine_runner import MachineRunner
from simulations.model.nodes import Node
from simulations.model.pack_readers import ClientSession, PackRead
from simulations.model.runtime import Runtime
from simulations.model.source_directory import SOURCE, SourceDirectory
from swarmcache.chunks import FileVersion
from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.grants import client_left
from swarmcache.directories.logic.pack_queue import PackBudget
from swarmcache.directories.logic.request import DirectoryRequest, Goal
from swarmcache.engine.logic.node import events
from swarmcache.engine.wire.control import SnapshotId
from swarmcache.engine.wire.snapshot import Snapshot
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.ids import Digest

RETRY_S = 0.5
STALL_S = 5.0  # the default of ``get.stall``
SNAPSHOT_BYTES = 1
DRIFT_MAX = 0.002  # between any two clocks


@dataclass(slots=True, eq=False)
class DirectoryJob:
    """``dies``: the client is killed during its first scan or pack, and the job starts again.
    ``stall_s``: the client is suspended for so long in the middle of its first pack.
    ``scanned_s``: when the scan that it was answered with began, on its node's clock."""

    node: Node
    scan_s: float
    max_stale_s: float = 0.0
    dies: bool = False
    stall_s: float = 0.0
    since_s: float = 0.0
    scanned_s: float = 0.0


@dataclass(slots=True)
class _Daemon:
    """What the requests of one daemon share. ``queue``: its first request has the copy's lock."""

    budget: PackBudget = field(default_factory=PackBudget)
    requests: dict[_Request, None] = field(default_factory=dict)
    queue: deque[tuple[_Request, ev.Scanned]] = field(default_factory=deque)
    copy: Snapshot | None = None  # if it is complete
    scanned_s: float = 0.0
    unpacked: set[Digest] = field(default_factory=set)


class Directories:
    """All such jobs. Set ``source`` first. ``scans``: how many were begun. ``failures``: why
    requests have failed, by reason code."""

    def __init__(self, runtime: Runtime, disks: DiskWork, groups: GroupWork) -> None:
        self.runtime = runtime
        self.disks = disks
        self.source = SourceDirectory([])
        self.pending: set[DirectoryJob] = set()
        self.scans = 0
        self.failures: Counter[str] = Counter()
        self.on_done: Callable[[DirectoryJob], None] | None = None
        self.builds = Builds(runtime, groups)
        self.began_s: dict[bytes, float] = {}  # of each scan, by its snapshot's version id
        self._engine = runtime.engine
        self._daemons: dict[Node, _Daemon] = defaultdict(_Daemon)
        self._sessions: dict[Node, list[ClientSession]] = defaultdict(list)

    def begin_at(self, at_s: float, job: DirectoryJob) -> None:
        job.since_s = at_s
        self.pending.add(job)
        self._engine.at(at_s, self._ask, job)

    def reads(self) -> Iterator[PackRead]:
        """The packs that clients have begun and not finished."""
        for sessions in self._sessions.values():
            for session in sessions:
                yield from session.active.values()

    def daemon_ended(self, node: Node) -> None:
        self.builds.running.pop(node, None)
        for session in self._sessions.pop(node, ()):
            session.kill()
        for request in self._daemons.pop(node, _Daemon()).requests:
            self._ask_later(request.job)

    def ended(self, request: _Request, error: Exception | None) -> None:
        """A request has its answer. Raises SimulationFailed."""
        job = request.job
        daemon = self._daemons[job.node]
        del daemon.requests[request]
        if daemon.budget.used_bytes and not daemon.requests:
            raise SimulationFailed(f"{job.node.name} has not given back the memory of packs")
        if error is None:
            self._done(job)
        elif self.runtime.settings.originals:
            self.failures[getattr(error, "reason_code", "")] += 1
            self._ask_later(job)
        else:
            raise SimulationFailed(f"{job.node.name} got no copy of the directory: {error}")

    def _ask_later(self, job: DirectoryJob) -> None:
        self._engine.at(self._engine.now_s + RETRY_S, self._ask, job)

    def _ask(self, job: DirectoryJob) -> None:
        node = job.node
        if node.lost:
            self._done(job)
        elif not node.alive or node.stopped:
            self._ask_later(job)
        else:
            daemon, session = self._daemons[node], ClientSession(self.runtime, node, self.source)
            self._sessions[node].append(session)
            daemon.requests[_Request(self, daemon, job, session)] = None

    def _done(self, job: DirectoryJob) -> None:
        self.pending.remove(job)
        if self.on_done is not None:
            self.on_done(job)


class _Request:
    """Carries out the effects of one ``DirectoryRequest``."""

    def __init__(
        self, model: Directories, daemon: _Daemon, job: DirectoryJob, session: ClientSession
    ) -> None:
        self.job = job
        self._model = model
        self._runtime = model.runtime
        self._engine = model.runtime.engine
        self._daemon = daemon
        self._node = job.node
        self._session = session
        self._wants_scan = False  # under the number ``_scan_id``
        self._build: Build | None = None
        self._scan_id = 0
        self._scan_began_s = 0.0
        self._building: ev.BeginBuild | None = None
        self._copy: Snapshot | None = None
        called_s = self._clock_s() - (self._engine.now_s - job.since_s)
        machine = DirectoryRequest(Goal(called_s, job.max_stale_s), daemon.budget, STALL_S)
        runner: MachineRunner[ev.RequestEvent, ev.RequestEffect] = MachineRunner(
            self._runtime, job.node, machine, self._carry_out, TimePassed()
        )
        self._post = runner.post
        session.on_advance = partial(self._post, ev.ClientAdvanced())
        session.on_silent = partial(self._post, ev.OperationFailed(client_left()))
        session.before_file = self._disturb
        self._post(ev.Started())

    def _clock_s(self) -> float:
        return self._node.clock.read(self._engine.now_s)

    def _carry_out(self, effect: ev.RequestEffect) -> None:
        daemon = self._daemon
        match effect:
            case ev.Recall():
                self.job.scanned_s = daemon.scanned_s
                self._answer_if(daemon.scanned_s >= effect.oldest_s)
            case ev.FindSnapshot():
                self._scan_id = self._model.builds.expect(self._scan_answered)
                self._wants_scan = True
                max_age_s = self._clock_s() - effect.oldest_s
                self._runtime.post(
                    self._node, events.ScanWanted(self._scan_id, SOURCE.key, max_age_s)
                )
            case ev.ScanSource():
                self._scan(effect.careful)
            case ev.PublishSnapshot():
                self._publish(effect.scanned)
            case ev.EndScanRight():
                self._runtime.post(self._node, events.ScanEnded(self._scan_id, effect.snapshot))
            case ev.LookUp():
                daemon.queue.append((self, effect.scanned))
                if len(daemon.queue) == 1:
                    self.look_up(effect.scanned)
            case ev.LoadSnapshot():
                revised = self._model.source.load(effect.scanned.digest, effect.revision)
                self._post(ev.SnapshotLoaded(revised))
            case ev.BeginBuild():
                self._begin_build(effect)
            case ev.FillSegment() | ev.FindGroups() | ev.FillGroup() | ev.GetLargeFiles():
                assert self._build is not None, "filling without a build"
                self._build.carry_out(effect)
            case ev.Commit():
                self._commit()
            case ev.Release():
                self._release()
            case ev.Finished():
                self._answer(effect.error)

    def _disturb(self) -> None:
        job = self.job
        if job.dies:
            job.dies = False
            self._session.kill()
            self._post(ev.OperationFailed(client_left()))
        elif job.stall_s:
            self._session.suspend(job.stall_s)
            job.stall_s = 0.0

    # --- the snapshot -----------------------------------------------------------------------------

    def _scan_answered(self, answer: NodeAnswer) -> None:
        assert isinstance(answer, events.AnswerScan)
        job, now_s, named = self.job, self._engine.now_s, answer.snapshot
        if named is None:
            self._post(ev.ScanRightGranted(answer.tracker))
            return
        began_s = self._model.began_s[named.version_id]
        if began_s < self._oldest_s():
            raise SimulationFailed(f"{job.node.name} got an outdated snapshot at {now_s:.3f} s")
        if answer.began_s > self._clock_s() - (now_s - began_s) + self._slack_s():
            raise SimulationFailed(f"{job.node.name} takes a snapshot for newer than it is")
        self._post(ev.SnapshotFound(ev.Scanned(named.digest, named.size_bytes, answer.began_s)))

    def _slack_s(self) -> float:
        return DRIFT_MAX * (self.job.max_stale_s + self._engine.now_s - self.job.since_s)

    def _oldest_s(self) -> float:
        """The earliest virtual time whose state of the directory the job accepts."""
        return self.job.since_s - self.job.max_stale_s - self._slack_s()

    def _scan(self, careful: bool) -> None:
        self._model.scans += 1
        self._scan_began_s, self._session.scanning = self._engine.now_s, True
        snapshot, scan_id = self._model.source.scan(careful=careful), self._scan_id
        found = ev.SnapshotFound(ev.Scanned(snapshot.digest, SNAPSHOT_BYTES, self._clock_s()))

        def finish() -> None:
            self._session.scanning = False
            if self.job.dies:
                self._disturb()
            elif self._wants_scan and scan_id == self._scan_id:
                self._post(found)

        self._post(ev.ScanBegun())
        self._session.in_client(finish, self.job.scan_s)

    def _publish(self, scanned: ev.Scanned) -> None:
        version = FileVersion(b"/export/snapshot%d" % self._scan_id, SNAPSHOT_BYTES, 0)
        version_id, model = version.version_id, self._model
        self._runtime.versions[version_id] = version
        model.began_s[version_id] = self._scan_began_s
        model.disks.publish_batch(self._node, [version])
        model.disks.files_announced(self._node, [version_id])
        self._runtime.post(self._node, events.ReplicasRecovered([version_id]))
        self._post(ev.SnapshotPublished(SnapshotId(version_id, scanned.digest, SNAPSHOT_BYTES)))

    # --- the copy ---------------------------------------------------------------------------------

    def look_up(self, scanned: ev.Scanned) -> None:
        """This request has got the lock."""
        self.job.scanned_s = max(self._daemon.scanned_s, scanned.began_s)
        copy, later = self._daemon.copy, self._daemon.scanned_s >= scanned.began_s
        self._answer_if(copy is not None and (later or copy.digest == scanned.digest))

    def _answer_if(self, recent: bool) -> None:
        self._copy = self._daemon.copy if recent else None
        self._post(ev.CopyMissing() if self._copy is None else ev.CopyReady())

    def _begin_build(self, effect: ev.BeginBuild) -> None:
        model = self._model
        self._building = effect
        self._daemon.copy = None
        self._build = Build(
            model.builds, self._node, model.source, self._session, self._daemon.unpacked, self._post
        )
        self._post(self._build.plan(effect.snapshot))

    def _commit(self) -> None:
        build, daemon = self._building, self._daemon
        assert build is not None
        if any(each.pack_digest not in daemon.unpacked for each in build.snapshot.segments):
            raise SimulationFailed(f"{self._node.name} commits a copy that lacks a pack")
        daemon.copy, daemon.scanned_s = build.snapshot, build.began_s
        self._answer_if(True)

    def _release(self) -> None:
        daemon = self._daemon
        if self._build is not None:
            self._build.cancel()
            self._build = None
        self._wants_scan = False
        self._model.builds.waiters.pop(self._scan_id, None)
        self._runtime.post(self._node, events.ScanEnded(self._scan_id))
        had_lock = bool(daemon.queue) and daemon.queue[0][0] is self
        daemon.queue = deque(each for each in daemon.queue if each[0] is not self)
        if had_lock and daemon.queue:
            daemon.queue[0][0].look_up(daemon.queue[0][1])
        self._post(ev.Released())

    def _answer(self, error: Exception | None) -> None:
        source, copy = self._model.source, self._copy
        if error is None and not (copy and source.is_as_recent(copy, self._oldest_s())):
            raise SimulationFailed(f"{self._node.name} answered with an outdated copy")
        self._session.close()
        self._model.ended(self, error)
