"""One seed of ``campaign --gossip``: a small cluster must converge after random faults.

All daemons start, and faults are injected (``simulations/gossip/faults.py``). Within
``SETTLE_MAX_S`` after the last fault, every view must hold exactly the live nodes with their
current state. It must then stay correct, with little traffic. A node without faults must never
declare another such node dead, however many others have faults.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random

from simulations.campaign.seed_run import Outcome
from simulations.engine.clocks import Clock
from simulations.engine.event_queue import SimulationFailed
from simulations.gossip.cluster import DATAGRAM_MAX_BYTES, GossipNode, GossipSettings
from simulations.gossip.faults import OF_DAEMONS, OF_NETWORK, GossipFaults, struck
from simulations.gossip.scenarios import WINDOW_S, Run
from simulations.model.faults import Fault
from swarmcache.membership.logic.gossip.events import MembersChanged
from swarmcache.membership.logic.gossip.records import MemberState
from swarmcache.membership.logic.gossip.state import BUDGET_BYTES_PER_S

THEMES = {
    "daemons": [*OF_DAEMONS],
    "network": [*OF_NETWORK],
    "everything": [*OF_DAEMONS, *OF_NETWORK],
}
FAULTS_MAX = 10
FAULTS_UNTIL_S = 40.0
# Mean durations: too short to notice, about one suspicion timeout, and much longer.
DURATIONS_S = (0.5, 8.0, 30.0)
CLOCK_SPREAD_S = 1000.0
CLOCK_DRIFT = 0.0005
CHECK_EVERY = 10
EVENTS_MAX = 2_000_000
# ``REST_MAX_BYTES_PER_S`` and ``EVENTS_MAX`` hold up to this cluster size.
NODES_MAX = 100
# Twice the time that a newly started cluster may take to converge.
SETTLE_MAX_S = 120.0
RIGHT_S = 30.0
GREETING_DATAGRAMS = 2
# Three periods, after which ``status`` shows a node as suspected.
AGE_MAX_S = 30.0
# Twice what a node sends in a cluster of 100 with 10% loss.
REST_MAX_BYTES_PER_S = 2600.0
# For any node over ten seconds, under any fault. Probes and acks may overdraw the budget.
MAX_BYTES_PER_S = 2 * BUDGET_BYTES_PER_S


@dataclass(frozen=True, slots=True)
class GossipPlan:
    """The settings and faults of one seed."""

    theme: str
    settings: GossipSettings
    faults: tuple[Fault, ...]


def draw(seed: int, nodes: int | None = None) -> GossipPlan:
    """The plan of this seed, with ``nodes`` nodes or 2 to 24. One fault in three affects several
    nodes."""
    rng = Random(f"gossip plan {seed}")
    theme = rng.choice(list(THEMES))
    nodes = nodes or rng.choice((2, 3, 4, 5, 6, 8, 12, 24))
    faults = []
    for _ in range(rng.randint(1, FAULTS_MAX)):
        count = rng.choice((1, 1, rng.randint(1, nodes)))
        first = rng.randint(0, nodes - count)
        at_s, kind = rng.random() * FAULTS_UNTIL_S, rng.choice(THEMES[theme])
        duration_s = rng.expovariate(1 / rng.choice(DURATIONS_S))
        faults.append(Fault(at_s, kind, first, first + count - 1, duration_s, rng.random()))
    settings = GossipSettings(nodes, seed, rng.choice((0.0, 0.1)), check_every=CHECK_EVERY)
    return GossipPlan(theme, settings, tuple(sorted(faults, key=lambda fault: fault.at_s)))


def run_seed(seed: int, faults: Sequence[Fault] | None = None, nodes: int | None = None) -> Outcome:
    """Run the plan of this seed, optionally with only these faults."""
    plan = draw(seed, nodes)
    return run_plan(plan if faults is None else replace(plan, faults=tuple(faults)))


def run_plan(plan: GossipPlan) -> Outcome:
    run = _CheckedRun(plan.settings, plan.faults)
    failure = None
    try:
        run.act()
    except Exception as error:  # Any exception would have harmed a real daemon.
        failure = f"{type(error).__name__}: {error}"
    cluster, seed = run.cluster, plan.settings.seed
    run.evaluated["machines checked"] = cluster.events // CHECK_EVERY
    node_s, digest = cluster.now_s * len(cluster.nodes), cluster.trace_digest
    return Outcome(
        seed, plan.theme, plan.faults, failure, node_s, digest, run.faults.injected, run.evaluated
    )


class _CheckedRun(Run):
    """Runs one cluster from its start until it is idle, checking the invariants."""

    def __init__(self, settings: GossipSettings, faults: Sequence[Fault]) -> None:
        super().__init__(settings, acquainted=False)
        self.cluster.engine.events_max = EVENTS_MAX
        self.faults = GossipFaults(self, faults)
        self.evaluated: Counter[str] = Counter()
        self._faults_end_s = max((fault.at_s + fault.duration_s for fault in faults), default=0.0)
        self._planned = faults
        # By node and generation: the live nodes according to its ``MembersChanged`` effects.
        self._reported: defaultdict[tuple[str, int], set[str]] = defaultdict(set)
        self._changed_s = 0.0

    def act(self) -> None:
        """Raises SimulationFailed, AssertionError."""
        cluster = self.cluster
        for node in cluster.nodes:
            rate = 1 + self.rng.uniform(-CLOCK_DRIFT, CLOCK_DRIFT)
            node.clock = Clock(self.rng.random() * CLOCK_SPREAD_S, rate)
            self.start(node)
        self.run(self._faults_end_s)
        self._converge()
        self._rest()
        most = self.sent()["sent_max_bytes_per_s"] or 0.0
        self._require("budget", most <= MAX_BYTES_PER_S, f"a node has sent {most:.0f} B/s")
        fit = cluster.datagram_bytes_max <= DATAGRAM_MAX_BYTES
        self._require("size of datagrams", fit, "a datagram was too long")

    def _converge(self) -> None:
        """Run until all views have been correct for ``RIGHT_S``."""
        cluster = self.cluster
        right_since_s = cluster.now_s
        while cluster.now_s < right_since_s + RIGHT_S:
            self.run(1.0)
            error = next((each for node in cluster.live() for each in self._errors(node)), None)
            right_since_s = cluster.now_s if error else max(right_since_s, self._changed_s)
            in_time = right_since_s <= self._faults_end_s + SETTLE_MAX_S
            self._require("converged in time", in_time, error or "members still come and go")

    def _rest(self) -> None:
        """Check that traffic is low, and that each node contacts at most one dead node."""
        cluster = self.cluster
        since_s, before = cluster.now_s, cluster.datagrams_to_the_dead
        self.run(WINDOW_S)
        sent = self.sent(since_s)["sent_mean_bytes_per_s"] or 0.0
        self._require("quiet at rest", sent <= REST_MAX_BYTES_PER_S, f"{sent:.0f} B/s are sent")
        count = cluster.datagrams_to_the_dead - before
        few = count <= GREETING_DATAGRAMS * len(cluster.live())
        self._require(
            "dead nodes rarely contacted", few, f"{count} datagrams go to nodes that are gone"
        )

    def changed(self, node: GossipNode, change: MembersChanged) -> None:
        self._changed_s = self.cluster.now_s
        reported = self._reported[node.name, node.generation]
        reported.update(change.alive)
        reported.difference_update(change.dead)
        for name in change.dead:
            excused = self._may_declare_dead(node, self.cluster.by_name[name])
            self._require("no false deaths", excused, f"{node.name} takes {name} for dead")

    def _may_declare_dead(self, node: GossipNode, other: GossipNode) -> bool:
        nodes, now_s = self.cluster.nodes, self.cluster.now_s
        victims = [struck(nodes, fault) for fault in self._planned if fault.at_s <= now_s]
        return any(node in each or other in each for each in victims)

    def _errors(self, node: GossipNode) -> Iterator[str]:
        """The errors in this node's view."""
        members, now_s = node.machine.members, node.clock.read(self.cluster.now_s)
        for other in self.cluster.nodes:
            if other is node:
                continue
            member = members.find(other.name)
            if members.is_live(other.name) != (
                other.name in self._reported[node.name, node.generation]
            ):
                yield f"the daemon of {node.name} was not told what is known of {other.name}"
            if member is None or member.state in (MemberState.DEAD, MemberState.LEFT):
                if other.alive:
                    yield f"{node.name} does not know that {other.name} is alive"
            elif not other.alive:
                yield f"{node.name} does not know that {other.name} is gone"
            elif member.profile != other.machine.profile:
                yield f"{node.name} lacks the profile of {other.name}"
            elif member.status is None or member.status.disk is not other.status.disk:
                yield f"{node.name} is wrong about the disk of {other.name}"
            elif member.age_s(now_s) > AGE_MAX_S:
                yield f"{node.name} hears nothing new of {other.name}"

    def _require(self, invariant: str, holds: bool, message: str) -> None:
        self.evaluated[invariant] += 1
        if not holds:
            raise SimulationFailed(f"{message} at {self.cluster.now_s:.3f} s")
