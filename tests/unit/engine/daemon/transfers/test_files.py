"""Disk work for downloads and maintenance: ordering, group commit and cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.daemon.transfers import files as transfers_module
from swarmcache.engine.daemon.transfers.files import FileTransfer, FileTransfers
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.logic.node.events import (
    ChunksRecovered,
    DiskMeasured,
    ManifestLoaded,
    NodeEvent,
    ReserveSpace,
)
from swarmcache.errors import LocalError
from swarmcache.system.service.event_loop import BackgroundTasks
from tests.support.disk_helpers import CHUNK_BYTES, a_file, open_cache
from tests.support.engine.daemon.disk_work import DEADLINE_S, Digesting, context_of


class EndlessFile(Cache):
    """A cache whose verification never ends."""

    def __init__(self, root: Path) -> None:
        super().__init__([open_cache(root)])
        self.pieces = threading.Event()
        self.ended = threading.Event()

    def verify(
        self, version_id: bytes, after_piece: Callable[[int], None] = lambda size_bytes: None
    ) -> list[int] | None:
        try:
            while True:
                self.pieces.set()
                after_piece(1)
        finally:
            self.ended.set()


async def test_a_cancelled_verification_stops_hashing(root: Path) -> None:
    cache = EndlessFile(root)
    context = context_of(cache, lambda _: None)
    worker = Maintenance(context, FileTransfers(context, io=None))
    task = asyncio.create_task(worker.verify(b"v" * 32))
    assert await asyncio.to_thread(cache.pieces.wait, DEADLINE_S)

    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task

    assert await asyncio.to_thread(cache.ended.wait, DEADLINE_S)
    context.threads.close()
    cache.close()


class Listener:
    """Signals when a manifest has been loaded."""

    def __init__(self) -> None:
        self.manifest_loaded = asyncio.Event()

    def submit(self, event: NodeEvent) -> None:
        if isinstance(event, ManifestLoaded):
            self.manifest_loaded.set()


class SlowSync(Cache):
    """A cache whose syncs block until ``resume`` is set. ``synced``: the group of each sync."""

    def __init__(self, root: Path) -> None:
        super().__init__([open_cache(root)])
        self.synced: list[list[bytes]] = []
        self.began, self.resume = threading.Event(), threading.Event()

    def make_durable(self, version_ids: Sequence[bytes]) -> None:
        self.synced.append(list(version_ids))
        self.began.set()
        assert self.resume.wait(DEADLINE_S)


async def test_copies_published_during_a_sync_share_the_next_one(root: Path) -> None:
    cache = SlowSync(root)
    tasks: list[asyncio.Task[None]] = []

    def spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        tasks.append(asyncio.create_task(coroutine))
        return tasks[-1]

    async def made() -> None:
        """The replica already exists."""

    context = context_of(cache, lambda _: None, spawn)
    worker = FileTransfers(context, io=None)
    first, *others = [bytes([number]) * 32 for number in range(1, 7)]

    worker.add_replica(first, made())
    assert await asyncio.to_thread(cache.began.wait, DEADLINE_S)
    for version_id in others:
        worker.add_replica(version_id, made())
    await asyncio.sleep(0)
    syncing_before = worker.syncing
    cache.resume.set()
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*tasks)

    assert (syncing_before, worker.syncing) == (True, False)
    assert cache.synced[0] == [first]
    assert sorted(chain(*cache.synced[1:])) == others and len(cache.synced) <= 3
    context.threads.close()
    cache.close()


async def test_a_hung_reply_does_not_block_the_sync(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All threads of one user may hang, and with them the reply to that user."""
    monkeypatch.setattr(transfers_module, "REPLIES_MAX_S", 0.05)
    cache, machine = SlowSync(root), Listener()
    cache.resume.set()
    tasks = BackgroundTasks("test")
    hanging = tasks.spawn(asyncio.sleep(2 * DEADLINE_S))

    async def made() -> None:
        """The replica already exists."""

    context = context_of(cache, machine.submit, tasks.spawn)
    worker = FileTransfers(context, io=None)
    version_id = b"v" * 32
    worker._transfers[version_id] = FileTransfer(replies=[hanging])

    worker.add_replica(version_id, made())
    worker.load_manifest(version_id)
    await asyncio.wait_for(machine.manifest_loaded.wait(), DEADLINE_S)

    assert cache.synced == [[version_id]]
    assert not hanging.done()
    await tasks.end()
    context.threads.close()
    cache.close()


class Failing(Cache):
    """A cache whose periodic maintenance always fails."""

    def look_after(self) -> None:
        raise LocalError("could not remove a copy")


async def test_a_disk_is_measured_although_its_maintenance_fails(root: Path) -> None:
    """Otherwise other nodes would keep seeing its old free space."""
    cache, tasks = Failing([open_cache(root)]), BackgroundTasks("t")
    events: asyncio.Queue[NodeEvent] = asyncio.Queue()
    context = context_of(cache, events.put_nowait, tasks.spawn)
    worker = Maintenance(context, FileTransfers(context, io=None))
    worker.start()
    async with asyncio.timeout(DEADLINE_S / 4):
        while not isinstance(await events.get(), DiskMeasured):
            pass

    await asyncio.to_thread(worker.stop)
    await tasks.end()
    context.threads.close()
    cache.close()


async def test_a_copy_is_served_during_its_sync(root: Path) -> None:
    """Syncing a large file can take minutes, and peers are waiting for its manifest."""
    cache, machine = SlowSync(root), Listener()
    tasks = BackgroundTasks("test")
    context = context_of(cache, machine.submit, tasks.spawn)
    worker = FileTransfers(context, io=None)

    async def made() -> None:
        """The replica already exists."""

    worker.add_replica(b"v" * 32, made())
    assert await asyncio.to_thread(cache.began.wait, DEADLINE_S)
    worker.load_manifest(b"v" * 32)
    await asyncio.wait_for(machine.manifest_loaded.wait(), DEADLINE_S / 4)

    cache.resume.set()
    await tasks.end()
    context.threads.close()
    cache.close()


async def test_hashing_partial_files_blocks_no_other_download(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example after a restart, when many large downloads resume."""
    digesting = Digesting(root, monkeypatch, 8)
    worker = FileTransfers(digesting.context, io=None)
    versions = [version for version, _ in digesting.files]
    for version in versions:
        worker.reserve(ReserveSpace(version, CHUNK_BYTES))
    assert await asyncio.to_thread(digesting.began.acquire, timeout=DEADLINE_S)
    other = a_file(CHUNK_BYTES, b"/nfs/other")[0]

    worker.reserve(ReserveSpace(other, CHUNK_BYTES))
    events: list[NodeEvent] = []
    while ChunksRecovered(other.version_id, {}) not in events:
        events.append(await asyncio.wait_for(digesting.events.get(), DEADLINE_S))

    digesting.resume.set()
    while sum(isinstance(event, ChunksRecovered) for event in events) <= len(versions):
        events.append(await asyncio.wait_for(digesting.events.get(), DEADLINE_S))
    recovered = [event for event in events if isinstance(event, ChunksRecovered)]
    assert {event.version_id: len(event.digests) for event in recovered} == {
        other.version_id: 0,
        **{version.version_id: 2 for version in versions},
    }
    await digesting.close()


async def test_shutdown_aborts_the_hashing_of_partial_files(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digesting = Digesting(root, monkeypatch, 1)
    worker = FileTransfers(digesting.context, io=None)
    worker.reserve(ReserveSpace(digesting.files[0][0], CHUNK_BYTES))
    assert await asyncio.to_thread(digesting.began.acquire, timeout=DEADLINE_S)

    worker.stop()
    digesting.resume.set()
    digesting.context.threads.digest.shutdown()
    await digesting.close()

    assert not digesting.began.acquire(blocking=False), "another chunk was digested"
