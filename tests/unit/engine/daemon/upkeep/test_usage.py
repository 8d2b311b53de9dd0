"""The daemon's measurements of its cache."""

import asyncio
import threading
from types import SimpleNamespace

from swarmcache.engine.daemon.upkeep import usage
from swarmcache.values.usage import UsageByUser, Use

MEASURED = UsageByUser({("ann", Use.PINNED): 1})


async def test_no_request_waits_for_a_measurement_that_hangs(monkeypatch):
    released, calls = threading.Event(), []

    def measure(_disks):
        calls.append(released.wait(60))
        return MEASURED

    monkeypatch.setattr(usage, "measure_usage", measure)
    monkeypatch.setattr(usage, "REQUEST_WAIT_MAX_S", 0.01)
    async with asyncio.TaskGroup() as tasks:
        context = SimpleNamespace(
            spawn=tasks.create_task,
            on_all_disks=lambda function, pool: asyncio.to_thread(function),
            cache=SimpleNamespace(disks=None),
            threads=SimpleNamespace(query=None),
        )
        meter = usage.UsageMeter(context)

        assert [await meter.current() for _ in range(3)] == [UsageByUser()] * 3
        released.set()

    assert (meter.latest, calls) == (MEASURED, [True])
