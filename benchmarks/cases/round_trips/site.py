"""A slow file server with the files of the benchmark, and two hosts that run its commands."""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
import tarfile
import tempfile
import time
import venv
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.cases.round_trips.ways import CACHED, COLD, PEER, Way
from benchmarks.tools.local_cluster import LocalCluster, Node
from testbed.slow_server import ATTRIBUTE_CACHE_S, SlowServer

SETTLING_S = 2.0  # swarmcache does not trust the timestamps of a file that has just changed


@dataclass(frozen=True)
class Sample:
    """What one command has cost."""

    round_trips: int
    operations: int
    elapsed_s: float


@dataclass(frozen=True)
class _Host:
    """A mount of the file server, and the permanent daemon beside it, if any."""

    executor: ThreadPoolExecutor
    daemon: Node | None = None


class Site:
    """The file server and its hosts, until ``stack`` is closed. ``command`` is ``swarmcache``."""

    def __init__(self, command: Path, files: int, file_bytes: int, stack: ExitStack) -> None:
        self._command = command
        self._files = files
        self._file_bytes = file_bytes
        self._top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-")))
        self._server = SlowServer(self._top, 0, stack, writable=True)
        self._executors = [self._server.add_host(), self._server.add_host()]

        _make_files(self._server.backing, self._top / "local", files, file_bytes)
        _make_tools(self._top / "tools")
        time.sleep(SETTLING_S)

        self._run("$RUN -- true", _Host(self._executors[0]))  # compiles the installation

    def samples(self, way: Way, states: Sequence[str], latency_ms: float) -> dict[str, Sample]:
        """Measure a way in these states, starting with empty caches. Raises ChildProcessError."""
        samples = {}
        if COLD in states and way.is_run:  # it starts a daemon of its own
            samples[COLD] = self._sample(way, COLD, _Host(self._executors[0]), latency_ms)

        remaining = [state for state in states if state not in samples]
        if not remaining:
            return samples

        with self._daemons(with_peer=PEER in states) as hosts:
            is_cached = False
            for state in remaining:
                if state != COLD and not is_cached:
                    self._run(way.preparation or way.script, hosts[COLD])

                samples[state] = self._sample(way, state, hosts[state], latency_ms)
                is_cached = state != COLD or not way.preparation
        return samples

    @contextmanager
    def _daemons(self, *, with_peer: bool) -> Iterator[dict[str, _Host]]:
        """Start a new cluster, and yield the host on which each state is measured."""
        with (
            tempfile.TemporaryDirectory(dir=self._top) as directory,
            LocalCluster(Path(directory), nodes=0, command=self._command) as cluster,
        ):
            hosts = []
            for number, executor in enumerate(self._executors[: 2 if with_peer else 1], 1):
                hosts.append(_Host(executor, executor.submit(cluster.start_node, number).result()))

            for host in hosts:
                assert host.daemon is not None
                host.daemon.program.wait_until_ready()
                host.daemon.wait_until_connected()
            yield {COLD: hosts[0], PEER: hosts[-1], CACHED: hosts[0]}

    def _sample(self, way: Way, state: str, host: _Host, latency_ms: float) -> Sample:
        server = self._server
        shutil.rmtree(server.backing / "out")
        (server.backing / "out").mkdir()

        # Every script pauses once, so that the server is slow only for what is measured.
        script = way.script if way.pauses else f"echo; cat; {way.script}"
        with self._started(script, host) as process:
            assert process.stdout is not None
            process.stdout.readline()
            if way.pauses:
                time.sleep(ATTRIBUTE_CACHE_S)  # a real job outlasts it, also for mounted files
            server.drop_caches()
            server.set_latency(round(latency_ms * 1000))

            chain_before = server.longest_chain(host.executor)
            began_s = time.monotonic()
            _, counts = server.counting(process.communicate)
            elapsed_s = time.monotonic() - began_s
            round_trips = server.longest_chain(host.executor) - chain_before
            server.set_latency(0)

        self._check(way, state, read_bytes=counts.pop("bytes", 0))
        return Sample(round_trips, counts.total(), elapsed_s)

    def _check(self, way: Way, state: str, read_bytes: int) -> None:
        """Raise ChildProcessError unless the command has done the work of its state."""
        has_read_all = read_bytes >= self._files * self._file_bytes
        if way.reads_all and has_read_all != (state == COLD):
            raise ChildProcessError(f"{way.script}: read {read_bytes} bytes in the state {state}")

        written = len(list((self._server.backing / "out").rglob("*.tar")))
        if way.writes_all and written != self._files:
            raise ChildProcessError(f"{way.script}: wrote {written} of {self._files} files")

    def _run(self, script: str, host: _Host) -> None:
        with self._started(script, host) as process:
            process.communicate()

    @contextmanager
    def _started(self, script: str, host: _Host) -> Iterator[subprocess.Popen[bytes]]:
        """Run a script in a new directory. Raises ChildProcessError if it fails."""
        with tempfile.TemporaryDirectory(dir=self._top) as work, tempfile.TemporaryFile() as log:

            def start() -> subprocess.Popen[bytes]:
                return subprocess.Popen(
                    ["bash", "-c", script],
                    cwd=work,
                    env=self._environment(host.daemon, work),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                )

            with host.executor.submit(start).result() as process:
                yield process

            if process.returncode:
                log.seek(0)
                raise ChildProcessError(f"{script}: {os.fsdecode(log.read()[-2000:])}")

    def _environment(self, daemon: Node | None, work: str) -> dict[str, str]:
        tools = self._top / "tools"
        common = {
            "PATH": f"{tools}:{self._command.parent}:{os.defpath}",
            "PYTHONPATH": str(tools),
            "HOME": work,
            "D": str(self._server.mount_point / "shards"),
            "OUT": str(self._server.mount_point / "out"),
            "LOCAL": str(self._top / "local"),
            "JOB_SCRIPT": str(tools / "job.sh"),
        }
        if daemon is None:
            return common | {
                "RUN": f"swarmcache run --interface lo --cache-dir {work}",
                "SWARMCACHE_SOCKET": f"{work}/none.sock",  # hides a daemon of this machine
            }
        return common | {
            "RUN": "swarmcache run",
            "SWARMCACHE_SOCKET": str(daemon.socket),
            "NODE": daemon.program.wait_until_ready(),
        }


def _make_files(export: Path, local: Path, count: int, file_bytes: int) -> None:
    """Make the files under all the names that ``ways.py`` describes."""
    for directory in (local, export / "shards-links", export / "out"):
        directory.mkdir()

    names = [f"{number}.tar" for number in range(count)]
    for name in names:
        (local / name).write_bytes(os.urandom(file_bytes))
        (export / "shards-links" / name).symlink_to(f"../shards/{name}")
    shutil.copytree(local, export / "shards")
    (export / "shards.bundle").write_text("".join(f"shards/{name}\n" for name in names))
    with tarfile.open(export / "shards.tar", "w") as archive:
        archive.add(local, "shards")

    venv.create(export / "shards-venv", symlinks=True)
    (packages,) = export.glob("shards-venv/lib/*/site-packages")
    shutil.copytree(local, packages / "shards")


def _make_tools(tools: Path) -> None:
    """Make a job script, a Slurm without nodes, and fsspec for an installation that lacks it."""
    tools.mkdir()
    (tools / "job.sh").write_text("#!/bin/bash\nswarmcache get $D/*.tar\n")
    for name in ("sbatch", "sinfo"):
        (tools / name).symlink_to("/bin/true")
    (tools / "fsspec").symlink_to(Path(sysconfig.get_path("purelib"), "fsspec"))
