"""Long disk work is reported to the state machine, and from there to clients and to ``run``."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from blake3 import blake3

from swarmcache.directories.client.agent import LargeProgress
from swarmcache.engine.client.answers import Progress
from swarmcache.engine.daemon.progress import progress_of
from swarmcache.engine.daemon.transfers import disk_progress, files
from swarmcache.engine.daemon.transfers.disk_progress import DiskProgress
from swarmcache.engine.logic.node.events import (
    ChunksRecovered,
    DiskProgressed,
    DiskWork,
    ReserveSpace,
)
from swarmcache.engine.terminal.tally import GetTally
from swarmcache.engine.wire.local import encode_answer
from swarmcache.run.fetcher.requests import NodeProgress
from swarmcache.store.downloads.partial import Partial
from swarmcache.system.service.executor import ThreadPool
from swarmcache.writeback.daemon.replica_copy import ReplicaCopy, Waits
from tests.support.disk_helpers import CHUNK_BYTES, a_file
from tests.support.engine.daemon.disk_work import DEADLINE_S, Digesting
from tests.support.engine.daemon.node_bench import FILE, waiting_for


@pytest.fixture(autouse=True)
def _quick_samples(monkeypatch):
    monkeypatch.setattr(disk_progress, "SAMPLE_S", 0.001)


async def next_event(events, kind):
    async with asyncio.timeout(DEADLINE_S):
        while not isinstance(event := await events.get(), kind):
            pass
    return event


async def test_only_an_increase_during_the_block_is_reported():
    counts, reports = [10, 10, 11, 11, 3, 5], []
    context = SimpleNamespace(loop=asyncio.get_running_loop(), submit=reports.append)

    with DiskProgress(context, b"id", DiskWork.EVICTING, lambda: counts.pop(0) if counts else 5):
        for _ in range(10):
            await asyncio.sleep(0.003)  # on the same loop, so a sample comes first
    counts.append(100)
    await asyncio.sleep(0.003)

    assert reports == [DiskProgressed(b"id", DiskWork.EVICTING, done) for done in (1, 3)]


async def test_a_check_reports_a_corrupt_chunk_as_progress(root, monkeypatch):
    digesting = Digesting(root, monkeypatch, 1)
    version, blocking = digesting.files[0][0], Partial._digest
    monkeypatch.setattr(Partial, "_digest", lambda it, chunk: blocking(it, 1) if chunk else None)

    files.FileTransfers(digesting.context, io=None).reserve(ReserveSpace(version, CHUNK_BYTES))
    report = await next_event(digesting.events, DiskProgressed)
    digesting.resume.set()
    recovered = await next_event(digesting.events, ChunksRecovered)
    await digesting.close()

    assert report == DiskProgressed(version.version_id, DiskWork.CHECKING, CHUNK_BYTES)
    assert list(recovered.digests) == [1]


async def test_checks_share_a_thread_round_robin(root, monkeypatch):
    monkeypatch.setattr(files, "CHECK_SLICE_S", 0)
    digesting = Digesting(root, monkeypatch, 2)
    digesting.context.threads.digest = ThreadPool(1, "digest")
    order, digest = [], Partial._digest
    monkeypatch.setattr(Partial, "_digest", lambda it, at: order.append(at) or digest(it, at))
    transfers = files.FileTransfers(digesting.context, io=None)
    partials = [digesting.cache.begin(version, CHUNK_BYTES) for version, _ in digesting.files]

    checks = asyncio.gather(*(transfers._recover(each, None) for each in partials))
    await asyncio.sleep(0)  # both queue their first slice
    digesting.resume.set()
    recovered = await checks
    await digesting.close()

    assert order == [0, 0, 1, 1]
    assert [partial.checked_bytes for partial in partials] == [2 * CHUNK_BYTES] * 2
    assert list(map(list, recovered)) == [[0, 1], [0, 1]]


def test_making_a_replica_counts_its_bytes(cache, tmp_path):
    version, data = a_file(3 * CHUNK_BYTES)
    (tmp_path / "copy").write_bytes(data)
    waits = Waits()
    copy = ReplicaCopy(cache, version, CHUNK_BYTES, blake3(data).digest(), [], waits)

    with (tmp_path / "copy").open() as file:
        copy._fill(cache.downloads.begin(version, CHUNK_BYTES), file.fileno())

    assert waits.done_bytes == len(data)


def seen_by_client(work, done, path=b"/file"):
    bench = waiting_for(work)
    if done:
        bench.apply(DiskProgressed(FILE.version_id, work, done))
    return Progress(0, path, json.loads(encode_answer(progress_of(bench.state, FILE))))


@pytest.mark.parametrize(
    ("work", "text"),
    [
        (DiskWork.EVICTING, "the eviction of other copies (500 files so far)"),
        (DiskWork.CHECKING, "the check of an earlier copy (500 B so far)"),
        (DiskWork.COPYING, "the caching of what cp wrote (500 B so far)"),
    ],
)
def test_the_progress_line_names_the_work(work, text):
    assert GetTally().add(seen_by_client(work, 500)).details.endswith(f"waiting for {text}")


def test_a_directory_shows_the_disk_work_of_its_large_files():
    total, first, second = (seen_by_client(DiskWork.CHECKING, done) for done in (0, 1, 2))

    large = LargeProgress()
    large.note(b"first", first)
    large.note(b"second", second)
    large.add_to(total)

    assert (total.disk_work_done, total.waiting_for) == (3, first.waiting_for)


def test_a_node_of_run_advances_only_while_its_disk_work_does():
    node, advanced = NodeProgress(), []

    with node.attempt(node.add_request()) as note:
        for path, done in [(b"/a", 0), (b"/a", 1), (b"/b", 2), (b"/a", 1), (b"/a", 2)]:
            note(seen_by_client(DiskWork.CHECKING, done, path))
            advanced.append(node.take_report().advanced)

    assert advanced == [False, True, True, False, True]
