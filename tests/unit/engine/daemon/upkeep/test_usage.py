"""The daemon's measurements of its cache."""

import asyncio
import threading
from functools import partial
from types import SimpleNamespace

import pytest

from swarmcache.engine.daemon.upkeep import usage
from swarmcache.engine.logic import pacing
from swarmcache.values.usage import UsageByUser, Use

MEASURED = UsageByUser({("ann", Use.PINNED): 1})


@pytest.fixture
def cache(monkeypatch):
    """A cache with a ``state``, which counts the ``looks`` at that, and notes its measurements."""
    cache = SimpleNamespace(disks=None, trees=SimpleNamespace(disks=list))
    cache.state, cache.looks, cache.measured, cache.walked = 0, 0, [], []
    cache.reported = []

    def state_of(_disks):
        cache.looks += 1
        return cache.state

    monkeypatch.setattr(usage, "state_of", state_of)
    monkeypatch.setattr(usage, "loose_state_of", lambda _: cache.state)
    monkeypatch.setattr(usage, "measure_usage", lambda _: cache.measured.append(1) or MEASURED)
    monkeypatch.setattr(usage, "count_loose_files", lambda _: cache.walked.append(1) or iter(()))
    return cache


def meter_of(cache, tasks, call=asyncio.to_thread):
    context = SimpleNamespace(
        spawn=tasks.create_task,
        on_all_disks=lambda function, *arguments, pool=None: call(partial(function, *arguments)),
        cache=cache,
        threads=SimpleNamespace(query=None),
    )
    return usage.UsageMeter(context, lambda: cache.reported.append(1))


async def test_no_request_waits_for_a_measurement_that_hangs(cache, monkeypatch):
    released, calls = threading.Event(), []

    def measure(_disks):
        calls.append(released.wait(60))
        return MEASURED

    monkeypatch.setattr(usage, "measure_usage", measure)
    monkeypatch.setattr(usage, "REQUEST_WAIT_MAX_S", 0.01)
    async with asyncio.TaskGroup() as tasks:
        meter = meter_of(cache, tasks)

        assert [await meter.current() for _ in range(3)] == [UsageByUser()] * 3
        released.set()

    assert (meter.latest, calls) == (MEASURED, [True])


async def test_the_cache_is_measured_again_only_after_a_change_or_on_request(cache, monkeypatch):
    async def call(function):
        return function()

    async def counts_after_some_looks():
        looks = cache.looks
        for _ in range(50):
            await asyncio.sleep(0)
        assert cache.looks > looks + 10
        return len(cache.walked), len(cache.measured)

    monkeypatch.setattr(usage, "POLL_S", 0)
    monkeypatch.setattr(pacing, "REQUEST_PAUSE_FACTOR", 0)
    async with asyncio.TaskGroup() as tasks:
        meter = meter_of(cache, tasks, call)
        watching = tasks.create_task(meter.watch())
        assert await counts_after_some_looks() == (1, 1)

        cache.state += 1
        assert await counts_after_some_looks() == (2, 2)

        await meter.current()
        assert await counts_after_some_looks() == (3, 3)
        assert len(cache.reported) == 3
        watching.cancel()
