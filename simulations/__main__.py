"""``python -m simulations flash_crowd --nodes 1000 --size 1GiB --seed 1``

See docs/internals/simulator.md.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time

from simulations.campaign import command as campaign
from simulations.campaign import planted_bugs
from simulations.engine.event_queue import SimulationFailed
from simulations.gossip import command as gossip_command
from simulations.model.settings import POLICIES
from simulations.options import (
    HelpFormatter,
    add_cluster_options,
    add_run_options,
    cluster_settings,
    quantity,
)
from simulations.progress import progress
from simulations.scenarios import compare, plots
from simulations.scenarios.basic import Result
from simulations.scenarios.catalogue import SCENARIOS
from swarmcache.system.console import abandon_stdout
from swarmcache.values.units import format_size, parse_count

COMMANDS = {
    "campaign": campaign.main,
    "compare": compare.main,
    "gossip": gossip_command.main,
    "planted_bugs": planted_bugs.main,
}
KEYS = """\
keys of --json:
  bound_s               the fluid bound: no protocol can be faster at these rates
  first_node_s, median_node_s, last_node_s
                        time from request to reply
  efficiency            bound_s / last_node_s; 1 is perfect
  amplification         bytes read from the file server / file size; 1 is the minimum
  read_share_max        the largest share of those bytes that one node has read
  readers_peak          the most concurrent transfers with the file server
  requests, hits, originals
                        all requests, local cache hits, and fallbacks to the original
  repeats, uploads_refused, deadlines_missed
                        chunks received twice, refused by a busy peer, or timed out
  copies, last_copy_s   files written to the file server, and when the last one finished
  into_racks            copies of the file that entered each rack; 0 without racks
  elections, meeting_operations
                        of shared_array: the terms created in the meeting place, and its
                        file server operations per job
  messages, message_bytes
                        control plane traffic
  daemon_cpu_s, tracker_cpu_s
                        with --cpu-cost: the CPU time of the busiest daemon by kind of
                        work, and that of the tracker
  trace_digest          a hash of every message, chunk and reply with its time; a
                        refactoring must not change it
"""


def main(arguments: list[str] | None = None) -> int:
    """Run a scenario or command. Exit status: 0 done, 1 invariant violated, 2 usage error."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and arguments[0] in COMMANDS:
        return COMMANDS[arguments[0]](arguments[1:])
    parser = _parser()
    asked = parser.parse_args(arguments)
    if asked.list:
        print(_list())
        return 0
    if asked.scenario is None:
        parser.error(f"name a scenario: {', '.join(SCENARIOS)} (--list describes them)")
    if asked.plot is not None and (problem := plots.problem_with(asked.plot)):
        parser.error(f"--plot {asked.plot}: {problem}")
    settings = cluster_settings(
        asked, asked.nodes, check_every=asked.check_every, policy=asked.policy
    )
    began_s = time.perf_counter()
    try:
        with progress(f"{asked.scenario}, {asked.nodes} nodes") as show:
            watch = None if show is None else lambda cluster: show(cluster.done, "")
            result = SCENARIOS[asked.scenario](settings, asked.size, watch)
    except SimulationFailed as failure:
        print(f"simulations: {failure}\nrepeat it with: {_command(asked)}", file=sys.stderr)
        return 1
    wall_s = time.perf_counter() - began_s
    if asked.json:
        print(json.dumps(result.as_json(), sort_keys=True))
    else:
        print(_describe(result))
        print(f"{wall_s:.1f} s of real time", file=sys.stderr)
    if asked.plot is not None:
        plots.draw(result, asked.plot)
    return 0


def _list() -> str:
    """Every scenario with the first line of its docstring."""
    return "\n".join(
        f"{name:16} {(scenario.__doc__ or '').splitlines()[0]}"
        for name, scenario in SCENARIOS.items()
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m simulations",
        description="Run swarmcache's state machines on a simulated cluster in virtual time.",
        epilog=f"{KEYS}\nCommands with options of their own: {', '.join(COMMANDS)}.",
        formatter_class=HelpFormatter,
    )
    parser.add_argument("scenario", nargs="?", choices=list(SCENARIOS), help="the scenario to run")
    option = parser.add_argument
    option("--list", action="store_true", help="list the scenarios")
    option("--nodes", type=quantity(parse_count), default=100, help="number of nodes")
    add_cluster_options(parser)
    option("--policy", choices=list(POLICIES), default="cluster", help="eviction policy")
    add_run_options(parser)
    return parser


def _command(asked: argparse.Namespace) -> str:
    options = [
        f"--{name.replace('_', '-')} {value}"
        for name, value in vars(asked).items()
        if name not in ("scenario", "json", "list", "plot") and value is not None
    ]
    return f"python -m simulations {asked.scenario} {' '.join(options)}"


def _describe(result: Result) -> str:
    file_size = format_size(result.size_bytes)
    rows = [
        ("scenario", result.scenario),
        ("file", f"{file_size} to {result.nodes} nodes, seed {result.seed}"),
        ("efficiency", f"{result.efficiency:.3f} (last node, of the fluid bound)"),
        ("amplification", f"{result.amplification:.4f}"),
        ("readers, peak", f"{result.readers_peak} of {result.slots_max} slots"),
        ("hits", f"{result.hits} of {result.requests} requests, {result.originals} originals"),
        ("bound", f"{result.bound_s:.3f} s"),
        ("first node", f"{result.first_node_s:.3f} s"),
        ("median node", f"{result.median_node_s:.3f} s"),
        ("last node", f"{result.last_node_s:.3f} s"),
        ("repeated chunks", f"{result.repeats}"),
        ("messages", f"{result.messages}, {result.message_bytes} bytes"),
        ("events", f"{result.machine_events} state machine, {result.engine_events} engine"),
        ("trace digest", result.trace_digest),
    ]
    if result.daemon_cpu_s:
        kinds = [f"{kind} {used_s:.3f} s" for kind, used_s in sorted(result.daemon_cpu_s.items())]
        rows.append(("busiest daemon", ", ".join(kinds)))
        rows.append(("tracker's CPU", f"{result.tracker_cpu_s:.3f} s"))
    if result.meeting_operations:
        meeting = f"{result.meeting_operations:.1f} operations a job, {result.elections} elections"
        rows.append(("meeting place", meeting))
    return "\n".join(f"{name:16} {value}" for name, value in rows)


def run() -> int:
    """Run ``main`` and exit quietly on a broken pipe, as with ``| head``."""
    try:
        try:
            return main()
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()
    except BrokenPipeError:
        abandon_stdout()
        return 128 + signal.SIGPIPE  # as a shell reports it; 1 means a violated invariant


if __name__ == "__main__":
    sys.exit(run())
