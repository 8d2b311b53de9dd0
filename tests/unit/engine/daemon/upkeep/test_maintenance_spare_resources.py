"""A daemon gives back what it keeps for further transfers."""

import asyncio
from types import SimpleNamespace

import pytest

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES
from swarmcache.engine.daemon.upkeep import maintenance
from swarmcache.engine.net.buffer_pool import BufferPool
from tests.support.daemon_context import a_context

DEADLINE_S = 10.0


@pytest.fixture
async def daemon(monkeypatch):
    """Has one free buffer. ``released`` is set by the last step of a release."""
    monkeypatch.setattr(maintenance, "RELEASE_IDLE_S", 0.0)
    loop, released = asyncio.get_running_loop(), asyncio.Event()
    cache = SimpleNamespace(close_unused_files=lambda: loop.call_soon_threadsafe(released.set))
    context = a_context(cache=cache)
    buffers = BufferPool(CHUNK_SIZE_MAX_BYTES)
    with buffers.lend(1):
        pass
    task = asyncio.create_task(maintenance.release_when_due(context))

    yield SimpleNamespace(traffic=context.traffic, buffers=buffers, released=released)

    task.cancel()
    context.threads.close()


async def transfer(daemon, turns):
    for _ in range(turns):
        daemon.traffic.uploaded_bytes += 1
        await asyncio.sleep(0)


async def test_buffers_are_kept_until_the_transfers_pause(daemon):
    await transfer(daemon, 20)
    assert daemon.buffers.mapped_bytes

    await asyncio.wait_for(daemon.released.wait(), DEADLINE_S)
    assert not daemon.buffers.mapped_bytes


async def test_a_daemon_that_never_pauses_releases_them_too(daemon, monkeypatch):
    monkeypatch.setattr(maintenance, "RELEASE_INTERVAL_MAX_S", 0.0)

    await transfer(daemon, 20)

    assert not daemon.buffers.mapped_bytes
