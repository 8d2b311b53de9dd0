"""What a node pays for swarmcache's own code, if that is on a file server with latency.

The job is ``swarmcache run --mount DIRECTORY -- true`` on one node, for a local directory with one
file. Installation and home directory are on the server; the base Python is the node's own. Each job
has a new mount of the server, so the node has cached nothing.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.tools.report import Figure, Options, Spread
from testbed.installation import install
from testbed.slow_server import SlowServer

LATENCY_US = 2000
RUNS = 5
OPERATIONS_MAX, RATIO_MAX = 300, 1.5
MIB = 1 << 20
LOCAL, ARCHIVE, NO_ARCHIVE = "local installation", "code archive", "no code archive"


def measure(options: Options) -> list[Figure]:
    """The time beside that of a local installation; the server's load beside that of no archive."""
    seconds, operations, mib = (defaultdict[str, list[float]](list) for _ in range(3))
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-bench-"))
        )
        server = SlowServer(directory, 0 if options.quick else LATENCY_US, stack)
        jobs = _prepare(directory, server)

        for _ in range(options.choose_runs(RUNS)):
            for case, job in jobs.items():
                node = server.add_host()
                took_s, counts = server.counting(lambda: node.submit(job).result())  # noqa: B023
                seconds[case].append(took_s)
                mib[case].append(counts.pop("bytes", 0) / MIB)
                operations[case].append(counts.total())

    def figure(what: str, values: dict[str, list[float]], unit: str, baseline: str) -> Figure:
        return Figure(what, Spread.of(values[ARCHIVE]), unit, baseline, Spread.of(values[baseline]))

    start = f"run -- true at {LATENCY_US / 1000:g} ms per operation"
    load = figure("server operations for the installation", operations, "", NO_ARCHIVE)
    return [
        figure(start, seconds, "s", LOCAL).with_ratio_max(RATIO_MAX),
        figure(start, seconds, "s", NO_ARCHIVE),
        load.with_value_max(OPERATIONS_MAX),
        figure("server sends for the installation", mib, "MiB", NO_ARCHIVE),
    ]


def _prepare(directory: Path, server: SlowServer) -> dict[str, partial[float]]:
    """Install swarmcache and have a first job build the archive. Returns the job of each case."""
    install(server.backing / "venv")
    (server.backing / "home").mkdir()
    (directory / "data").mkdir()
    (directory / "data/file").write_text("data")

    # The mount is read-only, so the first job writes to the server's disk.
    job = partial(_timed_job, directory)
    local, remote = server.backing, server.mount_point
    server.add_host().submit(job, remote / "venv", local / "home").result()
    return {
        LOCAL: partial(job, local / "venv", local / "home"),
        ARCHIVE: partial(job, remote / "venv", remote / "home"),
        NO_ARCHIVE: partial(job, remote / "venv", remote / "missing"),
    }


def _timed_job(directory: Path, venv: Path, home: Path) -> float:
    options = [f"--cache-dir={directory}", f"--mount={directory}/data"]
    began_s = time.monotonic()
    job = subprocess.run(
        [str(venv / "bin/swarmcache"), "run", *options, "--", "true"],
        env={**os.environ, "HOME": str(home)},
        capture_output=True,
        text=True,
        check=False,
    )
    if job.returncode != 0 or "1 node got" not in job.stderr:
        raise ChildProcessError(job.stderr[-2000:])
    return time.monotonic() - began_s
