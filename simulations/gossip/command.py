"""``python -m simulations gossip steady --nodes 1000 --loss 0.1 --seed 1``

See docs/internals/simulator.md.
"""

from __future__ import annotations

import argparse
import json
import shlex
import sys
import textwrap
import time

from simulations.engine.event_queue import SimulationFailed
from simulations.gossip import plots as gossip_plots
from simulations.gossip.cluster import GossipCluster, GossipSettings
from simulations.gossip.scenarios import GOSSIP_SCENARIOS, GossipResult, problem_with, run_scenarios
from simulations.options import HelpFormatter, add_run_options, quantity
from simulations.progress import progress
from simulations.scenarios import plots
from swarmcache.values.quantities import parse_duration
from swarmcache.values.units import parse_count

KEYS = """\
keys of the output:
  sent_*_bytes_per_s    a node's traffic with all headers, over 10 s windows
  age_*_s               the age of the records that nodes hold
  *_99_max_s, *_all_max_s
                        until 99 % or all nodes knew, in the slowest try; *_rounds in
                        units of 0.2 s
  known_99_s, known_all_s
                        until 99 % or all pairs knew each other, from the end of the
                        partition or of the starts; null if not in time
  false_convictions     live nodes declared dead by their own side
  *_came_back           dead nodes seen as alive again
"""


def main(arguments: list[str]) -> int:
    """Run the scenarios. Exit status: 0 success, 1 an invariant was violated, 2 usage error."""
    parser = _parser()
    asked = parser.parse_args(arguments)
    if asked.plot is not None and (problem := plots.problem_with(asked.plot)):
        parser.error(f"--plot {asked.plot}: {problem}")
    settings = GossipSettings(
        asked.nodes,
        asked.seed,
        asked.loss,
        asked.latency,
        asked.period,
        asked.check_every,
        tries=asked.tries,
    )
    if problem := problem_with(asked.scenario, settings, asked.duration):
        parser.error(problem)
    began_s = time.perf_counter()
    try:
        with progress(f"gossip, {asked.nodes} nodes") as show:
            watch = None if show is None else lambda cluster: show(None, _state(cluster))
            result = run_scenarios(asked.scenario, settings, asked.duration, watch)
    except SimulationFailed as failure:
        command = shlex.join(["python", "-m", "simulations", "gossip", *arguments])
        print(f"simulations: {failure}\nrepeat it with: {command}", file=sys.stderr)
        return 1
    if asked.json:
        print(json.dumps(result.as_json(), sort_keys=True))
    else:
        print(_describe(result))
        print(f"{time.perf_counter() - began_s:.1f} s of real time", file=sys.stderr)
    if asked.plot is not None:
        gossip_plots.draw(result, asked.plot)
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m simulations gossip",
        description="Simulate gossip membership in virtual time.",
        epilog=f"{_scenarios()}\n\n{KEYS}",
        formatter_class=HelpFormatter,
    )
    option = parser.add_argument
    names, count = list(GOSSIP_SCENARIOS), quantity(parse_count)
    option("scenario", choices=names, nargs="+", help="scenarios to run in sequence")
    option("--nodes", type=count, default=100, help="number of nodes")
    option("--seed", type=int, default=1, help="random seed")
    option("--loss", type=_part, default=0.0, help="packet loss rate, from 0 to 1")
    option(
        "--latency", type=quantity(parse_duration), default="0.2ms", help="minimum one-way latency"
    )
    option(
        "--period",
        type=quantity(parse_duration),
        default="10s",
        help="longest interval between status records; raise it to speed up long runs",
    )
    option("--tries", type=count, default=5, help="number of disks that fail or daemons that end")
    option(
        "--duration",
        type=quantity(parse_duration),
        help="duration, instead of each scenario's default",
    )
    add_run_options(parser)
    return parser


def _scenarios() -> str:
    """Every scenario with its docstring."""
    lines = ["scenarios:"]
    for name, (scenario, _) in GOSSIP_SCENARIOS.items():
        text = " ".join((scenario.__doc__ or "").split()).replace("``duration_s``", "--duration")
        lines += textwrap.wrap(text, 88, initial_indent=f"  {name:22}", subsequent_indent=" " * 24)
    return "\n".join(lines)


def _part(text: str) -> float:
    """A number from 0 to below 1."""
    try:
        part = float(text)
    except ValueError:
        part = -1.0
    if not 0.0 <= part < 1.0:
        raise argparse.ArgumentTypeError(f"{text!r}: expected a part from 0 to 1, like 0.1")
    return part


def _state(cluster: GossipCluster) -> str:
    known = [node.machine.members.live_count() for node in cluster.live()]
    return f"at {cluster.now_s:.1f} s: each knows {min(known, default=0)} or more"


def _describe(result: GossipResult) -> str:
    return "\n".join(f"{name:26} {value}" for name, value in result.as_json().items())
