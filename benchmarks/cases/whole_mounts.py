"""What the overlay of a directory that is mounted whole costs, and a permanent daemon's own tree.

The directory is cached already, and its original is on a local disk. It is mounted as data, and
as an environment, which gets no overlay. Times are CPU times. Memory is the growth of the kernel's
objects, which only root can read, so the machine should be idle.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.processes import children_cpu_s, family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from swarmcache.run.logic.mounts import BUDGET

FILES, QUICK_FILES, RUNS = 100_000, BUDGET + 1, 3
DATA, ENVIRONMENT = "data", "an environment"
_FREEING_S = 1.0  # the kernel frees the mounts of the last job in the background
_UNITS = {
    "run": "s",
    "first listing": "s",
    "later listing": "s",
    "opening all": "s",
    "kernel memory at the start": "MiB",
    "kernel memory after the listing": "MiB",
}
_JOB = """
import json, os, sys, time

def slab_mib():
    rows = map(str.split, open("/proc/slabinfo").readlines()[2:])
    return sum(int(row[1]) * int(row[3]) for row in rows) / 2**20

def cpu_s(work):
    began_s = time.process_time()
    work()
    return time.process_time() - began_s

os.chdir(sys.argv[1])
assert os.statvfs(".").f_flag & os.ST_RDONLY
at_start_mib = slab_mib()
times_s = [cpu_s(os.listdir), cpu_s(os.listdir)]
listed_mib, names = slab_mib(), os.listdir()
times_s.append(cpu_s(lambda: [os.close(os.open(name, os.O_RDONLY)) for name in names]))
print(json.dumps([time.process_time(), times_s, [at_start_mib, listed_mib]]))
"""


def measure(options: Options) -> list[Figure]:
    """The two variants take turns, first with a kept cache and then with a permanent daemon."""
    if os.geteuid() != 0:
        raise Skipped("it needs root")
    files = options.files or (QUICK_FILES if options.quick else FILES)
    runs = options.choose_runs(RUNS)

    with tempfile.TemporaryDirectory(prefix="swarm-") as name:
        directory = Path(name)
        top = _make_input(directory / "set", files)
        run: list[str | Path] = [options.command, "run", "--mount", top]

        keeping: list[str | Path] = ["--keep-cache", "--cache-dir", directory / "kept"]
        kept = _samples(run + keeping, top, runs, None)
        with LocalCluster(directory, command=options.command) as cluster:
            permanent = _samples(run, top, runs, cluster)

    rows = [(what, unit, kept, what) for what, unit in _UNITS.items()]
    rows.append(("run, with a permanent daemon", "s", permanent, "run"))
    return [
        Figure(
            f"{files} files as {DATA}: {label}",
            Spread.of(samples[DATA, what]),
            unit,
            ENVIRONMENT,
            Spread.of(samples[ENVIRONMENT, what]),
        )
        for label, unit, samples, what in rows
    ]


def _make_input(top: Path, files: int) -> Path:
    (top / "files").mkdir(parents=True)
    for number in range(files):
        (top / "files" / f"{number:08}.jpg").write_bytes(b"x")
    return top


def _samples(
    run: list[str | Path], top: Path, runs: int, cluster: LocalCluster | None
) -> dict[tuple[str, str], list[float]]:
    samples = defaultdict(list)
    _run_job(run, top, DATA, cluster)  # it fills the cache
    for _ in range(runs):
        for variant in (DATA, ENVIRONMENT):
            for what, value in zip(_UNITS, _run_job(run, top, variant, cluster), strict=True):
                samples[variant, what].append(value)
    return samples


def _run_job(
    run: list[str | Path], top: Path, variant: str, cluster: LocalCluster | None
) -> list[float]:
    """The figures of one job, in the order of ``_UNITS``. Raises CalledProcessError."""
    marker = top / "conda-meta"
    if variant == ENVIRONMENT:
        marker.mkdir()
    elif marker.exists():
        marker.rmdir()

    def cpu_s() -> float:
        return children_cpu_s() + (family_cpu_s(cluster.nodes[0].pid) if cluster else 0.0)

    socket = cluster.nodes[0].socket if cluster else top.parent / "no-daemon"
    environ = {**os.environ, "SWARMCACHE_SOCKET": str(socket), "SWARMCACHE_RUN__OBSERVE": "false"}
    command = [*run, "--", sys.executable, "-IS", "-c", _JOB, top / "files"]
    time.sleep(_FREEING_S)
    before_mib, before_s = _slab_mib(), cpu_s()
    done = subprocess.run(command, env=environ, cwd="/", capture_output=True, check=True)

    job_s, times_s, slabs_mib = json.loads(done.stdout)
    return [cpu_s() - before_s - job_s, *times_s, *(mib - before_mib for mib in slabs_mib)]


def _slab_mib() -> float:
    """The size of the kernel's objects. ``Slab`` in /proc/meminfo includes free ones."""
    rows = map(str.split, Path("/proc/slabinfo").read_text().splitlines()[2:])
    return sum(int(row[1]) * int(row[3]) for row in rows) / 2**20
