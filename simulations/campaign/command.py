"""``python -m simulations campaign``: randomised fault testing of small clusters.

Each seed determines a cluster and its faults (``plans.py``, ``seed_run.py``). The campaign stops at
the first failure and prints its minimal list of faults and the command that reproduces it. Results
depend on the seeds, not on the number of processes. ``--gossip`` tests the gossip layer instead of
file transfers (``gossip_seed_run.py``).
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, repeat
from typing import TypeAlias

from blake3 import blake3

from simulations.campaign import gossip_seed_run, seed_run
from simulations.campaign.seed_run import Outcome
from simulations.campaign.shrink import smallest
from simulations.model.faults import Fault
from simulations.options import quantity
from swarmcache.values.units import parse_count

SEEDS_PER_TASK = 8

# Runs a seed with the given faults, or with its own if None.
RunSeed: TypeAlias = Callable[[int, Sequence[Fault] | None], Outcome]


@dataclass(slots=True)
class Tally:
    """The totals of all seeds so far."""

    seeds: int = 0
    node_s: float = 0.0
    injected: Counter[str] = field(default_factory=Counter)
    evaluated: Counter[str] = field(default_factory=Counter)
    digests: blake3 = field(default_factory=blake3)
    failed: Outcome | None = None

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.node_s += outcome.node_s
        self.injected += outcome.injected
        self.evaluated += outcome.evaluated
        self.digests.update(outcome.trace_digest.encode())
        if outcome.failure is not None:
            self.failed = outcome

    def as_json(self, first_seed: int) -> dict[str, object]:
        """Plain data for ``--json``."""
        return {
            "scenario": "campaign",
            "first_seed": first_seed,
            "seeds": self.seeds,
            "node_hours": round(self.node_s / 3600, 3),
            "faults": dict(sorted(self.injected.items())),
            "faults_total": sum(self.injected.values()),
            "fault_kinds": len(self.injected),
            "invariants": dict(sorted(self.evaluated.items())),
            "invariants_total": sum(self.evaluated.values()),
            "failed_seed": self.failed.seed if self.failed else None,
            "failure": self.failed.failure if self.failed else None,
            "trace_digest": self.digests.hexdigest(),
        }


def main(arguments: list[str]) -> int:
    """Run a campaign. Exit status: 0 passed, 1 a seed failed, 2 usage error."""
    parser = argparse.ArgumentParser(
        prog="python -m simulations campaign",
        description="Run one small cluster with random faults for each seed.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    count = quantity(parse_count)
    parser.add_argument("--gossip", action="store_true", help="test gossip instead of transfers")
    parser.add_argument("--nodes", type=count, help="cluster size for --gossip, instead of 2 to 24")
    parser.add_argument("--seeds", type=count, default=1000, help="number of seeds")
    parser.add_argument("--first-seed", type=int, default=1, help="the first seed")
    parser.add_argument("--processes", type=count, default=1, help="seeds to run in parallel")
    parser.add_argument("--json", action="store_true", help="print one line of JSON")
    asked = parser.parse_args(arguments)
    run_seed: RunSeed = seed_run.run_in_full
    command = parser.prog
    if asked.gossip:
        run_seed = partial(gossip_seed_run.run_seed, nodes=asked.nodes)
        command += " --gossip" + (f" --nodes {asked.nodes}" if asked.nodes else "")
    if asked.nodes and not (asked.gossip and 2 <= asked.nodes <= gossip_seed_run.NODES_MAX):
        expected = f"2 to {gossip_seed_run.NODES_MAX}, with --gossip"
        parser.error(f"--nodes {asked.nodes}: expected {expected}")
    tally = Tally()
    seeds = range(asked.first_seed, asked.first_seed + asked.seeds)
    for outcome in outcomes(run_seed, seeds, asked.processes):
        tally.add(outcome)
        if tally.failed is not None:
            break
        if sys.stderr.isatty():
            print(f"\r{tally.seeds} of {asked.seeds} seeds", end="", file=sys.stderr)
    if sys.stderr.isatty():
        print("\r", end="", file=sys.stderr)
    if asked.json:
        print(json.dumps(tally.as_json(asked.first_seed), sort_keys=True))
    else:
        print(describe(tally))
    if tally.failed is None:
        return 0
    print(explain(run_seed, tally.failed, command), file=sys.stderr)
    return 1


def outcomes(run_seed: RunSeed, seeds: range, processes: int) -> Iterator[Outcome]:
    """Run the seeds and yield their outcomes in seed order."""
    if processes == 1:
        yield from map(run_seed, seeds, repeat(None))
        return
    numbers = iter(seeds)
    pool = ProcessPoolExecutor(processes)
    try:
        while some := list(islice(numbers, SEEDS_PER_TASK * processes * 8)):
            yield from pool.map(run_seed, some, repeat(None), chunksize=SEEDS_PER_TASK)
    finally:
        pool.shutdown(cancel_futures=True)


def describe(tally: Tally) -> str:
    """The totals as a table."""
    rows = [
        ("seeds", f"{tally.seeds}"),
        ("simulated", f"{tally.node_s / 3600:.1f} node-hours"),
        ("faults", f"{sum(tally.injected.values())} of {len(tally.injected)} kinds"),
        *((f"  {kind}", f"{count}") for kind, count in sorted(tally.injected.items())),
        ("invariants", f"evaluated {sum(tally.evaluated.values())} times"),
        *((f"  {name}", f"{count}") for name, count in sorted(tally.evaluated.items())),
        ("trace digest", tally.digests.hexdigest()),
    ]
    return "\n".join(f"{name:48} {value}" for name, value in rows)


def explain(run_seed: RunSeed, failed: Outcome, command: str) -> str:
    """Describe a failure, its minimal list of faults, and how to reproduce it."""
    faults = smallest(list(failed.faults), lambda some: bool(run_seed(failed.seed, some).failure))
    lines = [
        f"seed {failed.seed} ({failed.theme}): {failed.failure}",
        f"fails with {len(faults)} of its {len(failed.faults)} faults:",
        *(f"  {fault}" for fault in faults),
        f"repeat it with: {command} --first-seed {failed.seed} --seeds 1",
    ]
    return "\n".join(lines)
