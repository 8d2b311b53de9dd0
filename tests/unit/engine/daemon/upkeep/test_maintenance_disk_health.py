"""Health checks of the cache's disks."""

from __future__ import annotations

import asyncio
import gc
import itertools
import logging
import threading
from pathlib import Path

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.daemon.upkeep import maintenance as disk_watch
from swarmcache.engine.daemon.upkeep.maintenance import DiskWatch
from swarmcache.errors import DiskFailed
from swarmcache.store.files.cache_root import CacheRoot
from tests.support.disk_helpers import open_cache

DEADLINE_S = 10.0


async def test_a_probe_that_fails_counts_as_a_response(
    root: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    answers, restored = threading.Event(), asyncio.Event()

    def fail_late(directory: CacheRoot) -> None:
        assert answers.wait(DEADLINE_S)
        raise DiskFailed("input/output error")

    monkeypatch.setattr(CacheRoot, "ask_device", fail_late)
    monkeypatch.setattr(disk_watch, "ROUND_S", 0.001)
    cache = Cache([open_cache(root)])
    cache.disks.on_lost = lambda reason, partials: answers.set()
    watch = DiskWatch(cache, restored.set)
    watching = asyncio.create_task(watch.watch(cache.disks.all[0]))

    await asyncio.wait_for(restored.wait(), DEADLINE_S)

    watching.cancel()
    await asyncio.wait([watching])
    gc.collect()  # makes asyncio report unretrieved exceptions
    assert [r.name for r in caplog.records if r.levelno >= logging.WARNING] == [
        "swarmcache.disk",
        "swarmcache.disk",
    ]
    watch.close()
    cache.close()


@pytest.mark.parametrize("answers_after_rounds", [30, 1000])
async def test_a_busy_disk_gets_a_longer_timeout_than_a_silent_one(
    root: Path, monkeypatch: pytest.MonkeyPatch, answers_after_rounds: int
) -> None:
    answers, seen = threading.Event(), asyncio.Event()
    requests = itertools.count()

    def answer_others(directory: CacheRoot) -> int:
        number = next(requests)
        if number == answers_after_rounds:
            answers.set()
        return number

    def answer_late(directory: CacheRoot) -> None:
        if answers.is_set():
            loop.call_soon_threadsafe(seen.set)
        assert answers.wait(DEADLINE_S)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(CacheRoot, "requests_done", answer_others)
    monkeypatch.setattr(CacheRoot, "ask_device", answer_late)
    monkeypatch.setattr(disk_watch, "ROUND_S", 0.001)
    directory = open_cache(root)
    cache = Cache([directory])
    reasons: list[str] = []

    def lost(reason: str, partials: object) -> None:
        reasons.append(reason)
        answers.set()

    cache.disks.on_lost = lost
    watch = DiskWatch(cache, lambda: None)
    watching = asyncio.create_task(watch.watch(directory))

    await asyncio.wait_for(seen.wait(), DEADLINE_S)

    assert len(reasons) == (0 if answers_after_rounds < disk_watch.BUSY_ROUNDS_MAX else 1)
    watching.cancel()
    await asyncio.wait([watching])
    watch.close()
    cache.close()
    if directory.gate.shut:  # not restored yet, so the cache has not used it
        directory.close()
