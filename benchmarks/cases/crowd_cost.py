"""The serial cost of a daemon when all nodes of a crowd get a cold model at once.

These are cases of ``serial_cost``, with the same meter. Each figure is the mean of all daemons.
The baseline of the times is a *bare loop*, which only hashes and encrypts as many bytes.

All nodes share one core, so a transfer takes far longer than on real nodes, and what a daemon does
per second weighs more. Three transfers separate that: the whole model, a quarter of it, and a
quarter while other processes take half of the core. The cost of each is taken to be

    per transfer + per second * its duration + per GB * its size.

These parts go to stderr, since noise can make one negative. So do the refusals, often 0.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from blake3 import blake3
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks.tools import event_counter
from benchmarks.tools.datasets import MIB, Dataset
from benchmarks.tools.gil_meter import GilMeter, serial_s
from benchmarks.tools.local_cluster import LocalCluster, Node
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.used_memory import leave_memory
from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES
from swarmcache.engine.wire.records import RECORD_MAX_BYTES

TMPFS = Path("/dev/shm")
NODE_COUNTS = (2, 8, 16)
SIZE_MIB = 512
QUICK_SIZE_MIB = 32
SMALL_FRACTION = 4
WARM_UP_BYTES = 16 * MIB
REFUSALS = ("refused requests", "per GB")
BARE_LOOP = ("a bare loop", "s/GB")

Values = dict[tuple[str, str], float]  # by the name and the unit of a figure


@dataclass(frozen=True, slots=True)
class Model:
    """What a crowd gets. ``shards``: None for a file without a directory.

    ``chunk_size_bytes``: None for the default, which follows from the size of the file.
    """

    shards: int | None = None
    chunk_size_bytes: int | None = None


MODELS = {
    "crowd_file": Model(),
    "crowd_shards": Model(shards=2),
    "crowd_dataset": Model(shards=6),  # concurrent downloads have longer spans
    # Files of 11 GB or more have this chunk size, but a crowd's copies of one do not fit in memory.
    "crowd_large_chunks": Model(chunk_size_bytes=CHUNK_SIZE_MAX_BYTES),
}


@dataclass(frozen=True, slots=True)
class Transfer:
    """What one transfer has cost the mean daemon."""

    size_gb: float
    elapsed_s: float
    serial_s: float
    gil_s: float
    peak_mib: float
    counts: dict[str, float]


def measure_case(meter: GilMeter, options: Options, name: str) -> list[Figure]:
    """The figures of one case, for each number of nodes."""
    size_bytes = (options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)) * MIB
    figures = []
    for nodes in options.nodes or NODE_COUNTS[: 1 if options.quick else None]:
        needed_bytes = (nodes + 2) * size_bytes
        if not TMPFS.is_dir() or shutil.disk_usage(TMPFS).free < needed_bytes:
            raise Skipped(f"needs {needed_bytes // MIB} MiB in {TMPFS}")

        runs = [
            _run(meter, options.command, nodes, size_bytes, MODELS[name])
            for _ in range(options.choose_runs(1))
        ]
        bare_loop = Spread.of([run.pop(BARE_LOOP) for run in runs])
        for what, unit in runs[0]:
            values = Spread.of([run[what, unit] for run in runs])
            baseline = (BARE_LOOP[0], bare_loop) if unit == BARE_LOOP[1] else ()
            figures.append(Figure(f"{name}, {nodes} nodes: {what}", values, unit, *baseline))
    return figures


def _run(meter: GilMeter, command: Path, nodes: int, size_bytes: int, model: Model) -> Values:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory("", "swarmcache-", TMPFS)))
        stack.enter_context(meter.applied())
        if model.chunk_size_bytes is not None:
            setting = {"SWARMCACHE_TRANSFER__CHUNK_SIZE": f"{model.chunk_size_bytes // MIB}MiB"}
            stack.enter_context(mock.patch.dict(os.environ, setting))

        crowd = _Crowd(meter, directory, model.shards)
        crowd.start(command, nodes, stack)

        crowd.transfer(WARM_UP_BYTES)
        small = crowd.transfer(size_bytes // SMALL_FRACTION)
        bare_loop_s = _bare_loop_s(size_bytes // 2)
        whole = crowd.transfer(size_bytes)
        bare_loop_s += _bare_loop_s(size_bytes // 2)
        slowed = crowd.transfer(size_bytes // SMALL_FRACTION, rivals=nodes)

    print(f"  {whole}\n  {small}\n  {slowed}", file=sys.stderr, flush=True)
    counts = {(kind, "per GB"): count / whole.size_gb for kind, count in whole.counts.items()}
    details = {REFUSALS: counts.pop(REFUSALS), **separate_costs(whole, small, slowed)}
    for (what, unit), value in details.items():
        print(f"  {what}: {value:.3g} {unit}", file=sys.stderr, flush=True)

    return {
        ("serial cost", "s/GB"): whole.serial_s / whole.size_gb,
        ("time with the GIL", "s/GB"): whole.gil_s / whole.size_gb,
        BARE_LOOP: bare_loop_s / whole.size_gb,
        **counts,
        ("peak memory", "MiB"): whole.peak_mib,
    }


def _bare_loop_s(size_bytes: int) -> float:
    """The CPU time of one thread that hashes and encrypts so many bytes, as a daemon does."""
    record, sealed = os.urandom(RECORD_MAX_BYTES), bytearray(RECORD_MAX_BYTES + 16)
    cipher = AESGCM(os.urandom(32))
    records = max(size_bytes // RECORD_MAX_BYTES, 1)

    began_s = time.thread_time()
    for number in range(records):
        blake3(record).digest()
        cipher.encrypt_into(number.to_bytes(12), record, None, sealed)
    return (time.thread_time() - began_s) * size_bytes / (records * RECORD_MAX_BYTES)


def separate_costs(whole: Transfer, small: Transfer, slowed: Transfer) -> Values:
    """Solve for the three parts of the cost. ``small`` and ``slowed`` have the same size."""
    per_s = (slowed.serial_s - small.serial_s) / (slowed.elapsed_s - small.elapsed_s)
    whole_rest_s = whole.serial_s - per_s * whole.elapsed_s
    small_rest_s = small.serial_s - per_s * small.elapsed_s
    per_gb = (whole_rest_s - small_rest_s) / (whole.size_gb - small.size_gb)
    return {
        ("its part per transfer", "ms"): 1000 * (small_rest_s - per_gb * small.size_gb),
        ("its part per second", "ms/s"): 1000 * per_s,
        ("its part per GB", "s/GB"): per_gb,
    }


class _Crowd:
    """Daemons that get one new model after another."""

    def __init__(self, meter: GilMeter, directory: Path, shards: int | None) -> None:
        self._meter = meter
        self._directory = directory
        self._shards = shards
        self._nodes: list[Node] = []
        self._models = 0

    def start(self, command: Path, nodes: int, stack: ExitStack) -> None:
        """Start the daemons, which end when the stack is closed."""
        cluster = LocalCluster(self._directory, nodes, command=command)
        python = str(command.with_name("python"))
        cluster.server_command = (python, "-I", event_counter.__file__, str(self._directory))
        self._nodes = stack.enter_context(cluster).nodes

    def transfer(self, size_bytes: int, rivals: int = 0) -> Transfer:
        """Get a model on all nodes, beside so many busy processes. Then check and remove it."""
        nodes, model = self._nodes, self._new_model(size_bytes)
        leave_memory(self._directory, len(nodes) * size_bytes)
        for node in nodes:
            node.reset_peak_rss()

        with _busy_processes(rivals), ThreadPoolExecutor(len(nodes)) as threads:
            usages, counts, began_s = self._meter.usages(), self._counts(), time.monotonic()
            copies = list(threads.map(lambda node: node.get(model.path, "--strict")[0], nodes))
            elapsed_s = (time.monotonic() - began_s) / self._meter.dilation
            usages = self._meter.usages(since=usages)
            counts = {kind: count - counts[kind] for kind, count in self._counts().items()}

        counts["GIL hand-overs"] = sum(usages[node.pid].drops for node in nodes)
        peak_bytes = sum(node.peak_rss_bytes() for node in nodes)
        for node, copy in zip(nodes, copies, strict=True):
            model.check_copy(copy)
            node.remove(model.path)

        return Transfer(
            model.size_bytes / 1e9,
            elapsed_s,
            sum(serial_s(usages, node.pid) for node in nodes) / len(nodes),
            sum(usages[node.pid].gil_s for node in nodes) / len(nodes),
            peak_bytes / MIB / len(nodes),
            {kind: count / len(nodes) for kind, count in counts.items()},
        )

    def _new_model(self, size_bytes: int) -> Dataset:
        self._models += 1
        shard_bytes = size_bytes // self._shards if self._shards else None
        return Dataset.create(self._directory / f"model{self._models}", size_bytes, shard_bytes)

    def _counts(self) -> dict[str, int]:
        """The counts so far, summed over all daemons."""
        counts: Counter[str] = Counter()
        for node in self._nodes:
            counts.update(event_counter.counts_of(self._directory, node.pid))
            counts["wake-ups"] += node.wake_ups()
        return counts


@contextmanager
def _busy_processes(count: int) -> Iterator[None]:
    """Run processes that only compute. Like a daemon, each has a session for the scheduler."""
    with ExitStack() as stack:
        for _ in range(count):
            loop = subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True)
            stack.enter_context(loop)
            stack.callback(loop.kill)
        yield
