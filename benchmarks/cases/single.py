"""The overhead of caching on one node: a cold ``swarmcache get`` beside ``cp``.

Both are whole processes that take turns copying a new file from the page cache to the same file
system. Dirty pages are written back before each run, so that neither pays for the other's writes,
and both get memory that was recently in use (``used_memory.py``).
"""

from __future__ import annotations

import filecmp
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster, Node, run_timed
from benchmarks.tools.report import Figure, Options, Skipped, Spread, in_turns
from benchmarks.tools.used_memory import leave_memory

MIB = 1 << 20
PAIRS = 7
SIZES_MIB = (1, 256)
TMPFS = Path("/dev/shm")
# A cold ``get`` should be about as fast as ``cp``.
SLOWER_MAX = 1.05
OVERHEAD_MAX_S = 0.050


def measure(options: Options) -> list[Figure]:
    """Figures for each size on tmpfs and on the disk of the temporary directory."""
    sizes_mib = SIZES_MIB[:1] if options.quick else SIZES_MIB
    pairs = options.choose_runs(PAIRS)
    figures = []
    for name, place in (("tmpfs", TMPFS), ("disk", Path(tempfile.gettempdir()))):
        _check_free_space(place, sum(sizes_mib) * MIB * (pairs + 4))
        with tempfile.TemporaryDirectory(dir=place, prefix="swarmcache-bench-") as directory:
            for size_mib in sizes_mib:
                below = Path(directory, str(size_mib))
                below.mkdir()
                figures.append(_measure_one(below, name, size_mib, pairs))
    return figures


def _check_free_space(place: Path, needed_bytes: int) -> None:
    if shutil.disk_usage(place).free < needed_bytes:
        raise Skipped(f"{needed_bytes >> 20} MiB are needed in {place}")


def _measure_one(directory: Path, name: str, size_mib: int, pairs: int) -> Figure:
    with LocalCluster(directory) as cluster:
        single = _SingleNode(directory, cluster.nodes[0], size_mib * MIB)
        single.copy()
        single.get()  # warm-up: loads the daemon's lazily imported modules
        copies_s, gets_s = in_turns(single.copy, single.get, pairs)
    ours, copies = Spread.of(gets_s), Spread.of(copies_s)
    return Figure(
        f"single node, cold, {size_mib} MiB on {name}",
        _in_ms(ours),
        "ms",
        "cp",
        _in_ms(copies),
        f"<= {SLOWER_MAX} x cp + {OVERHEAD_MAX_S * 1000:.0f} ms",
        ours.median <= SLOWER_MAX * copies.median + OVERHEAD_MAX_S,
    )


class _SingleNode:
    """One node, with a new source file for each measurement."""

    def __init__(self, directory: Path, node: Node, size_bytes: int) -> None:
        self._directory = directory
        self._node = node
        self._size_bytes = size_bytes
        self._count = 0

    def copy(self) -> float:
        """Seconds that ``cp`` takes."""
        source = self._fresh_file()
        target = self._directory / "copy"
        _, elapsed_s = run_timed(["cp", source, target])
        source.unlink()
        target.unlink()
        return elapsed_s

    def get(self) -> float:
        """Seconds that ``swarmcache get`` takes. Raises ChildProcessError on a corrupt copy."""
        source = self._fresh_file()
        copy, elapsed_s = self._node.get(source)
        if not filecmp.cmp(source, copy, shallow=False):
            raise ChildProcessError(f"{copy} is not {source}")
        source.unlink()
        return elapsed_s

    def _fresh_file(self) -> Path:
        self._count += 1
        source = self._directory / f"source{self._count}"
        with source.open("wb") as file:
            for _ in range(0, self._size_bytes, MIB):
                file.write(os.urandom(MIB))
        leave_memory(self._directory, self._size_bytes)
        subprocess.run(["sync", "-f", self._directory], check=True)
        return source


def _in_ms(seconds: Spread) -> Spread:
    return Spread(seconds.median * 1e3, seconds.min * 1e3, seconds.max * 1e3)
