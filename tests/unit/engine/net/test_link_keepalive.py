"""The ping timeout on a real TCP connection, in the event loop that the servers use."""

import asyncio
import socket
import time
from contextlib import asynccontextmanager

import pytest
import uvloop

from swarmcache.engine.net.link import Keepalive

INTERVAL_S = 0.05
DEADLINE_S = 30.0


class Connection(asyncio.Protocol):
    """Stands in for a WebSocket. The other side replies to the first ``replies`` pings, each time
    just before this process stalls for ``stall_s``."""

    def __init__(self, other, replies, stall_s):
        self.other, self.replies, self.stall_s = other, replies, stall_s
        self.pings = 0
        self.lost = asyncio.Event()

    def connection_made(self, transport):
        self.transport = transport
        self.get_extra_info = transport.get_extra_info

    def connection_lost(self, exc):
        self.lost.set()

    async def ping(self):
        self.pings += 1
        if self.pings <= self.replies:
            self.other.send(b"pong")
            time.sleep(self.stall_s)  # noqa: ASYNC251


@asynccontextmanager
async def connected(replies, stall_s):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sock = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as other:
            other.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            loop = asyncio.get_running_loop()
            connection = Connection(other, replies, stall_s)
            await loop.create_connection(lambda: connection, sock=sock)
            yield connection


@pytest.mark.slow
@pytest.mark.parametrize("stall_s", [0.0, 3 * INTERVAL_S])
def test_only_an_unanswered_ping_ends_the_connection(stall_s):
    async def run():
        async with connected(2, stall_s) as connection, asyncio.timeout(DEADLINE_S):
            keepalive = Keepalive(connection, INTERVAL_S)
            await connection.lost.wait()
        assert keepalive.timed_out
        assert connection.pings == 3

    uvloop.run(run())


def test_a_closed_connection_is_left_alone(caplog):
    async def run():
        async with connected(0, 0.0) as connection, asyncio.timeout(DEADLINE_S):
            connection.get_extra_info("socket")  # uvloop keeps the object, with its descriptor
            connection.transport.close()
            await connection.lost.wait()
            keepalive = Keepalive(connection, INTERVAL_S)
            await asyncio.sleep(2 * INTERVAL_S)  # timers fire in order
        assert not keepalive.timed_out
        assert connection.pings == 0

    uvloop.run(run())
    assert not caplog.records
