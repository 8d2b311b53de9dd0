"""The tracker's I/O driver, over real sockets."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from typing import cast

import msgspec
import pytest
import uvloop
from aiohttp import web

from swarmcache.engine.lease_journal import LeaseJournal
from swarmcache.engine.logic.tracker.events import (
    JournalGrant,
    NodeConnected,
    SendMessage,
    TrackerEffect,
    TrackerEvent,
)
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.net.http import UNAUTHENTICATED, serving_http
from swarmcache.engine.net.link import client_session, connect, serve
from swarmcache.engine.net.tracker_server import TrackerServer
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.engine.wire.control import Lease, NodeAddress
from swarmcache.values.units import HostPort

KEY = Keyring([ClusterKey.from_secret(b"the secret of this cluster")])
DEADLINE_S = 20.0
LEASE = Lease(7, b"v" * 32, 0, 1, 1.0)


class Granting:
    """A state machine that immediately grants every node one lease."""

    def handle(self, event: TrackerEvent, now_s: float) -> list[TrackerEffect]:
        if isinstance(event, NodeConnected):
            return [JournalGrant(LEASE.lease_id, "node"), SendMessage(event.session, LEASE)]
        return []

    def wake_at_s(self) -> float | None:
        return None


class Journal:
    """A journal whose writes all fail, or all succeed."""

    def __init__(self, *, works: bool) -> None:
        self._works = works

    def grant(self, lease_id: int, node: str) -> None:
        assert self._works, "a bug"

    def close(self) -> None:
        pass


@pytest.mark.parametrize("works", [True, False])
async def test_lease_is_not_sent_unless_it_is_journalled(works: bool) -> None:
    """Otherwise a restarted tracker would grant the same slot to another node."""
    state, journal = cast(TrackerState, Granting()), cast(LeaseJournal, Journal(works=works))
    server = TrackerServer(state, journal, KEY)

    async def serve_node(request: web.Request) -> web.StreamResponse:
        return await serve(request, KEY, "tracker", b"tracker", server.talk)

    application = web.Application()
    application.router.add_get("/v1/tracker", serve_node)
    told: list[bytes] = []
    identity = msgspec.msgpack.encode(NodeAddress("127.0.0.1:1", 2))
    async with (
        serving_http(application, HostPort("127.0.0.1", 0)) as address,
        client_session() as session,
    ):
        link = await connect(session, address, KEY, "tracker", identity)

        def take(data: bytes) -> None:
            told.append(data)
            link.close()

        async with asyncio.timeout(DEADLINE_S):
            await link.receive(take)  # until either side closes the link
        await link.wait_closed()
        await server.wait_closed()

    assert len(told) == works


def test_waiting_connections_are_accepted_in_batches():
    """A loop iteration of a busy tracker is long, so one connection per iteration is too few."""
    uvloop.run(accept_in_batches())


async def accept_in_batches():
    application = web.Application()
    async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
        with ExitStack() as stack:
            for _ in range(20):
                stack.enter_context(socket.create_connection((address.host, address.port)))
            for _ in range(12):
                await asyncio.sleep(0)
            assert len(application[UNAUTHENTICATED]) == 20
