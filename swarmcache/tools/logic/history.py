"""The recent history of the tracker's counters, in ring buffers of several resolutions.

As in a round-robin database, each increase is added to the current step of every ring. Steps begin
at multiples of their length, so the bars of a chart keep their values as time passes.

Invariants: a ring never changes its length; a longer ring holds at least what a shorter one holds.
"""

from __future__ import annotations

from collections import Counter, deque
from itertools import pairwise

from msgspec import Struct, field

from swarmcache.engine.logic.eviction_figures import AGE_CLASSES
from swarmcache.engine.wire.status import Statistics
from swarmcache.tools.logic.document import Period

# The seconds per step and the steps of each ring: 5 minutes, and 1, 6 and 24 hours.
RINGS = ((5, 60), (30, 120), (180, 120), (720, 120))
SERIES = (
    *("file_server_bytes", "peer_bytes", "hit_bytes", "requests", "hits", "fallbacks"),
    *("evicted_bytes", "refetched_bytes"),
)


class Step(Struct):
    """The increase of the counters in some time.

    ``fallbacks``: by reason. ``evictions``: by the index of their age class.
    """

    counters: Counter[str] = field(default_factory=Counter)
    fallbacks: Counter[str] = field(default_factory=Counter)
    evictions: Counter[int] = field(default_factory=Counter)

    def add(self, other: Step) -> None:
        self.counters.update(other.counters)
        self.fallbacks.update(other.fallbacks)
        self.evictions.update(other.evictions)


class Ring:
    """The last ``length`` steps, oldest first."""

    def __init__(self, step_s: int, length: int, at_s: float) -> None:
        self._step_s = step_s
        self._steps = deque((Step() for _ in range(length)), maxlen=length)
        self._current = int(at_s // step_s)

    def add(self, increase: Step, at_s: float) -> None:
        passed = int(at_s // self._step_s) - self._current
        self._steps.extend(Step() for _ in range(min(passed, len(self._steps))))
        self._current += passed
        self._steps[-1].add(increase)

    def total(self) -> Step:
        total = Step()
        for step in self._steps:
            total.add(step)
        return total

    def describe(self) -> Period:
        total = self.total()
        return Period(
            step_s=self._step_s,
            end_at_s=(self._current + 1) * self._step_s,
            steps=len(self._steps),
            series={name: [step.counters[name] for step in self._steps] for name in SERIES},
            fallbacks=dict(total.fallbacks),
            evictions_by_age=[total.evictions[index] for index in range(AGE_CLASSES)],
        )


class History:
    """The rings of all resolutions.

    Call ``record`` several times per step of the shortest ring. Time must not go back.
    """

    def __init__(self, statistics: Statistics, at_s: float) -> None:
        self._last = statistics
        self._rings = [Ring(step_s, length, at_s) for step_s, length in RINGS]

    def record(self, statistics: Statistics, at_s: float) -> None:
        """Add the increase of the tracker's totals since the previous call."""
        increase = _increase(self._last, statistics)
        self._last = statistics
        for ring in self._rings:
            ring.add(increase, at_s)

    def recent(self) -> Step:
        """The increase over the shortest ring."""
        return self._rings[0].total()

    def describe(self) -> list[Period]:
        return [ring.describe() for ring in self._rings]

    def check(self) -> None:
        """Assert the invariants."""
        assert [(each.step_s, each.steps) for each in self.describe()] == list(RINGS)
        for shorter, longer in pairwise(ring.total() for ring in self._rings):
            assert shorter.counters <= longer.counters, "a longer ring has lost an increase"
            assert shorter.fallbacks <= longer.fallbacks, "a longer ring has lost a fallback"
            assert shorter.evictions <= longer.evictions, "a longer ring has lost an eviction"


def _increase(before: Statistics, after: Statistics) -> Step:
    fallbacks = Counter(after["fallbacks"]) - Counter(before["fallbacks"])
    counters = Counter(
        peer_bytes=after["from_peers_bytes"] - before["from_peers_bytes"],
        hit_bytes=after["hit_bytes"] - before["hit_bytes"],
        requests=after["requests"] - before["requests"],
        hits=after["hits"] - before["hits"],
        fallbacks=fallbacks.total(),
    )
    for name in ("evicted_bytes", "refetched_bytes"):
        counters[name] = after["evictions"][name] - before["evictions"][name]
    # By file server, because the tracker forgets idle ones and their counters.
    earlier = {server["name"]: server for server in before["file_servers"]}
    for server in after["file_servers"]:
        last = earlier.get(server["name"], {"read_bytes": 0, "ran_out": 0})
        counters["file_server_bytes"] += max(server["read_bytes"] - last["read_bytes"], 0)
        counters["expired_leases"] += max(server["ran_out"] - last["ran_out"], 0)
    return Step(counters, fallbacks, _evictions_by_age(after) - _evictions_by_age(before))


def _evictions_by_age(statistics: Statistics) -> Counter[int]:
    cumulative = pairwise([0, *statistics["evictions"]["ages"]["counts"]])
    return Counter({index: upper - lower for index, (lower, upper) in enumerate(cumulative)})
