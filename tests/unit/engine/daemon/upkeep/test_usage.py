"""The daemon's measurements of its cache."""

import asyncio
import itertools
import threading
from contextlib import asynccontextmanager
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
    cache.reported, cache.look_s = [], 0.0

    def state_of(_disks):
        cache.looks += 1
        return cache.state

    monkeypatch.setattr(usage, "state_of", state_of)
    monkeypatch.setattr(usage, "loose_state_of", lambda _: cache.state)
    monkeypatch.setattr(usage, "measure_usage", lambda _, it: cache.measured.append(it) or MEASURED)
    monkeypatch.setattr(usage, "Sightings", lambda _: SimpleNamespace(cpu_s=cache.look_s))
    monkeypatch.setattr(usage, "count_loose_files", lambda _: cache.walked.append(1) or iter(()))
    cache.now_s = 0.0
    monkeypatch.setattr(usage, "now_s", lambda: cache.now_s)
    monkeypatch.setattr(usage, "POLL_S", 0)
    monkeypatch.setattr(pacing, "REQUEST_PAUSE_FACTOR", 0)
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

    def measure(_disks, _sightings):
        calls.append(released.wait(60))
        return MEASURED

    monkeypatch.setattr(usage, "measure_usage", measure)
    monkeypatch.setattr(usage, "REQUEST_WAIT_MAX_S", 0.01)
    async with asyncio.TaskGroup() as tasks:
        meter = meter_of(cache, tasks)

        assert [await meter.current() for _ in range(3)] == [UsageByUser()] * 3
        released.set()

    assert (meter.latest, calls) == (MEASURED, [True])


async def test_a_measurement_that_a_removal_has_overtaken_is_not_its_result(cache, monkeypatch):
    begun, removed = asyncio.Event(), asyncio.Event()
    monkeypatch.setattr(usage, "measure_usage", lambda *_: UsageByUser(cache.usage))
    monkeypatch.setattr(usage, "REQUEST_WAIT_MAX_S", 60)
    cache.usage = MEASURED

    async def call(function):
        result = function()
        if isinstance(result, tuple):  # the sum
            begun.set()
            await removed.wait()
        return result

    async with asyncio.TaskGroup() as tasks:
        meter = meter_of(cache, tasks, call)
        tasks.create_task(meter.current())
        await begun.wait()

        cache.usage = UsageByUser()
        meter.invalidate()
        after_removal = tasks.create_task(meter.current())
        for _ in range(50):
            await asyncio.sleep(0)
        removed.set()

    assert after_removal.result() == UsageByUser()


@asynccontextmanager
async def watching(cache):
    """A meter that works without threads or pauses."""

    async def call(function):
        return function()

    async with asyncio.TaskGroup() as tasks:
        meter = meter_of(cache, tasks, call)
        task = tasks.create_task(meter.watch())
        yield meter
        task.cancel()


async def counts_after_some_looks(cache):
    looks = cache.looks
    for _ in range(50):
        await asyncio.sleep(0)
    assert cache.looks > looks + 10
    return len(cache.walked), len(cache.measured)


async def test_the_cache_is_measured_again_only_after_a_change_or_on_request(cache):
    async with watching(cache) as meter:
        assert await counts_after_some_looks(cache) == (1, 1)

        cache.state += 1
        assert await counts_after_some_looks(cache) == (2, 2)

        await meter.current()
        assert await counts_after_some_looks(cache) == (3, 3)
        assert len(cache.reported) == 3


async def test_changes_share_a_costly_look_at_the_processes_whose_expiry_is_no_change(cache):
    cache.look_s = 0.5
    async with watching(cache):
        await counts_after_some_looks(cache)
        cache.state += 1
        await counts_after_some_looks(cache)
        cache.now_s += 150
        await counts_after_some_looks(cache)
        assert len(cache.measured) == 2
        cache.state += 1
        await counts_after_some_looks(cache)

    first, after_the_change, later = cache.measured
    assert first is after_the_change is not later


async def test_the_usage_is_outdated_while_a_change_waits_for_its_measurement(cache, monkeypatch):
    cpu_times_s = itertools.count(step=4)  # each sum is followed by a pause of 100 s or more
    monkeypatch.setattr(usage.procfs, "thread_cpu_s", lambda: next(cpu_times_s))
    async with watching(cache) as meter:
        await counts_after_some_looks(cache)
        cache.now_s = 10
        await counts_after_some_looks(cache)
        assert meter.outdated_since_s is None

        cache.state, cache.now_s = 1, 50
        await counts_after_some_looks(cache)
        assert meter.outdated_since_s == 10

        cache.now_s = 100
        await counts_after_some_looks(cache)
        assert meter.outdated_since_s is None
