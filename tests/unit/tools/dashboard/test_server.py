"""What viewers of the dashboard can cost the tracker."""

import asyncio
import time
from contextlib import asynccontextmanager

import aiohttp
import pytest
from aiohttp import web

from swarmcache.engine.net.metrics import serving_metrics
from swarmcache.tools.dashboard import server
from swarmcache.tools.dashboard.server import SharedDocument
from swarmcache.values.units import HostPort


@pytest.fixture
def clock(monkeypatch):
    """The server's clock, which only the test advances."""
    now_s = [0.0]
    monkeypatch.setattr(server, "now_s", lambda: now_s[0])
    return now_s


@asynccontextmanager
async def viewing(build):
    """Yields a function that returns the status and the body of one request."""
    routes = [web.get("/metrics.json", SharedDocument(build).serve)]
    async with (
        serving_metrics("test", HostPort("127.0.0.1", 0), lambda: [], routes) as url,
        aiohttp.ClientSession() as session,
    ):

        async def get(encoding="gzip"):
            async with session.get(f"{url}.json", headers={"Accept-Encoding": encoding}) as answer:
                assert answer.headers.get("Content-Encoding", "identity") == encoding
                return answer.status, await answer.read()

        yield get


async def test_viewers_share_one_document_until_it_expires(clock):
    async with viewing(iter([b"1", b"2"]).__next__) as get:
        assert await asyncio.gather(get(), get(), get("identity")) == [(200, b"1")] * 3
        clock[0] += 60
        assert await get() == (200, b"2")


async def test_a_document_that_was_costly_to_build_is_kept_for_longer(clock):
    def build():
        end_s = time.thread_time() + 3 * server.KEPT_MIN_S * server.BUILD_CORES_MAX
        while time.thread_time() < end_s:
            pass
        return b"%d" % clock[0]

    async with viewing(build) as get:
        first = await get()
        clock[0] += 2 * server.KEPT_MIN_S
        assert await get() == first


@pytest.mark.parametrize(("size_bytes", "served"), [(10, 3), (server.SENT_BYTES_PER_S_MAX, 2)])
async def test_requests_beyond_the_queue_are_refused(clock, monkeypatch, size_bytes, served):
    monkeypatch.setattr(server, "WAIT_MAX_S", 2.5 / server.REPLIES_PER_S_MAX)
    async with viewing(lambda: bytes(size_bytes)) as get:
        statuses = [(await get("identity"))[0] for _ in range(5)]
        assert statuses == [200] * served + [503] * (5 - served)
        clock[0] += 60
        assert (await get())[0] == 200
