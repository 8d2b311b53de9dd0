"""What ten users of one prefetched conda environment cost the file server and the node's disk.

Root prefetches the environment on one node, whose cache is a loop disk of its own. Then each user
imports NumPy from it. The baseline of each figure is root's copy alone. The source is a local
directory, so the times have no latency in them.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster, Node, run_job_as, run_timed
from benchmarks.tools.report import Figure, Options, Skipped, Spread

USERS, FIRST_UID = 10, 61_000
COPIES_MAX = 1.1
DISK_BYTES = 4 << 30
MIB = 1 << 20
# How a user runs the Python of the environment "$1" with the command "$0".
JOBS = {
    "get": '"$("$0" get --strict "$1")/bin/python" -Bc "$2"',
    "run --mount": '"$0" run --mount "$1" -- "$1/bin/python" -Bc "$2"',
    "env": '"$("$0" env --strict "$1")/bin/python" -Bc "$2"',
}
CASES = [("get", "ext4"), ("run --mount", "ext4"), ("env", "ext4"), ("env", "xfs")]


def measure(options: Options) -> list[Figure]:
    """For each case: the bytes read, the bytes stored, and the time of a user's first job."""
    if os.geteuid() != 0:
        raise Skipped("it needs root")

    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as name:
        directory = Path(name)
        directory.chmod(0o755)
        environment = directory / "environment"
        _make_environment(environment, options)

        figures = []
        for way, file_system in CASES[:1] if options.quick else CASES:
            with tempfile.TemporaryDirectory(dir=directory) as cluster_directory:
                case = _Case(options, environment, way, file_system)
                figures += case.measure(Path(cluster_directory))
        return figures


def _make_environment(prefix: Path, options: Options) -> None:
    if options.quick:
        (prefix / "bin").mkdir(parents=True)
        shutil.copy("/bin/true", prefix / "bin/python")
        return

    if not shutil.which("micromamba"):
        raise Skipped("it needs micromamba")
    create = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix)]
    packages = ["--override-channels", "--channel", "conda-forge", "python=3.12", "numpy"]
    subprocess.run([*create, *packages], stdout=subprocess.DEVNULL, check=True)


class _Case:
    """One way of using the environment, on one kind of cache disk."""

    def __init__(self, options: Options, environment: Path, way: str, file_system: str) -> None:
        self._command = options.command
        self._users = 2 if options.quick else USERS
        self._environment = environment
        self._way = way
        self._file_system = file_system

    def measure(self, directory: Path) -> list[Figure]:
        directory.chmod(0o755)
        cluster = LocalCluster(directory, command=self._command, file_server=self._environment)
        disk = cluster.place(1)
        with _loop_disk(disk, self._file_system), cluster:
            (node,) = cluster.nodes
            empty_bytes = _used_bytes(disk)

            _, prefetch_s = run_timed(
                [self._command, "prefetch", "--all", self._environment], node.socket
            )
            read_once, stored_once = node.read_bytes(), _used_bytes(disk) - empty_bytes

            jobs_s = [self._run_job(node, FIRST_UID + number) for number in range(self._users)]
            read, stored = node.read_bytes(), _used_bytes(disk) - empty_bytes

        case = f"{self._users} users of {self._way} on {self._file_system}"
        time_of_job = Figure(
            f"{case}: first job", Spread.of(jobs_s), "s", "prefetch", Spread.of([prefetch_s])
        )
        return [
            _copies(f"{case}: read", read, read_once),
            _copies(f"{case}: stored", stored, stored_once),
            time_of_job,
        ]

    def _run_job(self, node: Node, uid: int) -> float:
        arguments: list[str | Path] = [self._command, self._environment, "import numpy"]
        return run_job_as(uid, ["sh", "-c", JOBS[self._way], *arguments], node.socket)


def _copies(what: str, size_bytes: int, once_bytes: int) -> Figure:
    value, baseline = Spread.of([size_bytes / MIB]), Spread.of([once_bytes / MIB])
    return Figure(what, value, "MiB", "root's copy", baseline).with_ratio_max(COPIES_MAX)


@contextmanager
def _loop_disk(mount_point: Path, file_system: str) -> Iterator[None]:
    image = mount_point.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    subprocess.run([f"mkfs.{file_system}", "-q", image], check=True)

    mount_point.mkdir()
    subprocess.run(["mount", "-o", "loop", image, mount_point], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


def _used_bytes(mount_point: Path) -> int:
    """What the file system has allocated, which counts hard links and reflinks once."""
    subprocess.run(["sync", "--file-system", mount_point], check=True)
    return shutil.disk_usage(mount_point).used
