"""The state of a tracker with many nodes, and a server for its dashboard."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from aiohttp import web

from swarmcache.engine.logic.tracker.events import MessageReceived, NodeConnected
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.wire import control
from swarmcache.system.clock import now_s
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.tools.dashboard.server import dashboard_routes
from swarmcache.values.ids import VersionId
from swarmcache.values.units import HostPort


def busy_tracker(node_count: int, file_count: int) -> TrackerState:
    """A tracker whose nodes are named node0, node1 and so on, and all download the same files."""
    rng = Random(1)
    at_s = now_s()
    state = TrackerState(rng, slots_max=lambda _: 8, peers_max=4, now_s=at_s)
    files = [VersionId(rng.randbytes(32)) for _ in range(file_count)]
    for number in range(node_count):
        host = f"10.0.{number >> 8}.{number & 255}:7381"
        address = control.NodeAddress(host, 7382, f"node{number}")
        used_bytes = rng.randrange(1 << 40)
        free_bytes = (2 << 40) - used_bytes - rng.randrange(1 << 39)
        copies, occupied_bytes = rng.randrange(10_000), (2 << 40) - free_bytes
        disk = control.DiskStatus(2 << 40, free_bytes, used_bytes, copies, occupied_bytes)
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
