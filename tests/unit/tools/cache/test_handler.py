"""Requests about the cache: paging, concurrency limits, and cancellation on disconnect."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Coroutine, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.config import load
from swarmcache.engine.daemon.local import dispatch
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.local.ipc import LocalServer
from swarmcache.engine.daemon.sources.examiner import SourceExaminer
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import (
    AnswerHolders,
    NodeEffect,
    NodeEvent,
    ReplicaDropped,
    ReplicasRecovered,
)
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.engine.wire.local import (
    AboutCache,
    AboutFile,
    End,
    Failed,
    FileListed,
    FileOutcome,
    Ls,
    Pin,
    Rm,
    Unpin,
    Verify,
    Working,
    decode_cache_answer,
    encode_request,
)
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.index.cache_index import LISTED_ROWS
from swarmcache.store.index.rows import ListedReplica, Replica, Trust
from swarmcache.system.files.disk_calls import Stamp
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver
from swarmcache.tools.cache import handler as cache_requests
from swarmcache.tools.cache.handler import REQUESTS_PER_USER_MAX, CacheHandler
from swarmcache.values.path_expansion import user_name
from tests.support.daemon_context import a_context
from tests.support.directories.cached_trees import Tree
from tests.support.disk_helpers import ME, a_file, publish
from tests.support.scripted_daemon import HELLO

DEADLINE_S = 20.0
FILES = 10_000


class Pages(Cache):
    """A cache that counts the pages read from it."""

    def __init__(self, directory: CacheDir) -> None:
        super().__init__([directory])
        self.pages = 0

    def entries(self, path: bytes, user: Any = None) -> Iterator[list[ListedReplica]]:
        for page in super().entries(path, user):
            self.pages += 1
            yield page


class Daemon:
    """A cache handler on a real socket. ``events``: what the state machine received."""

    def __init__(self, cache: Cache, socket: Path) -> None:
        self.cache = cache
        self.events: list[NodeEvent] = []
        self.tasks: set[asyncio.Task[None]] = set()
        state = NodeState(NodeAddress("m:1", 2), Random(1))
        self._shell: Driver[NodeEvent, NodeEffect] = Driver(state, self._carry_out, TimePassed())
        self.verify_started = asyncio.Event()
        self.verify_may_end = asyncio.Event()
        self.verifying = 0
        self.verifying_peak = 0
        examiner = SourceExaminer(load({}, {}, Path("/dev/null")))  # checks the pins of non-root
        self.context = a_context(
            self._handle, spawn=self._spawn, cache=cache, state=state, examiner=examiner
        )
        handler = CacheHandler(self.context, FileTransfers(self.context, io=None), self)
        dispatcher = Dispatcher(self._spawn)
        dispatcher.route_async(AboutCache, handler.handle)
        self.socket = socket
        self.server = LocalServer(socket, dispatcher.dispatch)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def _handle(self, event: NodeEvent) -> None:
        self.events.append(event)
        self._shell.handle(event)

    def _carry_out(self, effect: NodeEffect) -> None:
        if isinstance(effect, AnswerHolders):
            self.context.pending.deliver(effect)

    async def verify(self, version_id: bytes) -> list[int] | None:
        self.verifying += 1
        self.verifying_peak = max(self.verifying_peak, self.verifying)
        self.verify_started.set()
        try:
            await self.verify_may_end.wait()
        finally:
            self.verifying -= 1
        return []

    async def all_done(self) -> None:
        """Wait until no request is in progress."""
        async with asyncio.timeout(DEADLINE_S):
            while self.tasks:
                await asyncio.wait(self.tasks)

    async def close(self) -> None:
        self.server.close()
        await self.all_done()
        self.context.threads.close()
        self.context.examiner.close()


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self.writer = writer

    @classmethod
    async def connect(cls, daemon: Daemon) -> Client:
        reader, writer = await asyncio.open_unix_connection(str(daemon.socket), limit=1 << 16)
        writer.write(HELLO)
        return cls(reader, writer)

    def ask(self, *requests: AboutCache) -> None:
        for request in requests:
            self.writer.write(encode_request(request))

    async def answer(self) -> AboutFile | Working | End | Failed:
        async with asyncio.timeout(DEADLINE_S):
            return decode_cache_answer(await self._reader.readline())

    async def answers(self, *requests: AboutCache) -> list[AboutFile | Working | End | Failed]:
        """Send the requests, and read until each has its final answer."""
        self.ask(*requests)
        found = []
        finals = 0
        while finals < len(requests):
            found.append(await self.answer())
            finals += isinstance(found[-1], (End, Failed))
        return found

    def close(self) -> None:
        self.writer.close()


@pytest.fixture
async def daemon(cache: CacheDir, tmp_path: Path) -> AsyncIterator[Daemon]:
    daemon = Daemon(Pages(cache), tmp_path / "run" / "daemon.sock")
    yield daemon
    await daemon.close()


@pytest.fixture
async def client(daemon: Daemon) -> AsyncIterator[Client]:
    client = await Client.connect(daemon)
    yield client
    client.close()


def add_rows(cache: CacheDir, count: int) -> None:
    """Add replicas to the index only, since a listing reads nothing else."""
    stamp = Stamp(10, 1, 1, 1)
    rows = (
        Replica(
            b"%032d" % number,
            b"/nfs/corpus/%06d" % number,
            4096,
            4096,
            Trust.DOUBTFUL,
            stamp,
            1.0,
            1.0,
            1.0,
        )
        for number in range(count)
    )
    cache.index.insert_found((row, [ME]) for row in rows)


# --- pages ---------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_long_listing_has_backpressure_and_blocks_no_other_request(
    daemon: Daemon, client: Client, cache: CacheDir
) -> None:
    version, data = a_file(10, b"/nfs/hit")
    publish(cache, version, data)
    add_rows(cache, FILES)
    slow, other = client, await Client.connect(daemon)
    slow.ask(Ls())
    first = await slow.answer()

    for _ in range(50):
        answers = await other.answers(Ls([b"/nfs/hit"]))
        assert isinstance(answers[0], FileListed) and answers[0].path == b"/nfs/hit"
        assert daemon.cache.lookup(version, ME) is not None
    pages_ahead = daemon.cache.pages - 50 * 2

    assert pages_ahead < FILES / LISTED_ROWS / 2, "it does not read ahead of its client"
    found = [first]
    while not isinstance(found[-1], End):
        found.append(await slow.answer())
    files = [file for file in found if isinstance(file, FileListed)]
    assert len({file.path for file in files}) == len(files) == FILES + 1
    other.close()


async def test_a_listing_ends_on_disconnect(
    daemon: Daemon, client: Client, cache: CacheDir
) -> None:
    add_rows(cache, FILES)
    client.ask(Ls())
    await client.answer()

    client.close()
    await daemon.all_done()

    assert daemon.cache.pages < FILES / LISTED_ROWS
    again = await Client.connect(daemon)
    assert isinstance((await again.answers(Ls([b"/none"])))[-1], End)
    again.close()


@pytest.mark.parametrize("how", ["replaced", "deleted"])
async def test_a_version_that_a_directory_has_lost_is_still_its_users_to_list_and_remove(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(cache_requests, "is_admin", lambda _: False)
    user, old = User(os.geteuid(), user_name(os.geteuid())), bytes(3 << 20)
    cache = Cache.open([tmp_path / "c"], min_free=lambda _: 0, max_usage=int, min_age_s=3600)
    Tree("/d", {"large": old}, user=user).get(cache)
    Tree("/d", {"large" if how == "replaced" else "other": bytes(2 << 20)}, user=user).get(cache)
    daemon = Daemon(cache, tmp_path / "run/daemon.sock")
    client = await Client.connect(daemon)

    files = [each for each in await client.answers(Ls([b"/d"])) if isinstance(each, FileListed)]
    await client.answers(Rm([b"/d"]))
    left = [entry for page in cache.entries(b"/") for entry in page]
    client.close()
    await daemon.close()
    cache.close()

    (former,) = [each for each in files if each.size_bytes == len(old)]
    assert former.copies == [] and former.idle_s <= former.age_s
    assert left == []


# --- limits --------------------------------------------------------------------------------------


async def test_one_request_at_a_time_on_a_connection(daemon: Daemon, client: Client) -> None:
    answers = await client.answers(Ls(), Ls())

    def kinds(answers):  # a slow disk adds signs of life
        return [type(answer) for answer in answers if not isinstance(answer, Working)]

    assert kinds(answers) == [Failed, End]
    assert kinds(await client.answers(Ls())) == [End]


async def test_excess_requests_queue_and_verifications_block_only_verifications(
    daemon: Daemon, client: Client, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(cache, *a_file(10))
    busy = [await Client.connect(daemon) for _ in range(REQUESTS_PER_USER_MAX + 2)]
    for each in busy:
        each.ask(Verify())
    async with asyncio.timeout(DEADLINE_S):
        await daemon.verify_started.wait()
    assert isinstance((await client.answers(Ls()))[-1], End)

    monkeypatch.setattr(cache_requests, "WAITING_PER_USER_MAX", len(busy))
    [refused] = await client.answers(Ls())
    assert isinstance(refused, Failed) and "too many requests" in refused.reason
    daemon.verify_may_end.set()
    for each in busy:
        assert isinstance(await last(each), End)
        each.close()
    assert daemon.verifying_peak == 1, "files are digested one at a time"
    assert isinstance((await client.answers(Ls()))[-1], End)


async def last(client: Client) -> object:
    """The final answer."""
    while not isinstance(answer := await client.answer(), (End, Failed)):
        pass
    return answer


async def test_a_long_request_sends_keep_alives(
    daemon: Daemon, client: Client, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "KEEP_ALIVE_S", 0.01)
    publish(cache, *a_file(10))
    client.ask(Verify())

    assert isinstance(await client.answer(), Working)
    daemon.verify_may_end.set()
    assert isinstance(await last(client), End)


async def test_a_verification_ends_on_disconnect(
    daemon: Daemon, client: Client, cache: CacheDir
) -> None:
    publish(cache, *a_file(10))
    client.ask(Verify())
    async with asyncio.timeout(DEADLINE_S):
        await daemon.verify_started.wait()

    client.close()
    await daemon.all_done()

    assert daemon.verifying == 0


# --- removal -------------------------------------------------------------------------------------


async def test_the_tracker_is_notified_before_a_removal(
    daemon: Daemon, client: Client, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(10)
    publish(cache, version, data)
    told_before: list[NodeEvent] = []
    drop = cache.store.drop

    def watched(replica: Replica) -> None:
        told_before.extend(daemon.events)
        drop(replica)

    monkeypatch.setattr(cache.store, "drop", watched)
    answers = await client.answers(Rm([version.path]))

    assert told_before == [ReplicaDropped(version.version_id)]
    assert [type(answer) for answer in answers] == [FileOutcome, End]
    assert cache.lookups.lookup(version, ME) is None


async def test_a_file_pinned_during_its_removal_stays_and_is_announced_again(
    daemon: Daemon, client: Client, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(10)
    publish(cache, version, data)
    remove = daemon.cache.remove

    def late(*arguments: Any) -> object:
        cache.listing.pin(version.version_id, 1)
        return remove(*arguments)

    monkeypatch.setattr(daemon.cache, "remove", late)
    outcome, _ = await client.answers(Rm([version.path]))

    assert isinstance(outcome, FileOutcome) and not outcome.done
    assert daemon.events == [
        ReplicaDropped(version.version_id),
        ReplicasRecovered([version.version_id]),
    ]
    assert cache.lookups.lookup(version, ME) is not None


async def test_pinning_a_file_that_was_just_removed_fails(
    daemon: Daemon, client: Client, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(10)
    publish(cache, version, data)
    pin = daemon.cache.pin

    def late(version_id: bytes, uid: int) -> bool:
        cache.store.drop_if_there(version_id)
        return pin(version_id, uid)

    monkeypatch.setattr(daemon.cache, "pin", late)
    outcome, _ = await client.answers(Pin([version.path]))

    assert isinstance(outcome, FileOutcome)
    assert (outcome.done, outcome.note) == (False, "not cached any more")
    assert cache.index.pinned_by(version.version_id) == []
    assert isinstance((await client.answers(Unpin([version.path])))[-1], End)


async def test_a_bug_ends_the_request_and_not_the_connection(
    daemon: Daemon, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> Iterator[list[ListedReplica]]:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(daemon.cache, "entries", broken)
    [failed] = await client.answers(Ls())
    monkeypatch.undo()

    assert failed == Failed("internal error: a bug")
    assert isinstance((await client.answers(Ls()))[-1], End)
