"""A daemon's session with its tracker, over real sockets."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest
from aiohttp import web

from swarmcache.engine.config import load
from swarmcache.engine.logic.node.events import TrackerConnected, TrackerLost, TrackerMessage
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.link import Link, client_session, serve
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.engine.wire.control import NodeAddress, Renewed, encode
from swarmcache.membership.logic.failover import Failover
from swarmcache.membership.tracker_session import TrackerClient
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import BackgroundTasks
from swarmcache.values.units import HostPort

KEY = Keyring([ClusterKey.from_secret(b"the secret of this cluster")])
DEADLINE_S = 30.0


async def talk(link: Link) -> None:
    """What a tracker says that has nothing else to say."""
    link.send(encode(Renewed(1.0)))
    await link.receive(lambda data: None)
    await link.wait_closed()


async def serve_node(request: web.Request) -> web.StreamResponse:
    return await serve(request, KEY, "tracker", b"tracker", talk)


async def test_a_session_that_ends_with_a_bug_is_followed_by_another(
    caplog: pytest.LogCaptureFixture,
) -> None:
    application = web.Application()
    application.router.add_get("/v1/tracker", serve_node)
    heard: list[str] = []
    heard_again = asyncio.Event()

    def handle(event: TrackerConnected | TrackerLost | TrackerMessage) -> None:
        heard.append(type(event).__name__)
        assert len(heard) != 2, "a bug"
        if len(heard) == 5:
            heard_again.set()

    tasks = BackgroundTasks("test")
    async with (
        serving_http(application, HostPort("127.0.0.1", 0)) as address,
        client_session() as session,
    ):
        config = load({"cluster.tracker": str(address)}, {}, Path("/dev/null"))
        own = NodeAddress("127.0.0.1:1", 2)
        failover = Failover(own.node, "", list, Random(1), now_s())
        client = TrackerClient(config, session, KEY, own, failover, tasks.spawn, handle)
        client.start()
        try:
            await asyncio.wait_for(heard_again.wait(), DEADLINE_S)
        finally:
            await client.stop()
            await tasks.end()

    session_with_it = ["TrackerConnected", "TrackerMessage"]
    assert heard[:5] == [*session_with_it, "TrackerLost", *session_with_it]
    assert "AssertionError: a bug" in caplog.text
