"""The CPU time that the dashboard costs a tracker with 10,000 nodes.

This process holds a real ``TrackerState`` and the real HTTP server. The nodes are events without
connections, and send nothing during the measurement, so all CPU time is the dashboard's. Every node
downloads the same files. A child process is the viewers, which poll as the page does.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from random import Random

import aiohttp
import uvloop
from aiohttp import web

from benchmarks.report import Figure, Options, Spread
from swarmcache.base.clock import now_s
from swarmcache.base.units import HostPort
from swarmcache.core.tracker.events import MessageReceived, NodeConnected, TimePassed
from swarmcache.core.tracker.state import TrackerState
from swarmcache.dashboard.server import dashboard_routes
from swarmcache.net.http import serving_http
from swarmcache.protocol import control

NODES = 10_000
FILES = 2
VIEWERS = (0, 1, 100)
PHASE_S = 20.0
CORE_PERCENT_MAX = 5.0


def busy_tracker(node_count: int, file_count: int) -> TrackerState:
    """A tracker whose nodes are named node0, node1 and so on, and all download the same files."""
    rng = Random(1)
    at_s = now_s()
    state = TrackerState(rng, slots_max=lambda _: 8, peers_max=4, now_s=at_s)
    files = [rng.randbytes(32) for _ in range(file_count)]
    for number in range(node_count):
        host = f"10.0.{number >> 8}.{number & 255}:7381"
        address = control.NodeAddress(host, 7382, f"node{number}")
        used_bytes = rng.randrange(1 << 40)
        free_bytes = (2 << 40) - used_bytes - rng.randrange(1 << 39)
        disk = control.DiskStatus(2 << 40, free_bytes, used_bytes, rng.randrange(10_000))
        progress = {file: rng.randrange(100) for file in files}
        messages: list[control.ToTracker] = [
            control.Register(address, at_s, version="1.0"),
            *(control.Join(file, "nfs01:/export", "ann", 1 << 34, 1 << 24) for file in files),
            control.Heartbeat(at_s, disk, progress=progress),
        ]
        state.handle(NodeConnected(number), at_s)
        for message in messages:
            state.handle(MessageReceived(number, message), at_s)
            state.handle(TimePassed(), at_s)  # begins a new slice, so that nothing stays queued
    return state


@asynccontextmanager
async def serving(state: TrackerState) -> AsyncIterator[str]:
    """Serve the dashboard of ``state`` on loopback, and yield its URL."""
    async with dashboard_routes("default", state.view) as routes:
        application = web.Application()
        application.add_routes(routes)
        async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
            yield f"http://{address}/"


async def _view(url: str, viewers: int, duration_s: float) -> None:
    async def poll() -> None:
        async with aiohttp.ClientSession(auto_decompress=False) as session:
            while True:
                async with session.get(f"{url}dashboard.json") as answer:
                    await answer.read()
                await asyncio.sleep(float(answer.headers.get("Retry-After", 1)))

    with suppress(TimeoutError):
        async with asyncio.timeout(duration_s):
            await asyncio.gather(asyncio.Event().wait(), *(poll() for _ in range(viewers)))


async def _measure(state: TrackerState, viewers: int, duration_s: float) -> float:
    """The percentage of a core."""
    async with serving(state) as url:
        words = ["-m", __name__, url, str(viewers), str(duration_s)]
        child = await asyncio.create_subprocess_exec(sys.executable, *words)
        cpu_s, began_s = time.process_time(), time.monotonic()
        if await child.wait():
            raise ChildProcessError("the viewers failed")
        return 100 * (time.process_time() - cpu_s) / (time.monotonic() - began_s)


def measure(options: Options) -> list[Figure]:
    """One figure per number of viewers."""
    nodes, duration_s = (20, 0.1) if options.quick else (NODES, PHASE_S)
    state = busy_tracker(nodes, FILES)
    figures = []
    for viewers in VIEWERS:
        percent = uvloop.run(_measure(state, viewers, duration_s))
        what = f"dashboard, {nodes} nodes, viewers: {viewers}"
        target, met = f"<= {CORE_PERCENT_MAX:g}", percent <= CORE_PERCENT_MAX
        figures.append(Figure(what, Spread.of([percent]), "% of a core", target=target, met=met))
    return figures


if __name__ == "__main__":
    asyncio.run(_view(sys.argv[1], int(sys.argv[2]), float(sys.argv[3])))
