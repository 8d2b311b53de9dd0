"""Nodes get data from a bucket: ``swarmcache get s3://`` beside ``rclone copy`` on each node.

The server is MinIO, 20 ms of round trip away. In the ``bucket_crowd`` cases it has 200 Mbit/s for
eight nodes, so its link is the limit. In the ``bucket_node`` cases one node has no limit but the
cores, which it shares with the server. There a tuned rclone runs too, which checks no checksum.
``bucket_python_small`` compares the client's CPU time in ``swarmcache.get`` and in the command.

swarmcache has its default settings, and its daemons are running. Objects and copies are in memory.
The counts of bytes and GETs are the server's. Each copy is compared with the data. Time is real,
unless ``--dilation`` is given: a crowd with small objects can fill two cores.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.tools.box_cluster import delayed_box, start_swarmcache, wait_for_all
from benchmarks.tools.datasets import MIB, Dataset
from benchmarks.tools.processes import children_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.stopwatch import Stopwatch, Timing
from benchmarks.tools.used_memory import leave_memory
from swarmcache.directories.daemon.pack_memory import RECENT_S
from testbed import minio
from testbed.box import Box, Gate, Host, Process

LATENCY_MS = 20.0
CROWD_NODES, CROWD_SERVER_MBIT = 8, 200
DISK_MIB = 4096
# A crowd's time is that of the link, so it hardly varies, and its baseline takes minutes.
CROWD_RUNS, NODE_RUNS = 1, 3
SENT_RATIO_MAX = 1.1
GET_MIN_MIB = 6

PLAIN = ("--transfers=32",)
TUNED = (
    "--transfers=64",
    "--multi-thread-streams=16",
    "--multi-thread-chunk-size=16M",
    "--ignore-checksum",
    "--no-check-dest",
    "--use-server-modtime",
    "--fast-list",
)
# Eight copies of rclone share the cores, so idle threads and frequent collections would fill them.
THRIFTY_GO = {"GOMAXPROCS": "1", "GOGC": "800"}
PYTHON_GET = "import sys, swarmcache; print(swarmcache.get(sys.argv[1]))"


@dataclass(frozen=True, slots=True)
class Case:
    """Equal objects that each node gets. ``ratio_max``: the target for the time, of rclone's.

    Without one, Python is compared with the command, and rclone does not run.
    """

    nodes: int
    size_mib: int
    objects: int
    ratio_max: float | None

    @property
    def is_crowd(self) -> bool:
        return self.nodes > 1

    @property
    def label(self) -> str:
        nodes = f"{self.nodes} nodes" if self.is_crowd else "1 node"
        objects = f"{self.objects:,} objects" if self.objects > 1 else "1 object"
        return f"{nodes}, {self.size_mib} MiB in {objects}"


CASES = {
    "bucket_crowd_object": Case(CROWD_NODES, 256, 1, 0.166),
    "bucket_crowd_shards": Case(CROWD_NODES, 256, 16, 0.166),
    "bucket_crowd_small": Case(CROWD_NODES, 256, 10_000, 0.25),
    "bucket_node_object": Case(1, 1024, 1, 1.25),
    "bucket_node_small": Case(1, 300, 3000, 1.25),
    "bucket_python_small": Case(1, 100, 10_000, None),
}


@dataclass(frozen=True, slots=True)
class Run:
    """The time until the last node had its copy, and what the server did meanwhile.

    ``cpu_s``: that of the started programs, without the daemons.
    """

    timing: Timing
    cpu_s: float
    traffic: minio.Traffic


def measure(options: Options) -> list[Figure]:
    """The figures of each selected case."""
    if not minio.is_installed():
        raise Skipped("MinIO and rclone are not installed: make cluster-programs")

    figures = []
    for name in options.choose_cases(CASES):
        case = _sized(CASES[name], options)
        figures += _measure_case(case, options)
    return figures


def _sized(case: Case, options: Options) -> Case:
    if options.quick:
        case = replace(case, nodes=min(case.nodes, 2), size_mib=4, objects=min(case.objects, 50))
    return replace(case, size_mib=options.size_mib or case.size_mib)


def _measure_case(case: Case, options: Options) -> list[Figure]:
    latency_ms = options.round_trips_ms[0] if options.round_trips_ms else LATENCY_MS
    with delayed_box(
        case.nodes,
        None,
        0,
        request_latency_ms=latency_ms,
        disk_mib=DISK_MIB,
        factor=options.dilation or 1,
    ) as box:
        site = _Site(box, case, options.command)
        ways = _ways(case, site)
        runs: dict[str, list[Run]] = {name: [] for name in ways}
        for turn in range(options.choose_runs(CROWD_RUNS if case.is_crowd else NODE_RUNS)):
            for name in reversed(ways) if turn % 2 else ways:
                runs[name].append(ways[name]())
                _show_progress(f"{case.label}, {name}", runs[name][-1].timing)

    if case.ratio_max is None:
        return [_python_figure(case, runs)]

    against_rclone = _time(case, runs, "rclone").with_ratio_max(case.ratio_max)
    figures_of = _crowd_figures if case.is_crowd else _node_figures
    return figures_of(case, site.dataset, runs, against_rclone)


def _ways(case: Case, site: _Site) -> dict[str, Callable[[], Run]]:
    ways: dict[str, Callable[[], Run]] = {"swarmcache": site.get}
    if case.ratio_max is None:
        return ways | {"Python": site.get_in_python}

    ways["rclone"] = partial(site.rclone_copy, PLAIN)
    if not case.is_crowd:
        ways["tuned rclone"] = partial(site.rclone_copy, TUNED)
    return ways


def _show_progress(what: str, timing: Timing) -> None:
    load = f"cores {timing.cores_busy_percent:.0f} % busy"
    print(f"{what}: {timing.elapsed_s:.2f} s, {load}", file=sys.stderr, flush=True)


def _python_figure(case: Case, runs: dict[str, list[Run]]) -> Figure:
    python, command = (
        Spread.of([run.cpu_s for run in runs[name]]) for name in ("Python", "swarmcache")
    )
    return Figure(f"{case.label}: CPU time in Python", python, "s", "the command", command)


def _crowd_figures(
    case: Case, dataset: Dataset, runs: dict[str, list[Run]], time: Figure
) -> list[Figure]:
    def sent(name: str) -> Spread:
        return Spread.of([run.traffic.sent_bytes / dataset.size_bytes for run in runs[name]])

    loads = [run.timing.cores_busy_percent for each in runs.values() for run in each]
    traffic = Figure(f"{case.label}: sent", sent("swarmcache"), "times", "rclone", sent("rclone"))
    return [time.with_loads(loads), traffic.with_value_max(SENT_RATIO_MAX)]


def _node_figures(
    case: Case, dataset: Dataset, runs: dict[str, list[Run]], time: Figure
) -> list[Figure]:
    def get_mib(name: str) -> Spread:
        return Spread.of([dataset.size_bytes / MIB / run.traffic.gets for run in runs[name]])

    ours = get_mib("swarmcache")
    gets = Figure(f"{case.label}: mean GET", ours, "MiB", "rclone", get_mib("rclone"))
    if case.objects == 1:
        gets = gets.with_value_min(GET_MIN_MIB)
    return [time, _time(case, runs, "tuned rclone"), gets]


def _time(case: Case, runs: dict[str, list[Run]], baseline: str) -> Figure:
    ours, theirs = (
        Spread.of([run.timing.elapsed_s for run in runs[name]]) for name in ("swarmcache", baseline)
    )
    return Figure(f"{case.label}: time", ours, "s", baseline, theirs)


class _Site:
    """A box with the data in its bucket. Each way of copying leaves the nodes empty again."""

    def __init__(self, box: Box, case: Case, command: Path) -> None:
        self._box = box
        self._command = command
        size_bytes = case.size_mib * MIB
        object_bytes = size_bytes // case.objects if case.objects > 1 else None
        self.dataset = Dataset.create(box.export / "dataset", size_bytes, object_bytes)

        self._server = minio.Minio(box)
        self._url = self._server.upload(self.dataset.path)
        if case.is_crowd:
            box.fs.shape(up_mbit=CROWD_SERVER_MBIT, down_mbit=None)

        cluster = start_swarmcache(box, command)
        self._environ = self._server.environ() | {"SWARMCACHE_SOCKET": str(cluster.SOCKET)}
        if case.is_crowd:
            self._environ |= THRIFTY_GO

    def get(self) -> Run:
        return self._get_with([self._command, "get", "--strict"])

    def get_in_python(self) -> Run:
        return self._get_with([self._command.with_name("python"), "-I", "-c", PYTHON_GET])

    def _get_with(self, program: list[str | Path]) -> Run:
        run, gets = self._on_all_nodes(lambda _: [*program, self._url])
        for get in gets:
            self.dataset.check_copy(Path(get.stdout.removesuffix("\n")))

        removal = [str(self._command), "rm", self._url]
        wait_for_all([node.start(removal, env=self._environ) for node in self._box.nodes])
        # A daemon keeps its latest packs in memory, and the next run would get them from there.
        time.sleep((RECENT_S + 1) * self._box.dilation.factor)
        return run

    def rclone_copy(self, options: Sequence[str]) -> Run:
        source = self._url.replace("s3://", "s3:")
        is_directory = self.dataset.path.is_dir()

        def command(node: Host) -> list[str | Path]:
            target = node.disk / "rclone" / (self.dataset.path.name if is_directory else "")
            return [minio.RCLONE, "copy", *options, source, target]

        run, _ = self._on_all_nodes(command)
        for node in self._box.nodes:
            self.dataset.check_copy(node.disk / "rclone" / self.dataset.path.name)
            shutil.rmtree(node.disk / "rclone")
        return run

    def _on_all_nodes(
        self, command: Callable[[Host], list[str | Path]]
    ) -> tuple[Run, list[Process]]:
        nodes = self._box.nodes
        leave_memory(self._box.directory, len(nodes) * self.dataset.size_bytes)
        before = self._server.traffic()

        with Gate(self._box.directory) as gate:
            processes = [node.start(command(node), env=self._environ, gate=gate) for node in nodes]
            before_s = children_cpu_s()
            stopwatch = Stopwatch(self._box.dilation, gate.open(processes))
            wait_for_all(processes)
            timing = stopwatch.stop()
            cpu_s = children_cpu_s() - before_s

        traffic = self._server.traffic().since(before)
        if traffic.sent_bytes < self.dataset.size_bytes:
            raise ChildProcessError(f"the run was not cold: the server counts only {traffic}")
        return Run(timing, cpu_s, traffic), processes
