"""``swarmcache get DIR`` on a file server with 0.5 ms per operation: time, and load on the server.

The baselines are what a user would type instead: 16 ``cp -r`` in parallel, or copying and unpacking
a tar file. Every run has new directories. Nothing is removed before the end, because ext4 creates
files slowly while it has recently freed inodes.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from benchmarks.cases import directory_costs
from benchmarks.cases.directory_costs import FILE_BYTES, LARGE_FACTOR, LARGE_FILE_BYTES
from benchmarks.tools.datasets import TOP_DIRECTORIES, make_files
from benchmarks.tools.local_cluster import LocalCluster, Node, run_timed
from benchmarks.tools.report import Figure, Options, Spread
from testbed.slow_server import ATTRIBUTE_CACHE_S, SlowServer

LATENCY_US = 500
PARALLEL_COPIES = TOP_DIRECTORIES
CROWD = 8
RUNS = 3
PACK_MAX_MIB = 8

_STALE = ("--max-stale", "1h")
_CP = f"{PARALLEL_COPIES} parallel cp -r"
_TAR = "cp and tar -x"
_PARALLEL_CP = f'printf "%s\\0" "$0"/* | xargs -0 -n1 -P{PARALLEL_COPIES} cp -r -t "$1"'
_COPY_AND_UNPACK = 'cp "$0" "$1/tar" && tar -C "$1" -xf "$1/tar"'

Sample = tuple[float, Counter[str]]  # the duration, and the operations at the server


def measure(options: Options) -> list[Figure]:
    count = directory_costs.file_count(options)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-")))
        bench = _Bench(directory, 3 if options.quick else CROWD, stack)
        for run in range(options.choose_runs(RUNS)):
            bench.run(f"run{run}", count)
        bench.run_large(count * LARGE_FACTOR, options.choose_runs(RUNS))
    return _figures(bench.samples, count, len(bench.nodes))


class _Bench:
    """A cluster and its file server. ``samples`` collects the measurements by case."""

    def __init__(self, directory: Path, node_count: int, stack: ExitStack) -> None:
        self.samples: defaultdict[str, list[Sample]] = defaultdict(list)
        self._directory = directory
        self._server = SlowServer(directory, LATENCY_US, stack)
        self._baseline_host = self._server.add_host()
        hosts = [self._server.add_host() for _ in range(node_count)]
        cluster = stack.enter_context(LocalCluster(directory, nodes=0))
        self.nodes = [
            (host, host.submit(cluster.start_node, number).result())
            for number, host in enumerate(hosts, 1)
        ]
        for _, node in self.nodes:
            node.program.wait_until_ready()
            node.wait_until_connected()

    def run(self, name: str, count: int) -> None:
        backing = self._server.backing
        changed = make_files(backing / name, count, FILE_BYTES)
        make_files(backing / f"{name}-crowd", count, FILE_BYTES)
        subprocess.run(["tar", "-C", backing, "-cf", backing / f"{name}.tar", name], check=True)
        os.sync()
        first, second, third = ([each] for each in self.nodes[:3])
        self._baseline(_CP, _PARALLEL_CP, name)
        self._get("cold", first, name)
        self._get("peer", second, name)
        self._baseline(_TAR, _COPY_AND_UNPACK, f"{name}.tar")
        self._get("stale", third, name, *_STALE)
        time.sleep(ATTRIBUTE_CACHE_S)
        self._get("cached", first, name)
        changed.write_bytes(os.urandom(FILE_BYTES))
        self._get("crowd", self.nodes, f"{name}-crowd")
        time.sleep(ATTRIBUTE_CACHE_S)
        self._get("changed", first, name)

    def run_large(self, count: int, runs: int) -> None:
        make_files(self._server.backing / "large", count, LARGE_FILE_BYTES)
        self._get("large cold", self.nodes[:1], "large")
        for _ in range(runs):
            time.sleep(ATTRIBUTE_CACHE_S)
            self._get("large", self.nodes[:1], "large", *_STALE)

    def _baseline(self, case: str, script: str, name: str) -> None:
        target = tempfile.mkdtemp(dir=self._directory)
        command = ["sh", "-c", script, str(self._server.mount_point / name), target]
        self.samples[case].append(
            self._server.counting(
                lambda: self._baseline_host.submit(run_timed, command).result()[1]
            )
        )

    def _get(
        self, case: str, nodes: Sequence[tuple[ThreadPoolExecutor, Node]], name: str, *options: str
    ) -> None:
        """Get a directory on these nodes at once. The duration is that of the slowest."""
        source = self._server.mount_point / name

        def get() -> float:
            calls = [host.submit(node.get, source, *options) for host, node in nodes]
            return max(call.result()[1] for call in calls)

        self.samples[case].append(self._server.counting(get))


def _figures(samples: dict[str, list[Sample]], count: int, crowd: int) -> list[Figure]:
    def seconds(case: str) -> Spread:
        return Spread.of([duration_s for duration_s, _ in samples[case]])

    def operations(case: str, per: float, *kinds: str) -> Spread:
        kinds = kinds or ("getattr", "open", "readdir", "readlink", "read")
        return Spread.of([sum(counts[kind] for kind in kinds) / per for _, counts in samples[case]])

    def timed(what: str, case: str, baseline: str, ratio_max: float) -> Figure:
        ours, theirs = seconds(case), seconds(baseline)
        met = ours.median <= ratio_max * theirs.median
        return Figure(what, ours, "s", baseline, theirs, f"ratio <= {ratio_max}", met)

    def bounded(what: str, ours: Spread, unit: str, most: float) -> Figure:
        return Figure(what, ours, unit, target=f"<= {most}", met=ours.median <= most)

    def per_file(what: str, case: str, most: float, nodes: int = 1) -> Figure:
        ours, theirs = operations(case, count), operations(_CP, count / nodes)
        baseline = "cp -r" if nodes == 1 else f"{nodes} x cp -r"
        return Figure(what, ours, "ops/file", baseline, theirs, f"<= {most}", ours.median <= most)

    cold, peer, cached = (f"{count} files {how}" for how in ("cold", "from a peer", "cached"))
    stale = f"{peer}, --max-stale"
    large = f"{count * LARGE_FACTOR} files cached, --max-stale"
    changed = f"1 of {count} files changed: data read"
    hit, opens = per_file(cached, "cached", 1.1), operations("cached", 1, "open").max
    return [
        timed(cold, "cold", _CP, 2),
        per_file(cold, "cold", 4.1),
        timed(peer, "peer", _CP, 1),
        per_file(peer, "peer", 1.1),
        timed(cached, "cached", _CP, 0.5),
        replace(hit, target=f"{hit.target}, no opens", met=hit.met and not opens),
        per_file(f"{cold}, {crowd} nodes at once", "crowd", 5.5, crowd),
        timed(stale, "stale", _TAR, 2),
        bounded(stale, operations("stale", 1), "ops", 20),
        bounded(large, seconds("large"), "s", 0.2),
        bounded(large, operations("large", 1), "ops", 20),
        bounded(changed, operations("changed", 1 << 20, "bytes"), "MiB", PACK_MAX_MIB),
    ]
