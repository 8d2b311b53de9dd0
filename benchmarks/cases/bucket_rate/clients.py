"""The programs that copy objects: swarmcache and its rivals. All copies are in memory."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.tools.local_cluster import REPOSITORY, LocalCluster, Node
from benchmarks.tools.report import Figure, Options, Skipped
from benchmarks.tools.used_memory import MIB, leave_memory
from testbed.paced_bucket import Objects, PacedBucket

TMPFS = Path("/dev/shm")
# From "make bench-programs".
S5CMD = Path(sys.prefix, "s5cmd/bin/s5cmd")
CRT_PYTHON = Path(sys.prefix, "crt/bin/python")
# By default, s5cmd reads one object over five connections. These match the CRT's 25 Gbit/s.
S5CMD_TUNING = ("--concurrency=64", "--part-size=8")

Words = Sequence[str | Path]


@dataclass(frozen=True, slots=True)
class Rival:
    """Another client. ``arguments`` gives those that copy a bucket's objects to a path."""

    name: str
    program: Path
    arguments: Callable[[PacedBucket, Objects, Path], Words]

    @property
    def is_installed(self) -> bool:
        return self.program.exists()

    def copy(
        self, bucket: PacedBucket, objects: Objects, target: Path, launcher: Words = ()
    ) -> None:
        """Copy the objects. ``launcher``: the words that precede the command."""
        command = [*launcher, self.program, *self.arguments(bucket, objects, target)]
        _run(command, bucket.environ() | {"PATH": os.defpath})

    def skipped(self, ours: Figure) -> Figure:
        """The figure that says why this rival has none."""
        reason = f"{self.name}: skipped, not installed (make bench-programs)"
        return Figure(ours.what, ours.value, ours.unit, reason, overloaded=ours.overloaded)


def _s5cmd_arguments(bucket: PacedBucket, objects: Objects, target: Path) -> Words:
    options = ["--log=error", f"--endpoint-url={bucket.environ()['AWS_ENDPOINT_URL']}"]
    paths = [f"{objects.url}*", f"{target}/"] if objects.is_prefix else [objects.url, str(target)]
    return [*options, "cp", *S5CMD_TUNING, *paths]


def _crt_arguments(_: PacedBucket, objects: Objects, target: Path) -> Words:
    return ["-I", REPOSITORY / "benchmarks/tools/crt_copy.py", objects.url, target]


RIVALS = (Rival("s5cmd", S5CMD, _s5cmd_arguments), Rival("CRT", CRT_PYTHON, _crt_arguments))


def choose_rivals(options: Options) -> Sequence[Rival]:
    """All rivals, or none with ``--tools swarmcache``."""
    return () if set(options.tools) == {"swarmcache"} else RIVALS


@dataclass(frozen=True, slots=True)
class Swarmcache:
    """A running daemon with default settings, and its client."""

    node: Node
    command: Words

    def get(self, bucket: PacedBucket, objects: Objects) -> Path:
        """Returns the copy."""
        environ = {**os.environ, **bucket.environ(), "SWARMCACHE_SOCKET": str(self.node.socket)}
        output = _run([*self.command, "get", "--strict", objects.url], environ)
        return Path(output.removesuffix("\n"))


@contextmanager
def started_swarmcache(
    directory: Path, command: Path, launcher: Words = ()
) -> Iterator[Swarmcache]:
    """A new node with an empty cache. ``launcher``: the words that precede each command."""
    words = [*map(str, launcher), str(command)]
    cluster = LocalCluster(directory, command=command)
    cluster.server_command = words
    with cluster:
        yield Swarmcache(cluster.nodes[0], words)


@contextmanager
def room_for(objects: Objects) -> Iterator[Path]:
    """A temporary directory in memory, for one copy. Raises Skipped."""
    needed_bytes = 2 * objects.size_bytes  # a cache does not fill its disk
    if not TMPFS.is_dir() or shutil.disk_usage(TMPFS).free < needed_bytes:
        raise Skipped(f"needs {needed_bytes // MIB} MiB in {TMPFS}")

    with tempfile.TemporaryDirectory(prefix="swarmcache-", dir=TMPFS) as directory:
        leave_memory(Path(directory), objects.size_bytes)
        yield Path(directory)


def _run(command: Words, environ: dict[str, str]) -> str:
    done = subprocess.run(
        command, env=environ, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        raise ChildProcessError(f"{command} ended with {done.returncode}: {done.stderr[-2000:]}")
    return done.stdout
