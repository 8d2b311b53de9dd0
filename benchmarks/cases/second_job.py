"""A job on one node whose file server has a high latency: with no cache, and under ``run --mount``.

The variants take turns. Before each job the node forgets the server's names and attributes.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from benchmarks.tools.datasets import Dataset
from benchmarks.tools.local_cluster import LocalCluster, Node, run_job_as
from benchmarks.tools.report import Figure, Options, Spread
from testbed.box import wait_until
from testbed.slow_server import SlowServer

LATENCY_MS, RUNS, USER = 3.0, 3, 61_000
FILES, QUICK_FILES, FILE_BYTES = 2000, 20, 20_000
PACKAGES = ["numpy", "scipy", "sympy"]
# The larger an environment, the more of it is mounted whole.
VENVS = {"small venv": PACKAGES, "large venv": [*PACKAGES, "matplotlib", "pandas", "scikit-learn"]}
IMPORTS = "import numpy, scipy.linalg, scipy.stats, sympy"
LISTING_MAX_S = 600
BASELINE = "no cache"

Command = list[str | Path]


def measure_files(options: Options) -> list[Figure]:
    """Read small files once, one after the other. The second job has the cache of the first."""
    with ExitStack() as stack:
        rig = _Rig(options, stack)
        files = options.files or (QUICK_FILES if options.quick else FILES)
        Dataset.of_classes(rig.server.backing / "data", files, FILE_BYTES)
        data = rig.server.mount_point / "data"
        job: Command = ["sh", "-c", 'cat "$0"/*/* >/dev/null', data]

        def variants() -> dict[str, Command]:
            cache = tempfile.mkdtemp(dir=rig.directory)
            os.chown(cache, USER, USER)
            run: Command = [options.command, "run", "--keep-cache", "--cache-dir", cache]
            run += ["--mount", data, "--", *job]
            return {BASELINE: job, "first job": run, "second job": run}

        return rig.compare(f"{files} files", variants)


def measure_listed(options: Options) -> list[Figure]:
    """Import from a venv of the site list, as a user who has done so before."""
    venvs = {"empty venv": []} if options.quick else VENVS
    return [figure for venv in venvs.items() for figure in _measure_listed(options, *venv)]


def _measure_listed(options: Options, name: str, packages: list[str]) -> list[Figure]:
    with ExitStack() as stack:
        rig = _Rig(options, stack)
        entries = _make_venv(rig.server.backing / "venv", packages)
        venv = rig.server.mount_point / "venv"
        rig.start_daemon(venv)

        arguments = ["-c", IMPORTS if packages else "pass"]
        job: Command = [venv / "bin/python", *arguments]
        run: Command = [options.command, "run"]
        variants: dict[str, Command] = {
            "--mount with a scan": [*run, "--mount", venv, "--max-stale=0", "--", *job],
            "--mount": [*run, "--mount", venv, "--", *job],
            "--env": [*run, "--env", venv, "--", "python", *arguments],
        }
        for first_job in ("--mount", "--env"):
            rig.run_job(variants[first_job])
        return rig.compare(f"{name} of {entries} entries", lambda: {BASELINE: job, **variants})


def _make_venv(venv: Path, packages: list[str]) -> int:
    """Returns the number of its entries."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    if packages:
        pip: Command = [sys.executable, "-m", "pip", "--python", venv / "bin/python"]
        subprocess.run([*pip, "install", "--quiet", *packages], check=True)
    return len(list(venv.rglob("*")))


class _Rig:
    """The file server and its node, until ``stack`` is closed."""

    def __init__(self, options: Options, stack: ExitStack) -> None:
        self._options, self._stack = options, stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarm-")))
        self.directory.chmod(0o755)
        self._latency_ms = next(iter(options.round_trips_ms), LATENCY_MS)
        self.server = SlowServer(self.directory, round(self._latency_ms * 1000), stack)
        self._host = self.server.add_host()
        self._socket: Path | None = None

    def start_daemon(self, listed: Path) -> None:
        """Start root's daemon for the later jobs, and wait until it has this path."""
        cluster = LocalCluster(
            self.directory, command=self._options.command, file_server=self.server.mount_point
        )
        cluster.place(1).mkdir(mode=0o755)
        settings = {"SWARMCACHE_SITE__PATHS": str(listed), "SWARMCACHE_SITE__MAX_STALE": "2h"}
        with patch.dict(os.environ, settings):
            self._host.submit(self._stack.enter_context, cluster).result()

        (node,) = cluster.nodes
        wait_until(lambda: _holds_list(node), LISTING_MAX_S, "the site copy")
        self._socket = node.socket

    def run_job(self, command: Command) -> tuple[float, int]:
        """The seconds that a job takes, and the server's operations. Raises ChildProcessError."""
        self.server.drop_caches()
        time_s, counts = self.server.counting(
            lambda: self._host.submit(run_job_as, USER, command, self._socket).result()
        )
        return time_s, counts.total() - counts["bytes"]

    def compare(self, case: str, variants: Callable[[], Mapping[str, Command]]) -> list[Figure]:
        """Run the jobs that ``variants`` returns for each round, and compare them with no cache."""
        samples: defaultdict[str, list[tuple[float, int]]] = defaultdict(list)
        for _ in range(self._options.choose_runs(RUNS)):
            for name, command in variants().items():
                samples[name].append(self.run_job(command))

        baseline = samples.pop(BASELINE)
        return [
            Figure(
                f"{case} at {self._latency_ms:g} ms, {name}: {what}",
                Spread.of([sample[index] for sample in ours]),
                unit,
                BASELINE,
                Spread.of([sample[index] for sample in baseline]),
            )
            for name, ours in samples.items()
            for index, (what, unit) in enumerate([("time", "s"), ("server operations", "")])
        ]


def _holds_list(node: Node) -> bool:
    cluster = node.status()["cluster"] or {}
    return any(path["holders"] for path in cluster.get("site", []))
