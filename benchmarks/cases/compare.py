"""All nodes need one cold file at the same moment: swarmcache beside the tools of ``rivals.py``.

The tools take turns in one test cluster, each run with a new file that the server has in memory.
Every copy is compared with its source. All hosts and delay lines share this machine's cores, so a
tool that needs more CPU per byte loses more here than it would on separate machines.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence

from benchmarks.tools.box_cluster import ROUND_TRIP_MS, delayed_box
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.rivals import TOOLS
from benchmarks.tools.used_memory import leave_memory
from testbed import slurm
from testbed.box import Box

MIB = 1 << 20
SIZE_MIB = 256
NODES_BY_RATE_MBIT = {200: 8, 1000: 4}
NODES = 8  # at any other rate
RUNS = 3
COPIES_MAX = 1.01
OURS = "swarmcache"

Samples = Mapping[str, Sequence[float]]


def measure(options: Options) -> list[Figure]:
    """For each cluster and tool: the time of the last node, and the copies that the server sent."""
    names = options.tools or list(TOOLS)
    programs = [program for name in names for program in TOOLS[name].programs]
    if lacks := [each for each in programs if not shutil.which(each, path=slurm.PATH)]:
        raise Skipped(f"not installed: {', '.join(lacks)}; use `make bench`, or --tools")
    data = os.urandom((options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB)
    rates_mbit = [options.rate_mbit] if options.rate_mbit else list(NODES_BY_RATE_MBIT)
    figures = []
    for rate_mbit in rates_mbit[: 1 if options.quick else None]:
        nodes = 2 if options.quick else NODES_BY_RATE_MBIT.get(rate_mbit, NODES)
        for round_trip_ms in options.round_trips_ms or [ROUND_TRIP_MS]:
            with delayed_box(nodes, rate_mbit, round_trip_ms) as box:
                samples = _run(box, names, data, options.choose_runs(RUNS))
            case = f"{nodes} nodes at {rate_mbit} Mbit/s and {round_trip_ms:g} ms"
            figures += _figures(case, *samples)
    return figures


def _run(box: Box, names: Sequence[str], data: bytes, runs: int) -> tuple[Samples, Samples]:
    """The seconds and the copies of each run, by tool. A slow tool runs once."""
    tools = {name: TOOLS[name](box) for name in names}
    seconds, copies = defaultdict(list), defaultdict(list)
    for run in range(runs):
        for name, tool in tools.items():
            if tool.slow and run > 0:
                continue
            file = box.put(f"{name}{run}", data)
            leave_memory(box.directory, len(box.nodes) * len(data))
            seconds[name].append(tool.distribute(file))
            copies[name].append(tool.server_bytes(file) / len(data))
            tool.check_and_remove(file)
            file.unlink()
            print(f"{name}: {seconds[name][-1]:.2f} s", file=sys.stderr, flush=True)
    return seconds, copies


def _figures(case: str, seconds: Samples, copies: Samples) -> list[Figure]:
    figures = []
    for name in seconds:
        time, sent = Spread.of(seconds[name]), Spread.of(copies[name])
        last_node, from_server = f"{case}, {name}: last node", f"{case}, {name}: server sends"
        if name != OURS and OURS in seconds:
            ours = Spread.of(seconds[OURS])
            met = ours.median <= time.median
            figures.append(Figure(last_node, time, "s", OURS, ours, "ratio >= 1", met))
        else:
            figures.append(Figure(last_node, time, "s"))
        if name == OURS:
            target, met = f"<= {COPIES_MAX}", sent.max <= COPIES_MAX
            figures.append(Figure(from_server, sent, "copies", target=target, met=met))
        else:
            figures.append(Figure(from_server, sent, "copies"))
    return figures
