"""One node gets a file from another over a link with a round trip, beside four bare TCP streams.

Both nodes run the installed command with default settings (``delayed_link.py`` has the link).
``get`` is timed as a whole process, against a daemon that has just started and has no connection to
the holder. The baseline (``bare_streams.py``) sends the holder's copy over the same link. Both
write a new file to tmpfs, and they take turns. CPU time is that of both ends, without the link's.
"""

from __future__ import annotations

import os
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.tools import delayed_link
from benchmarks.tools.delayed_link import Host, running
from benchmarks.tools.local_cluster import children_cpu_s, run_timed
from benchmarks.tools.processes import family_cpu_s
from benchmarks.tools.report import Figure, Options, Skipped, Spread, in_turns
from benchmarks.tools.used_memory import leave_memory
from swarmcache.client.daemon_client import Client

MIB = 1 << 20
SIZE_MIB = 1024
QUICK_SIZE_MIB = 16
ROUND_TRIPS_MS = (0.1, 0.5, 2.0, 10.0)
RUNS = 5
THROUGHPUT_RATIO_MIN = 0.85
CPU_RATIO_MAX = 1.3
CONNECT_MAX_S = 20.0
BARE = "four bare streams"
BARE_COMMAND = (sys.executable, "-m", "benchmarks.tools.bare_streams")


def measure(options: Options) -> list[Figure]:
    """Throughput and CPU time at each round trip."""
    if lacks := delayed_link.missing():
        raise Skipped(f"the delayed link needs {', '.join(lacks)}")
    size_bytes = (options.size_mib or (QUICK_SIZE_MIB if options.quick else SIZE_MIB)) * MIB
    round_trips_ms = options.round_trips_ms or ROUND_TRIPS_MS[: 1 if options.quick else None]
    figures: list[Figure] = []
    with ExitStack() as stack:
        pair = _Pair(stack, size_bytes, options.command)
        for round_trip_ms in round_trips_ms:
            with delayed_link.link(pair.holder, pair.receiver, round_trip_ms, pair.disk):
                runs = in_turns(pair.get, pair.bare, options.choose_runs(RUNS))
            figures += _figures(f"pair at {round_trip_ms:g} ms", size_bytes, *runs)
    return figures


def _figures(name: str, size_bytes: int, *ways: list[tuple[float, float]]) -> tuple[Figure, Figure]:
    rate, bare_rate = (Spread.of([size_bytes / 1e9 / s for s, _ in runs]) for runs in ways)
    cpu, bare_cpu = (Spread.of([s * 2**30 / size_bytes for _, s in runs]) for runs in ways)
    fast = (
        f"ratio >= {THROUGHPUT_RATIO_MIN}",
        rate.median >= THROUGHPUT_RATIO_MIN * bare_rate.median,
    )
    cheap = f"ratio <= {CPU_RATIO_MAX}", cpu.median <= CPU_RATIO_MAX * bare_cpu.median
    return (
        Figure(f"{name}: throughput", rate, "GB/s", BARE, bare_rate, *fast),
        Figure(f"{name}: CPU of both ends", cpu, "s per GiB", BARE, bare_cpu, *cheap),
    )


class _Pair:
    """A host with the tracker, a cached file and the baseline's server, and a host without."""

    def __init__(self, stack: ExitStack, size_bytes: int, command: Path) -> None:
        self.disk, self._memory = (
            Path(stack.enter_context(tempfile.TemporaryDirectory("", "swarmcache-pair-", parent)))
            for parent in (None, "/dev/shm")
        )
        self.holder = stack.enter_context(delayed_link.host("10.77.0.1"))
        self.receiver = stack.enter_context(delayed_link.host("10.77.0.2"))
        self._script = command
        self._size_bytes = size_bytes
        self._file = self.disk / "file"
        with self._file.open("wb") as file:
            block = os.urandom(MIB - 8)
            for number in range(size_bytes // MIB):
                file.write(number.to_bytes(8) + block)
        secret, config = self.disk / "secret", self.disk / "config.toml"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        tracker = f"{self.holder.address}:7380"
        config.write_text(f'[cluster]\nsecret_file = "{secret}"\ntracker = "{tracker}"\n')
        self._options: list[str | Path] = ["--config", config, "--log-level", "warning"]
        state = ["--listen", tracker, "--state-dir", str(self.disk / "tracker")]
        stack.enter_context(
            running(self.holder.command(self._script, "tracker", *self._options, *state))
        )
        self._holder_pid = stack.enter_context(self._daemon(self.holder, self.disk / "holder"))
        copy, _ = self._get(self.disk / "holder")
        self._bare_pid = stack.enter_context(
            running(self.holder.command(*BARE_COMMAND, "serve", self.holder.address, copy))
        ).pid
        _prepare_page_cache(self._file, copy)

    def get(self) -> tuple[float, float]:
        """The elapsed and CPU seconds of one ``swarmcache get``."""
        directory = self._memory / "receiver"
        with self._daemon(self.receiver, directory) as pid:
            leave_memory(self._memory, self._size_bytes)
            received_bytes = self.receiver.received_bytes()
            cpu_s = family_cpu_s(pid) + family_cpu_s(self._holder_pid) + children_cpu_s()
            _, elapsed_s = self._get(directory)
            cpu_s = family_cpu_s(pid) + family_cpu_s(self._holder_pid) + children_cpu_s() - cpu_s
            if self.receiver.received_bytes() - received_bytes < self._size_bytes:
                raise ChildProcessError("the file did not come over the link")
        shutil.rmtree(directory)
        return elapsed_s, cpu_s

    def bare(self) -> tuple[float, float]:
        """The elapsed and CPU seconds of one transfer by the baseline."""
        target = self._memory / "bare"
        leave_memory(self._memory, self._size_bytes)
        before_s = family_cpu_s(self._bare_pid)
        arguments = ("fetch", self.holder.address, target, str(self._size_bytes))
        output, _ = run_timed(self.receiver.command(*BARE_COMMAND, *arguments))
        elapsed_s, cpu_s = map(float, output.split())
        target.unlink()
        return elapsed_s, cpu_s + family_cpu_s(self._bare_pid) - before_s

    def _get(self, directory: Path) -> tuple[Path, float]:
        output, elapsed_s = run_timed([self._script, "get", self._file], directory / "socket")
        copy = Path(output.removesuffix("\n"))
        if not copy.is_relative_to(directory):
            raise ChildProcessError(f"{self._file} was not cached; the reason is above")
        return copy, elapsed_s

    @contextmanager
    def _daemon(self, host: Host, directory: Path) -> Iterator[int]:
        """Run a daemon, and yield its process id once it is connected to the tracker."""
        directory.mkdir(mode=0o700)
        options = [*self._options, "--listen", f"{host.address}:7381"]
        options += ["--cache-dir", directory / "cache", "--socket", directory / "socket"]
        with running(host.command(self._script, "daemon", *options)) as process:
            deadline_s = time.monotonic() + CONNECT_MAX_S
            with Client(bytes(directory / "socket")) as client:
                while not client.status()["node"]["tracker_connected"]:
                    if time.monotonic() > deadline_s:
                        raise TimeoutError(f"{host.address} does not reach the tracker")
                    time.sleep(0.02)
            yield process.pid


def _prepare_page_cache(source: Path, copy: Path) -> None:
    """Finish all writeback, evict the source and load the copy, so that no run waits for a disk."""
    with source.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with copy.open("rb") as file:
        os.fsync(file.fileno())
        while file.read(MIB):
            pass
