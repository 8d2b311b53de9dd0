"""The cost of ``cluster.encryption = "require"``: one node gets a file from another, on loopback.

Two clusters with default settings take turns. Their caches are on tmpfs, so no disk adds to the
baseline. CPU time is that of both daemons, without the client's.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Spread, in_turns
from benchmarks.tools.used_memory import leave_memory

MIB = 1 << 20
SIZE_MIB = 512
QUICK_SIZE_MIB = 16
RUNS = 9
CPU_RATIO_MAX = 1.3


def measure(options: Options) -> list[Figure]:
    """CPU time and throughput, with "require" and with "off"."""
    size_bytes = (options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)) * MIB
    with ExitStack() as stack:
        disk = Path(stack.enter_context(tempfile.TemporaryDirectory("", "swarmcache-bench-")))
        with (disk / "file").open("wb") as file:
            for _ in range(size_bytes // MIB):
                file.write(os.urandom(MIB))
            os.fsync(file.fileno())
        encrypted, plain = (_Pair(stack, mode, disk / "file") for mode in ("require", "off"))
        ways = in_turns(encrypted.get, plain.get, options.choose_runs(RUNS))
    rate, plain_rate = (Spread.of([size_bytes / 1e9 / s for s, _ in runs]) for runs in ways)
    cpu, plain_cpu = (Spread.of([s * 1e9 / size_bytes for _, s in runs]) for runs in ways)
    target = f"ratio <= {CPU_RATIO_MAX}", cpu.median <= CPU_RATIO_MAX * plain_cpu.median
    return [
        Figure("encrypted pair: CPU of both daemons", cpu, "s per GB", "off", plain_cpu, *target),
        Figure("encrypted pair: throughput", rate, "GB/s", "off", plain_rate),
    ]


class _Pair:
    """A node that has the file, and one that gets it."""

    def __init__(self, stack: ExitStack, mode: str, file: Path) -> None:
        memory = tempfile.TemporaryDirectory("", "swarmcache-bench-", "/dev/shm")
        self._directory, self._file = Path(stack.enter_context(memory)), file
        cluster = LocalCluster(self._directory, nodes=2, encryption=mode)
        self._holder, self._receiver = stack.enter_context(cluster).nodes
        self._holder.get(file)
        self.get()  # opens the connections
        counts = self._receiver.status()["node"]["connections"]
        if counts["plain" if mode == "require" else "encrypted"]:
            raise ChildProcessError(f"the connections with {mode} are {counts}")

    def get(self) -> tuple[float, float]:
        """The elapsed and CPU seconds of one transfer."""
        leave_memory(self._directory, self._file.stat().st_size)
        before_s = self._cpu_s()
        _, elapsed_s = self._receiver.get(self._file)
        cpu_s = self._cpu_s() - before_s
        if self._receiver.read_bytes():
            raise ChildProcessError("the file did not come from the peer")
        self._receiver.remove(self._file)
        return elapsed_s, cpu_s

    def _cpu_s(self) -> float:
        return family_cpu_s(self._holder.pid) + family_cpu_s(self._receiver.pid)
