"""Gossip scenarios and their metrics.

Several scenarios can run in sequence on one cluster, which saves settling time. The tracker sends
three live seeds to every daemon every 30 s. In a partition it is on the first side.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TypeAlias

from simulations.engine.event_queue import SimulationFailed
from simulations.gossip.cluster import DATAGRAM_MAX_BYTES, GossipCluster, GossipNode, GossipSettings
from swarmcache.membership.logic.gossip.events import Leaving, MembersChanged, StatusMeasured
from swarmcache.membership.logic.gossip.records import DiskHealth, NodeStatus

# memberlist's gossip interval, for comparison with results that are given in rounds.
ROUND_S = 0.2
SEEDS_EVERY_S = 30.0
SEEDS = 3
FIRST_SEEDS = 16
SETTLE_S = 30.0
WINDOW_S = 10
LOOK_EVERY_S = 0.02
APART_S = 600.0
HEAL_MAX_S = 240.0
RESTART_S = 10.0
STALLED_S = 5.0
STALLED_EVERY_S = 30.0
SICK_LOSS = 0.9
DEAF_PART = 0.4
CRASH_MAX_S = 60.0
RESTART = "restart"
# Limits of one sample of record ages: in total, and in observing nodes.
AGES_MAX = 100_000
AGES_OF_MAX = 100
# The number of nodes whose invariants are checked at the end. Each check is linear in the view.
CHECKED_MAX = 1000

# Metrics by name; None for something that did not happen in time.
Figures: TypeAlias = dict[str, float | None]


@dataclass(slots=True)
class GossipResult:
    """``figures``: the keys that ``--help`` describes. The rest is for plots.

    ``sent``: mean, p99 and maximum bytes per node, for each second. ``ages_s``: a sorted sample of
    record ages. ``known``: for each update, the sorted delays until each node knew it.
    """

    scenario: str
    settings: GossipSettings
    figures: Figures
    trace_digest: str
    sent: list[tuple[float, float, float]] = field(default_factory=list)
    ages_s: list[float] = field(default_factory=list)
    known: list[list[float]] = field(default_factory=list)

    def as_json(self) -> dict[str, object]:
        """Plain data for ``--json``."""
        settings = self.settings
        return {
            **{"scenario": self.scenario, "nodes": settings.nodes, "seed": settings.seed},
            **{"loss": settings.loss, "period_s": settings.period_s},
            **{key: _rounded(value) for key, value in self.figures.items()},
            "trace_digest": self.trace_digest,
        }


class Run:
    """A cluster and its measurements. ``known`` and ``ages_s``: see ``GossipResult``.

    ``sent_from_s``: when byte counting starts. ``deaf``: the nodes that have been behind a one-way
    partition.
    """

    def __init__(self, settings: GossipSettings, *, acquainted: bool = True) -> None:
        self.cluster = GossipCluster(settings)
        self.rng = Random(f"{settings.seed} scenario")
        # when a live node was first declared dead
        self.false_deaths: dict[tuple[str, int], float] = {}
        # per dead node: when each observer learned of it
        self.deaths: dict[str, dict[str, float]] = {}
        self.known: list[list[float]] = []
        self.ages_s: list[float] = []
        self.sent_from_s = 0.0
        self.deaf: set[GossipNode] = set()
        self.cluster.on_change = self.changed
        if acquainted:
            self.cluster.start_acquainted()
        for node in self.cluster.nodes:
            at_s = self.rng.random() * SEEDS_EVERY_S
            self.cluster.engine.at(at_s, self._name_seeds, node)

    def changed(self, node: GossipNode, change: MembersChanged) -> None:
        """Record a membership change in this node's view."""
        now_s = self.cluster.now_s
        for name in change.dead:
            dead = self.cluster.by_name[name]
            self.deaths.setdefault(name, {})[node.name] = now_s
            together = dead.side == node.side and (dead in self.deaf) == (node in self.deaf)
            if dead.alive and together:
                self.false_deaths.setdefault((name, dead.generation), now_s)

    def _name_seeds(self, node: GossipNode) -> None:
        cluster = self.cluster
        self.name_seeds(node, SEEDS)
        cluster.engine.at(cluster.now_s + SEEDS_EVERY_S, self._name_seeds, node)

    def name_seeds(self, node: GossipNode, count: int) -> None:
        """The tracker sends some of its nodes as seeds, if this node can reach it."""
        if not node.alive or node.stalled or node.side != 0:
            return
        live = [each for each in self.cluster.nodes if each.alive and each.side == 0]
        self.cluster.meet(node, self.rng.sample(live, min(count, len(live))))

    def start(self, node: GossipNode) -> None:
        """Start a daemon and connect it to the tracker."""
        self.cluster.start(node)
        self.name_seeds(node, FIRST_SEEDS)

    def run(self, duration_s: float) -> None:
        self.cluster.run(self.cluster.now_s + duration_s)

    def settle(self, duration_s: float = SETTLE_S) -> None:
        """Run until the time ``duration_s`` or ``SETTLE_S``, whichever is earlier."""
        wanted_s = min(duration_s, SETTLE_S)
        if self.cluster.now_s < wanted_s:
            self.cluster.run(wanted_s)
            self.sent_from_s = wanted_s

    def wait_for(
        self, nodes: Sequence[GossipNode], knows: Callable[[GossipNode], bool], max_s: float
    ) -> list[float]:
        """The sorted delays until ``knows`` held for each node, omitting those above ``max_s``."""
        since_s = self.cluster.now_s
        waiting = list(nodes)
        times_s: list[float] = []
        while waiting and self.cluster.now_s < since_s + max_s:
            self.run(LOOK_EVERY_S)
            left = [node for node in waiting if not knows(node)]
            times_s += [self.cluster.now_s - since_s] * (len(waiting) - len(left))
            waiting = left
        return times_s

    # --- metrics ----------------------------------------------------------------------------------

    def sent(self, from_s: float = 0.0) -> Figures:
        """Bytes per node and second, over windows of ten seconds."""
        first, end = int(from_s), int(self.cluster.now_s)
        windows = [
            sum(node.sent[at : at + WINDOW_S]) / WINDOW_S
            for node in self.cluster.nodes
            for at in range(first, end - WINDOW_S + 1, WINDOW_S)
        ]
        if not windows:
            return {}
        windows.sort()
        return {
            "sent_mean_bytes_per_s": sum(windows) / len(windows),
            "sent_p99_bytes_per_s": _part(windows, 0.99),
            "sent_max_bytes_per_s": windows[-1],
        }

    def sent_by_second(self) -> list[tuple[float, float, float]]:
        """Mean, p99 and maximum over the nodes, for each second."""
        result = []
        for second in range(int(self.cluster.now_s)):
            sent = sorted(
                float(node.sent[second]) if second < len(node.sent) else 0.0
                for node in self.cluster.nodes
            )
            result.append((sum(sent) / len(sent), _part(sent, 0.99), sent[-1]))
        return result

    def ages_now_s(self) -> list[float]:
        """The current ages of all records in the views of some nodes."""
        now_s = self.cluster.now_s
        live = self.cluster.live()
        some = live[:: max(len(live) // (AGES_MAX // len(live)), len(live) // AGES_OF_MAX, 1)]
        return [member.age_s(now_s) for node in some for member in node.machine.members.live()]

    def result(self, scenario: str, figures: Figures) -> GossipResult:
        """Check the invariants and add the common metrics. Raises SimulationFailed,
        AssertionError."""
        cluster = self.cluster
        live = cluster.live()
        for node in live[:: max(len(live) // CHECKED_MAX, 1)]:
            node.machine.check()
        if cluster.datagram_bytes_max > DATAGRAM_MAX_BYTES:
            raise SimulationFailed(f"a datagram of {cluster.datagram_bytes_max} bytes")
        seconds = max(cluster.now_s, 1.0)
        figures = {
            **figures,
            **self.sent(self.sent_from_s),
            "false_convictions": float(len(self.false_deaths)),
            "datagrams_per_node_and_s": cluster.datagrams / len(cluster.nodes) / seconds,
        }
        ages_s = sorted(self.ages_s)
        return GossipResult(
            scenario,
            cluster.settings,
            figures,
            cluster.trace_digest,
            self.sent_by_second(),
            ages_s[:: max(len(ages_s) // 2000, 1)],
            self.known,
        )


def problem_with(
    names: Sequence[str], settings: GossipSettings, duration_s: float | None
) -> str | None:
    """The reason why these settings are invalid for these scenarios, or None."""
    if RESTART in names[1:]:
        return f"{RESTART} can only come first: it begins with all daemons stopped"
    if "sick_node" in names and duration_s is not None and duration_s < WINDOW_S:
        return f"--duration {duration_s:g}s: expected {WINDOW_S}s or more for sick_node"
    ended = 0
    for name in names:
        ended += settings.tries if name in ("leave", "crash") else 0
        needed = ended + max(settings.tries if name == "change" else 0, 2)
        if settings.nodes < needed:
            with_tries = f" with --tries {settings.tries}" if needed > 2 else ""
            return f"--nodes {settings.nodes}: expected {needed} or more for {name}{with_tries}"
    return None


def run_scenarios(
    names: Sequence[str],
    settings: GossipSettings,
    duration_s: float | None = None,
    watch: Callable[[GossipCluster], None] | None = None,
) -> GossipResult:
    """Run the scenarios in sequence; ``problem_with`` must accept them. ``duration_s``: None for
    each one's default. ``watch`` is called periodically. Raises SimulationFailed, AssertionError.
    """
    assert problem_with(names, settings, duration_s) is None
    run = Run(settings, acquainted=RESTART not in names)
    if watch is not None:
        run.cluster.engine.watch = lambda: watch(run.cluster)
    figures: Figures = {}
    for name in names:
        scenario, usual_s = GOSSIP_SCENARIOS[name]
        figures |= scenario(run, usual_s if duration_s is None else duration_s)
    return run.result(" ".join(names), figures)


def steady(run: Run, duration_s: float) -> Figures:
    """No faults: measures bandwidth and the age of status records."""
    run.settle()
    end_s = run.cluster.now_s + duration_s
    while run.cluster.now_s < end_s:
        run.run(min(3.7, end_s - run.cluster.now_s))
        run.ages_s += run.ages_now_s()
    ages_s = sorted(run.ages_s)
    return {
        "age_mean_s": sum(ages_s) / len(ages_s),
        "age_p99_s": _part(ages_s, 0.99),
        "age_max_s": ages_s[-1],
    }


def change(run: Run, duration_s: float) -> Figures:
    """Disks fail one after another: measures the time until all nodes know."""
    run.settle(duration_s)
    known = []
    for node in run.rng.sample(run.cluster.live(), run.cluster.settings.tries):
        status = NodeStatus(disk=DiskHealth.SICK)
        run.run(run.rng.random() + 1.0)
        run.cluster.handle(node, StatusMeasured(status))
        wait_s = (node.machine.wake_at_s() or 0.0) - run.cluster.now_s
        run.run(max(wait_s, 0.0))
        knows = _thinks(node, lambda status: status.disk is DiskHealth.SICK)
        others = [each for each in run.cluster.live() if each is not node]
        known.append(run.wait_for(others, knows, CRASH_MAX_S))
    run.known += known
    return _spread("change", known, len(run.cluster.live()) - 1)


def leave(run: Run, duration_s: float) -> Figures:
    """Nodes leave: measures the time until all nodes know, and whether one reappears."""
    return _end_some("leave", run, duration_s, announced=True)


def crash(run: Run, duration_s: float) -> Figures:
    """Hosts fail without even refusing connections: measures the time until all nodes know."""
    return _end_some("crash", run, duration_s, announced=False)


def _end_some(scenario: str, run: Run, duration_s: float, *, announced: bool) -> Figures:
    """End some daemons within seconds of each other."""
    run.settle(duration_s)
    cluster = run.cluster
    ended_s: dict[str, float] = {}
    gone = run.rng.sample(cluster.live(), cluster.settings.tries)
    for node in gone:
        run.run(run.rng.random())
        if announced:
            cluster.handle(node, Leaving())
        cluster.kill(node)
        ended_s[node.name] = cluster.now_s
    live = {node.name for node in cluster.live()}
    known: list[list[float]] = []
    end_s = cluster.now_s + CRASH_MAX_S
    while cluster.now_s < end_s:
        known = [
            sorted(at_s - since_s for who, at_s in run.deaths.get(name, {}).items() if who in live)
            for name, since_s in ended_s.items()
        ]
        if all(len(times_s) == len(live) for times_s in known):
            break
        run.run(1.0)
    run.known += known
    figures = _spread(scenario, known, len(live))
    return {**figures, f"{scenario}_came_back": _watch_for(run, gone, duration_s)}


def stalls(run: Run, duration_s: float) -> Figures:
    """One node in 20 pauses for 5 s in every 30 s: counts false deaths."""
    engine, nodes = run.cluster.engine, run.cluster.live()

    def stall(node: GossipNode) -> None:
        if node.alive:
            run.cluster.stall(node, STALLED_S)
            engine.at(engine.now_s + STALLED_EVERY_S, stall, node)

    for node in run.rng.sample(nodes, max(len(nodes) // 20, 1)):
        engine.at(engine.now_s + run.rng.random() * STALLED_EVERY_S, stall, node)
    return quiet(run, duration_s)


def quiet(run: Run, duration_s: float) -> Figures:
    """A long run without faults: counts false deaths."""
    run.run(duration_s)
    run.sent_from_s = max(run.sent_from_s, SETTLE_S)
    return {"hours": duration_s / 3600}


def sick_node(run: Run, duration_s: float) -> Figures:
    """One node loses 90% of its outgoing packets: counts the false deaths of other nodes."""
    run.settle()
    before = run.sent(run.cluster.now_s - WINDOW_S)["sent_mean_bytes_per_s"]
    since_s = run.cluster.now_s
    sick = run.rng.choice(run.cluster.live())
    sick.wire.loss = SICK_LOSS
    run.run(duration_s)
    others = [name for name, _ in run.false_deaths if name != sick.name]
    after = run.sent(since_s)["sent_mean_bytes_per_s"]
    assert before is not None and after is not None
    return {"others_convicted": float(len(others)), "traffic_factor": after / before}


def partition(run: Run, duration_s: float) -> Figures:
    """Two halves are partitioned for ``duration_s``: measures the time to converge afterwards."""
    run.settle()
    nodes = run.cluster.live()
    for node in run.rng.sample(nodes, len(nodes) // 2):
        node.side = 1
    run.run(duration_s)
    apart = sum(node.machine.members.live_count() for node in nodes) / len(nodes)
    run.sent_from_s = run.cluster.now_s
    for node in nodes:
        node.side = 0
    return {"known_apart_mean": apart, **_until_all_known(run, HEAL_MAX_S)}


def one_way_cut(run: Run, duration_s: float) -> Figures:
    """For ``duration_s``, two nodes in five receive nothing from the rest and declare them dead.
    Counts the false deaths among the rest, and measures the time to converge afterwards."""
    run.settle()
    nodes = run.cluster.live()
    run.deaf = set(run.rng.sample(nodes, round(DEAF_PART * len(nodes))))
    cut = {node.index for node in run.deaf}
    for node in nodes:
        if node not in run.deaf:
            node.wire.cut = cut
    run.run(duration_s)
    for node in nodes:
        node.wire.cut = set()
    return _until_all_known(run, HEAL_MAX_S)


def restart(run: Run, duration_s: float) -> Figures:
    """All daemons start within 10 s, knowing only the tracker's seeds."""
    for node in run.cluster.nodes:
        run.cluster.engine.at(run.rng.random() * RESTART_S, run.start, node)
    run.run(RESTART_S)
    return _until_all_known(run, duration_s)


# Each scenario with its default duration.
GOSSIP_SCENARIOS: dict[str, tuple[Callable[[Run, float], Figures], float]] = {
    "steady": (steady, 60.0),
    "change": (change, SETTLE_S),
    "leave": (leave, SETTLE_S),
    "crash": (crash, SETTLE_S),
    "quiet": (quiet, 600.0),
    "stalls": (stalls, 600.0),
    "sick_node": (sick_node, 120.0),
    "partition": (partition, APART_S),
    "one_way_cut": (one_way_cut, 120.0),
    RESTART: (restart, 240.0),
}


def _thinks(
    subject: GossipNode, true: Callable[[NodeStatus], bool]
) -> Callable[[GossipNode], bool]:
    def knows(node: GossipNode) -> bool:
        member = node.machine.members.find(subject.name)
        return member is not None and member.status is not None and true(member.status)

    return knows


def _watch_for(run: Run, gone: Sequence[GossipNode], duration_s: float) -> float:
    """How often a node considered one of these alive, sampled every second."""
    returned = 0
    end_s = run.cluster.now_s + duration_s
    while run.cluster.now_s < end_s:
        run.run(1.0)
        for node in run.cluster.live():
            returned += sum(node.machine.members.is_live(each.name) for each in gone)
    return float(returned)


def _until_all_known(run: Run, max_s: float) -> Figures:
    """The times until 99% of the pairs of nodes, and all pairs, know each other."""
    nodes = run.cluster.live()
    since_s = run.cluster.now_s
    pairs = len(nodes) * (len(nodes) - 1)
    most_s: float | None = None
    full: dict[str, float] = {}
    while len(full) < len(nodes) and run.cluster.now_s < since_s + max_s:
        run.run(0.5)
        now_s = run.cluster.now_s - since_s
        counts = [node.machine.members.live_count() for node in nodes]
        if most_s is None and sum(counts) >= 0.99 * pairs:
            most_s = now_s
        for node, count in zip(nodes, counts, strict=True):
            if count == len(nodes) - 1:
                full.setdefault(node.name, now_s)
    all_s = max(full.values()) if len(full) == len(nodes) else None
    run.known.append(sorted(full.values()))
    return {"known_99_s": most_s, "known_all_s": all_s}


def _spread(what: str, known: list[list[float]], count: int) -> Figures:
    """The times until 99% and all of ``count`` nodes knew an update, over several updates."""
    if any(len(times_s) < count for times_s in known):
        return {f"{what}_99_max_s": None, f"{what}_all_max_s": None}
    most_s = [_part(times_s, 0.99) for times_s in known]
    all_s = [times_s[-1] for times_s in known]
    return {
        f"{what}_99_mean_s": sum(most_s) / len(most_s),
        f"{what}_99_max_s": max(most_s),
        f"{what}_all_max_s": max(all_s),
        f"{what}_99_max_rounds": max(most_s) / ROUND_S,
        f"{what}_all_max_rounds": max(all_s) / ROUND_S,
    }


def _part(ordered: Sequence[float], part: float) -> float:
    return ordered[min(int(len(ordered) * part), len(ordered) - 1)]


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 4)
