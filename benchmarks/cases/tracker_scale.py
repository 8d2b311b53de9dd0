"""The tracker at cluster scale: a restart with many replicas, and heartbeats and joins of a crowd.

The tracker is the installed command. This process simulates the nodes over real connections, so the
benchmark needs two cores. In the restart they use the product's link code and announce without flow
control, which is the worst case; a real daemon serves a ``get`` of a new file
every half second. The crowd uses ``bare_link.py``.

``python -m benchmarks.tracker_scale --command PATH`` measures another installation's tracker.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import random
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import aiohttp
import uvloop

from benchmarks.tools.bare_link import BareLink
from benchmarks.tools.local_cluster import clean_environment, console_script
from benchmarks.tools.report import Figure, Options, Skipped, Spread, table
from swarmcache.engine.logic.node.session import (
    HEARTBEAT_BUSY_S,
    HEARTBEAT_IDLE_S,
    HEARTBEAT_STALL_FRACTION,
)
from swarmcache.engine.net.lifecycle import raise_descriptor_limit
from swarmcache.engine.net.link import Link, client_session, connect
from swarmcache.engine.wire import control
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.errors import SwarmcacheError
from swarmcache.values.ids import VersionId
from swarmcache.values.units import HostPort

ANNOUNCE_BATCH = 1000
DEADLINE_S = 60.0
STEADY_CORES_MAX = 0.5
PERIOD_MAX_S = HEARTBEAT_STALL_FRACTION * 5.0  # of a daemon with the default get.stall


class Server:
    """A process of the measured installation."""

    def __init__(self, command: Path, settings: dict[str, str], *arguments: str | Path) -> None:
        # Without gossip the daemon never contacts the simulated nodes' addresses.
        environment = {**os.environ, **settings, "SWARMCACHE_GOSSIP__RATE_MAX": "off"}
        environment |= {"SWARMCACHE_CACHE__MIN_FREE": "0%", "SWARMCACHE_CACHE__MAX_USAGE": "100%"}
        environment.pop("PYTHONPATH", None)
        words = [command, *arguments, "--log-level", "error"]
        self.process = subprocess.Popen(words, env=environment, stderr=subprocess.PIPE)
        assert self.process.stderr is not None
        line = self.process.stderr.readline()
        if b" ready on " not in line:
            self.kill()
            raise ChildProcessError(f"the {arguments[0]} did not start: {line!r}")

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_bytes(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * 1024

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


class Cluster:
    """A tracker and its simulated nodes. ``failures`` counts failed connections by reason."""

    def __init__(
        self, command: Path, directory: Path, http: aiohttp.ClientSession, encrypt: bool
    ) -> None:
        secret = os.urandom(32).hex().encode()
        key = ClusterKey.from_secret(secret, "default")
        self.keyring = Keyring([key], "require" if encrypt else "off")
        (directory / "secret").touch(mode=0o600)
        (directory / "secret").write_bytes(secret)
        self.settings: dict[str, str] = {  # the servers' environment
            "SWARMCACHE_CLUSTER__SECRET_FILE": str(directory / "secret"),
            "SWARMCACHE_CLUSTER__ENCRYPTION": self.keyring.encryption,
        }
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.address = HostPort(*probe.getsockname())
        self.command, self.directory, self.http = command, directory, http
        self.tracker = self.start_tracker()
        self.tasks: list[asyncio.Task[None]] = []
        self.failures: Counter[str] = Counter()
        self.busy = True  # the nodes heartbeat each second
        self.paced = False  # unless they hold no lease and the tracker asks for less
        self.ended = False

    def start_tracker(self) -> Server:
        options = ["--listen", str(self.address), "--state-dir", str(self.directory / "tracker")]
        return Server(self.command, self.settings, "tracker", *options)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for the condition, at most ``DEADLINE_S``. The figures show a timeout."""
        deadline_s = time.monotonic() + DEADLINE_S
        while not condition() and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


class Node:
    """A simulated node. ``lapses`` counts the renewals that were too late for a lease holder,
    whether or not this node is one."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.cluster, self.number = cluster, number
        self.link: Link | BareLink | None = None
        self.announced = self.joined = self.leased = False
        self.lapses = 0
        self.delay_max_s = 0.0
        self._until_s = 0.0
        self._period_s = HEARTBEAT_BUSY_S
        self._heartbeat_s = time.monotonic()
        self._sent_s: list[tuple[float, float]] = []  # when, and how much later than a holder
        self._skipped_s = 0.0

    async def connect(self, *, bare: bool = False) -> Link | BareLink:
        cluster = self.cluster
        while self.link is None:
            try:
                self.link = await (
                    BareLink.connect(cluster.address, cluster.keyring)
                    if bare
                    else connect(cluster.http, cluster.address, cluster.keyring, "tracker", b"node")
                )
            except SwarmcacheError as error:
                cluster.failures[f"cannot connect: {error}"] += 1
                await asyncio.sleep(random.uniform(0.5, 1))
        address = control.NodeAddress(f"127.1.{self.number >> 8}.{self.number & 255}:1", 2)
        self.send(control.Register(address, time.monotonic()))
        cluster.tasks.append(asyncio.create_task(self._receive(self.link)))
        asyncio.get_running_loop().call_later(random.random(), self._heartbeat)
        return self.link

    def send(self, message: control.Message) -> None:
        assert self.link is not None
        self.link.send(control.encode(message))

    async def announce(self, batches: list[bytes]) -> None:
        await asyncio.sleep(random.random())  # a daemon's retry interval
        link = await self.connect()
        assert isinstance(link, Link)
        for batch in batches:
            link.send(batch)
            await link.drained()
        self.send(control.Replicas([], more=False))
        self.send(control.Locate(1, []))  # answered when the announcement has been applied

    def _heartbeat(self) -> None:
        if self.cluster.ended:
            return
        period_s = HEARTBEAT_BUSY_S if self.leased else self._period_s
        asyncio.get_running_loop().call_later(period_s, self._heartbeat)
        skipped_s, self._skipped_s = self._skipped_s, period_s - HEARTBEAT_BUSY_S
        now_s = time.monotonic()
        if self.cluster.busy or now_s >= self._heartbeat_s + HEARTBEAT_IDLE_S:
            self._heartbeat_s = now_s
            self._sent_s.append((now_s, skipped_s))
            self.send(control.Heartbeat(now_s, totals=control.NodeTotals(hits=int(now_s))))

    async def _receive(self, link: Link | BareLink) -> None:
        try:
            await link.receive(self._handle)
            self.cluster.failures["closed by the tracker"] += 1
        except SwarmcacheError as error:
            self.cluster.failures[f"lost: {error}"] += 1
        link.close()

    def _handle(self, data: bytes) -> None:
        match message := control.decode_from_tracker(data):
            case control.Renewed():
                now_s = time.monotonic()
                sent_s, skipped_s = self._sent_s.pop(0)
                self.lapses += now_s > self._until_s + skipped_s
                self._until_s = message.until_s
                self.delay_max_s = max(self.delay_max_s, now_s - sent_s)
                if self.cluster.paced and message.period_s:
                    self._period_s = min(message.period_s, PERIOD_MAX_S)
            case control.Lease():
                self.leased = True
            case control.Registered():
                self._until_s = message.until_s
            case control.Joined():
                self.joined = True
            case control.Located():
                self.announced = True


@asynccontextmanager
async def _cluster(command: Path, directory: Path, encrypt: bool) -> AsyncIterator[Cluster]:
    async with client_session() as http:
        cluster = Cluster(command, directory, http, encrypt)
        try:
            yield cluster
        finally:
            cluster.ended = True
            for task in cluster.tasks:
                task.cancel()
            cluster.tracker.kill()


async def _restart(
    command: Path, directory: Path, encrypt: bool, count: int, replicas: int
) -> list[Figure]:
    """All nodes hold the same files."""
    batches = [
        control.encode(
            control.Replicas([VersionId(os.urandom(32)) for _ in range(ANNOUNCE_BATCH)], True)
        )
        for _ in range(replicas // ANNOUNCE_BATCH)
    ]
    async with _cluster(command, directory, encrypt) as cluster:
        where = ["--cache-dir", str(directory / "cache"), "--socket", str(directory / "run/socket")]
        tracker = ["--tracker", str(cluster.address)]
        daemon = Server(
            command, cluster.settings, "daemon", "--listen", "127.0.0.1:0", *tracker, *where
        )
        try:
            await _get(cluster)
            cluster.tracker.kill()
            cluster.tracker = cluster.start_tracker()
            base_bytes, began_s = cluster.tracker.peak_bytes(), time.monotonic()
            nodes = [Node(cluster, number) for number in range(count)]
            cluster.tasks += [asyncio.create_task(node.announce(batches)) for node in nodes]
            done = asyncio.create_task(cluster.until(lambda: all(it.announced for it in nodes)))
            gets = []
            while not done.done():
                gets.append(asyncio.create_task(_get(cluster)))
                await asyncio.wait([done], timeout=0.5)
            elapsed_s = time.monotonic() - began_s
            results = await asyncio.gather(*gets)
        finally:
            daemon.kill()
        what = f"restart, {count} nodes x {replicas} replicas"
        memory_bytes = cluster.tracker.peak_bytes() - base_bytes
        return [
            _figure(f"{what}: duration", elapsed_s, "s"),
            _figure(f"{what}: tracker's peak memory growth", memory_bytes / 2**20, "MiB"),
            _figure(f"{what}: slowest of {len(gets)} gets", max(it[1] for it in results), "s"),
            _figure(f"{what}: gets that fell back", sum(it[0] for it in results), at_most=0),
            *_node_figures(what, cluster, nodes),
        ]


async def _get(cluster: Cluster) -> tuple[bool, float]:
    """Get a new file. Returns whether that fell back to the original, and the time."""
    file = cluster.directory / os.urandom(8).hex()
    file.write_bytes(os.urandom(1 << 20))
    words = [str(cluster.command), "get", str(file)]
    environment = {**os.environ, "SWARMCACHE_SOCKET": str(cluster.directory / "run/socket")}
    environment.pop("PYTHONPATH", None)
    began_s = time.monotonic()
    done = await asyncio.to_thread(
        lambda: subprocess.run(words, env=environment, stdout=subprocess.PIPE, check=True)
    )
    return Path(os.fsdecode(done.stdout.strip())) == file, time.monotonic() - began_s


async def _crowd(
    command: Path, directory: Path, encrypt: bool, count: int, steady_s: float, paced: bool
) -> list[Figure]:
    async with _cluster(command, directory, encrypt) as cluster:
        nodes = [Node(cluster, number) for number in range(count)]
        cluster.busy, cluster.paced = False, paced
        for start in range(0, count, 100):
            await asyncio.gather(*(node.connect(bare=True) for node in nodes[start : start + 100]))
        cluster.busy = True
        await asyncio.sleep(max(steady_s / 3, 1.5))
        for node in nodes:
            node.lapses = 0  # idle nodes hold no leases
        cpu_s, began_s = cluster.tracker.cpu_s(), time.monotonic()
        await asyncio.sleep(steady_s)
        cores = (cluster.tracker.cpu_s() - cpu_s) / (time.monotonic() - began_s)
        join = control.Join(VersionId(os.urandom(32)), "nfs:/export", "user", 1 << 30, 1 << 20)
        began_s = time.monotonic()
        for node in nodes:
            node.send(join)
        await cluster.until(lambda: all(node.joined for node in nodes))
        elapsed_s = time.monotonic() - began_s
        await asyncio.sleep(steady_s / 3)  # for the renewals that were queued behind the joins
        what = f"{count} nodes heartbeat {'as asked' if paced else 'each second'}, then join"
        return [
            _figure(f"{what}: tracker's CPU before the join", cores, "cores", STEADY_CORES_MAX),
            _figure(f"{what}: until all have joined", elapsed_s, "s"),
            *_node_figures(what, cluster, nodes),
        ]


def _node_figures(what: str, cluster: Cluster, nodes: list[Node]) -> list[Figure]:
    for reason, count in cluster.failures.items():
        print(f"{count} x {reason}", file=sys.stderr)
    return [
        _figure(f"{what}: slowest renewal", max(node.delay_max_s for node in nodes), "s"),
        _figure(f"{what}: lapsed leases", sum(node.lapses for node in nodes), at_most=0),
        _figure(f"{what}: failed or lost connections", cluster.failures.total(), at_most=0),
    ]


def _figure(what: str, value: float, unit: str = "", at_most: float | None = None) -> Figure:
    if at_most is None:
        return Figure(what, Spread.of([value]), unit)
    return Figure(what, Spread.of([value]), unit, target=f"<= {at_most:g}", met=value <= at_most)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """A collection in this process would delay all nodes together, unlike in a real cluster."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def _run(
    scenario: Callable[..., Any], command: Path | None, *sizes: float, encrypt: bool = False
) -> list[Figure]:
    raise_descriptor_limit()
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < sizes[0] + 100:
        raise Skipped(f"the file descriptor limit is too low for {sizes[0]} connections")
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as name:
        directory = Path(name).resolve()
        with _without_garbage_collection():
            return list(
                uvloop.run(
                    scenario(command or console_script(directory), directory, encrypt, *sizes)
                )
            )


def measure(options: Options) -> list[Figure]:
    """The restart, and the crowd at both heartbeat rates."""
    restart, crowd = ((5, 2000), (50, 0.5)) if options.quick else ((500, 20_000), (10_000, 10.0))
    figures = _run(_restart, None, *restart) + _run(_crowd, None, *crowd, False)
    return figures if options.quick else figures + _run(_crowd, None, *crowd, True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--command", type=Path, help="the swarmcache command to measure")
    parser.add_argument("--restart", type=int, nargs=2, metavar=("NODES", "REPLICAS"))
    parser.add_argument("--crowd", type=int, metavar="NODES")
    parser.add_argument(
        "--paced", action="store_true", help="the crowd slows its heartbeats as a daemon does"
    )
    parser.add_argument("--encrypt", action="store_true", help='with cluster.encryption "require"')
    arguments = parser.parse_args()
    if not arguments.restart and not arguments.crowd:
        parser.error("give --restart or --crowd")
    clean_environment()
    if arguments.restart:
        figures = _run(_restart, arguments.command, *arguments.restart, encrypt=arguments.encrypt)
        print(table(figures), flush=True)
    if arguments.crowd:
        figures = _run(
            _crowd,
            arguments.command,
            arguments.crowd,
            10.0,
            arguments.paced,
            encrypt=arguments.encrypt,
        )
        print(table(figures), flush=True)
