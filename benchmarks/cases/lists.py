"""Cold small files by each route: a list on either side of the length at which it is cached as a
whole, the calls of a data loader, and a directory.

The source is on tmpfs, as is the cache, so that the figure is the CPU time of daemon and client.
"""

from __future__ import annotations

import resource
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks.cases.sizes import TMPFS
from benchmarks.tools.datasets import make_files
from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from swarmcache import Client
from swarmcache.client.route import SELECTION_FILES_MIN

FILE_BYTES = 16 << 10
LOADER_FILES = 64
QUICK_FILES = 8
RUNS = 3


def measure(options: Options) -> list[Figure]:
    if not TMPFS.is_dir():
        raise Skipped(f"needs {TMPFS}")
    count = QUICK_FILES if options.quick else SELECTION_FILES_MIN
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-", dir=TMPFS) as name,
        LocalCluster(directory := Path(name)) as cluster,
        Client(cluster.nodes[0].socket) as client,
    ):

        def as_a_loader(_: Path, files: list[Path]) -> None:
            for start in range(0, len(files), LOADER_FILES):
                client.get_many(files[start : start + LOADER_FILES], strict=True)

        def cpu_s() -> float:
            own = resource.getrusage(resource.RUSAGE_SELF)
            return own.ru_utime + own.ru_stime + family_cpu_s(cluster.nodes[0].pid)

        routes: dict[str, Callable[[Path, list[Path]], object]] = {
            "a directory": lambda top, _: client.get(top, strict=True),
            f"a list of {count}": lambda _, files: client.get_many(files, strict=True),
            f"a list of {count - 1}": lambda _, files: client.get_many(files[1:], strict=True),
            f"calls of {LOADER_FILES}": as_a_loader,
        }
        samples: dict[str, list[float]] = {what: [] for what in routes}
        for _ in range(options.choose_runs(RUNS)):
            for what, get in routes.items():
                make_files(top := Path(tempfile.mkdtemp(dir=directory)), count, FILE_BYTES)
                files = sorted(each for each in top.rglob("*") if each.is_file())
                before_s = cpu_s()
                get(top, files)
                samples[what].append((cpu_s() - before_s) / count * 1e3)
    (baseline, whole), *others = ((what, Spread.of(each)) for what, each in samples.items())
    return [Figure(f"{what}: CPU per cold file", it, "ms", baseline, whole) for what, it in others]
