"""What it costs to mount thousands of shards singly, beside one mount for their directory.

``run`` chooses by whether the user may write in the directory. The cache is kept from an earlier
job, so no data is copied. The job reads one byte of each shard. Before each job the node forgets
the server's names and attributes.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

from benchmarks.tools.local_cluster import run_job_as
from benchmarks.tools.report import Figure, Options, Spread
from swarmcache.run.logic.mounts import BUDGET, SHARD_MIN_BYTES
from testbed.slow_server import SlowServer

SHARDS, QUICK_SHARDS = 9000, BUDGET + 1
LATENCY_MS, RUNS, USER = 1.0, 3, 61_000
WHOLE, SINGLY = "mounted whole", "mounted singly"
_MODES = {WHOLE: 0o555, SINGLY: 0o755}
_UNITS = {"start": "s", "job": "s", "end": "s", "server operations": ""}
# It fails unless the directory is mounted as the variant says.
_JOB = """touch "$1/began"; head -qc1 "$0"/* >/dev/null; touch "$1/ended"
test "$(grep -c " $0" /proc/self/mountinfo)" = "$2"
"""


def measure(options: Options) -> list[Figure]:
    """The two variants take turns."""
    shards = options.files or (QUICK_SHARDS if options.quick else SHARDS)
    latency_ms = next(iter(options.round_trips_ms), LATENCY_MS)
    samples: defaultdict[tuple[str, str], list[float]] = defaultdict(list)

    with ExitStack() as stack:
        node = _Node(options, latency_ms, stack)
        node.make_shards(shards)
        node.run_job(WHOLE)

        for _ in range(options.choose_runs(RUNS)):
            for variant in _MODES:
                for what, value in zip(_UNITS, node.run_job(variant), strict=True):
                    samples[variant, what].append(value)

    return [
        Figure(
            f"{shards} shards at {latency_ms:g} ms, {SINGLY}: {what}",
            Spread.of(samples[SINGLY, what]),
            unit,
            WHOLE,
            Spread.of(samples[WHOLE, what]),
        )
        for what, unit in _UNITS.items()
    ]


class _Node:
    """A node and its file server, until ``stack`` is closed."""

    def __init__(self, options: Options, latency_ms: float, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarm-")))
        directory.chmod(0o755)
        self._command = options.command
        self._server = SlowServer(directory, round(latency_ms * 1000), stack, writable=True)
        self._host = self._server.add_host()

        self._scratch = directory / "scratch"
        self._original = self._server.backing / "shards"
        for path in (self._scratch, self._original):
            path.mkdir()
            os.chown(path, USER, USER)

    def make_shards(self, count: int) -> None:
        for number in range(count):
            with open(self._original / f"{number:05}.bin", "wb") as file:
                file.truncate(SHARD_MIN_BYTES)

    def run_job(self, variant: str) -> list[float]:
        """The figures of one job, in the order of ``_UNITS``. Raises ChildProcessError."""
        self._original.chmod(_MODES[variant])
        self._server.drop_caches()

        data = self._server.mount_point / "shards"
        mounts = len(os.listdir(self._original)) if variant == SINGLY else 1
        command: list[str | Path] = [self._command, "run", "--keep-cache", "--mount", data]
        command += ["--cache-dir", self._scratch, "--"]
        command += ["sh", "-ec", _JOB, data, self._scratch, str(mounts)]

        started_s = time.time()
        _, counts = self._server.counting(
            lambda: self._host.submit(run_job_as, USER, command, None).result()
        )
        exited_s = time.time()

        began_s, ended_s = ((self._scratch / name).stat().st_mtime for name in ("began", "ended"))
        operations = counts.total() - counts["bytes"]
        return [began_s - started_s, ended_s - began_s, exited_s - ended_s, operations]
