"""A daemon's peak memory while a large file passes through it, beside its memory when idle.

Two daemons run on loopback. The first reads a sparse file (the content does not affect memory),
and the second fetches it from the first.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.report import Figure, Options, Skipped, Spread

MIB = 1 << 20
SIZE_MIB = 5 * 1024
QUICK_SIZE_MIB = 16
RSS_MAX_MIB = 150
SPARE_MIB = 512


def measure(options: Options) -> list[Figure]:
    """The peak resident memory in each of a daemon's three roles."""
    size_mib = options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)
    parent = tempfile.gettempdir()
    needed_bytes = (2 * size_mib + SPARE_MIB) * MIB
    if shutil.disk_usage(parent).free < needed_bytes:
        raise Skipped(f"{needed_bytes / 2**30:.1f} GiB are needed in {parent}")
    runs = [_measure_once(size_mib * MIB) for _ in range(options.choose_runs(1))]
    peaks = {role: Spread.of([run[role] / MIB for run in runs]) for role in runs[0]}
    idle = peaks.pop("idle")
    return [
        Figure(
            f"peak RSS of a daemon that {role} {size_mib} MiB",
            peak,
            "MiB",
            "idle",
            idle,
            f"<= {RSS_MAX_MIB} MiB",
            peak.max <= RSS_MAX_MIB,
        )
        for role, peak in peaks.items()
    ]


def _measure_once(size_bytes: int) -> dict[str, int]:
    """Peak resident bytes by role."""
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory:
        file = Path(directory, "file")
        file.touch()
        os.truncate(file, size_bytes)
        with LocalCluster(Path(directory), nodes=2) as cluster:
            reader, fetcher = cluster.nodes
            idle_bytes = reader.peak_rss_bytes()
            reader.get(file)
            reads_bytes = reader.peak_rss_bytes()
            reader.reset_peak_rss()
            copy, _ = fetcher.get(file)
            if copy.stat().st_size != size_bytes:
                raise ChildProcessError(f"{copy} and {file} differ in size")
            return {
                "idle": idle_bytes,
                "reads": reads_bytes,
                "serves": reader.peak_rss_bytes(),
                "fetches": fetcher.peak_rss_bytes(),
            }
