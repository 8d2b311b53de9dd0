"""Eight nodes get a cold file or directory: how much longer it takes if the tracker restarts.

The tracker is killed when half of the data has left the server, and started three seconds later.
Its downtime lasts until it is ready. The links are slow, so that CPU time is not the limit.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from benchmarks.tools.box_cluster import ROUND_TRIP_MS, delayed_box, start_swarmcache
from benchmarks.tools.broadcasts import (
    ATTRIBUTE_CACHE_S,
    Broadcast,
    by_swarmcache,
    last_node_s,
    load_figures,
)
from benchmarks.tools.datasets import MIB, ONE_FILE, SHAPES, Dataset
from benchmarks.tools.report import Figure, Options, Spread
from testbed.box import Cluster, wait_until

NODES = 8
RATE_MBIT = 80
SIZE_MIB = 120
RUNS = 1
DIRECTORY = "small_files"
PAUSE_S = 3.0
HALF_MAX_S = 600.0
LOSS_MAX_S = 5.0


@dataclass(frozen=True, slots=True)
class Run:
    """One delivery without a restart, and one with."""

    undisturbed: Broadcast
    disturbed: Broadcast
    downtime_s: float

    @property
    def loss_s(self) -> float:
        return max(self.disturbed.node_times_s) - max(self.undisturbed.node_times_s)


def measure(options: Options) -> list[Figure]:
    """The figures for one file, and for each selected directory."""
    nodes = 2 if options.quick else NODES
    size_bytes = (options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB
    rate_mbit = options.rate_mbit or RATE_MBIT
    pause_s = 0.0 if options.quick else PAUSE_S
    directories = [shape for shape in options.cases if shape in SHAPES] or [DIRECTORY]

    figures = []
    with delayed_box(nodes, rate_mbit, ROUND_TRIP_MS, ATTRIBUTE_CACHE_S) as box:
        cluster = start_swarmcache(box, options.command)
        for shape in dict.fromkeys([ONE_FILE, *directories]):
            runs = []
            for number in range(options.choose_runs(RUNS)):
                first, second = (  # the nodes' page caches keep parts of a dataset
                    Dataset.create(box.export / f"{shape}{number}{name}", size_bytes, SHAPES[shape])
                    for name in "ab"
                )
                runs.append(_run(cluster, first, second, pause_s))
            figures += _figures(f"tracker restart, {shape}", runs)
    return figures


def _run(cluster: Cluster, first: Dataset, second: Dataset, pause_s: float) -> Run:
    undisturbed = by_swarmcache(cluster, first)

    half_bytes = cluster.box.fs.bytes_sent_so_far() + second.size_bytes // 2
    with ThreadPoolExecutor(1) as thread:
        downtime = thread.submit(_restart, cluster, half_bytes, pause_s)
        disturbed = by_swarmcache(cluster, second)
    return Run(undisturbed, disturbed, downtime.result())


def _restart(cluster: Cluster, sent_bytes: int, pause_s: float) -> float:
    """Restart the tracker once the file server has sent so much. Returns the downtime."""
    box = cluster.box
    wait_until(
        lambda: box.fs.bytes_sent_so_far() >= sent_bytes, HALF_MAX_S, "half", pause_max_s=0.05
    )

    assert cluster.tracker is not None
    box.head.kill(cluster.tracker)
    killed_s = time.monotonic()
    time.sleep(pause_s)
    cluster.start_tracker()
    return time.monotonic() - killed_s


def _figures(label: str, runs: list[Run]) -> list[Figure]:
    disturbed = [run.disturbed for run in runs]
    undisturbed = last_node_s([run.undisturbed for run in runs])
    loss = Spread.of([run.loss_s for run in runs])
    downtime = Spread.of([run.downtime_s for run in runs])
    last = last_node_s(disturbed)
    target = f"loses <= {LOSS_MAX_S:g} s", loss.median <= LOSS_MAX_S
    return [
        Figure(f"{label}: last node", last, "s", "no restart", undisturbed, *target),
        Figure(f"{label}: downtime", downtime, "s"),
        *load_figures(label, disturbed),
    ]
