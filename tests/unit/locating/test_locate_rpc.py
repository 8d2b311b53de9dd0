"""The ``holder`` RPC over real sockets, against correct and misbehaving nodes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from swarmcache.disk import Cache
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.link import Link, connect, serve
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.engine.wire.control import (
    FIND_MAX,
    FindReplicas,
    Have,
    Holders,
    Message,
    NodeAddress,
    ReplicaPlace,
    ReplicasFound,
    encode,
)
from swarmcache.errors import AuthenticationFailed, BadMessage, PeerUnavailable
from swarmcache.locating.handler import LocateHandler, run_survey
from swarmcache.locating.logic.holder_survey import HolderSurvey
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.values.path_expansion import user_name
from swarmcache.values.units import HostPort
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import ME, a_file, publish

KEY = Keyring([ClusterKey.from_secret(b"the secret of this cluster")])
DEADLINE_S = 20.0
HERE = NodeAddress("127.0.0.1:1", 2, "asker")
FILE = bytes(32)


class Tasks:
    """Runs coroutines in the background, as a daemon does."""

    def __init__(self) -> None:
        self.running: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self.running.add(task)
        task.add_done_callback(self.running.discard)
        return task

    async def ended(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*self.running, return_exceptions=True)


@pytest.fixture
async def tasks() -> AsyncIterator[Tasks]:
    tasks = Tasks()
    yield tasks
    await tasks.ended()


@pytest.fixture
async def asker(cache: CacheDir, tasks: Tasks) -> AsyncIterator[LocateHandler]:
    """The locate handler of a node with a cache."""
    async with aiohttp.ClientSession() as session:
        context = a_context(spawn=tasks.spawn, session=session, keyring=KEY, cache=Cache([cache]))
        yield LocateHandler(context)
        await tasks.ended()
        context.threads.close()


@asynccontextmanager
async def node(
    handle: Callable[[web.Request], Coroutine[Any, Any, web.StreamResponse]],
) -> AsyncIterator[NodeAddress]:
    """A node that serves the RPC with this handler."""
    application = web.Application()
    application.router.add_get("/v1/holder", handle)
    async with serving_http(application, HostPort("127.0.0.1", 0)) as address:
        yield NodeAddress(str(address), 2, "holder")


def answering(
    *answers: Message | bytes, key: Keyring = KEY
) -> Callable[[web.Request], Coroutine[Any, Any, web.StreamResponse]]:
    """A handler that sends these replies, or closes the connection if there are none."""

    async def talk(link: Link) -> None:
        def take(data: bytes) -> None:
            for answer in answers:
                link.send(answer if isinstance(answer, bytes) else encode(answer))
            if not answers:
                link.close()

        try:
            await link.receive(take)
        finally:
            await link.wait_closed()

    async def handle(request: web.Request) -> web.StreamResponse:
        return await serve(request, key, "holder", b"", talk)

    return handle


@pytest.mark.slow
async def test_a_node_reports_its_replicas(asker: LocateHandler, cache: CacheDir) -> None:
    version, data = a_file(9000)
    publish(cache, version, data)
    async with (
        node(next(iter(asker._context.rpc.application.router.routes())).handler) as address,
        asyncio.timeout(DEADLINE_S),
    ):
        places = await asker.remote_places(address, "ann", [version.version_id, FILE])
        again = await asker.remote_places(address, user_name(ME.uid), [])
    assert [place is not None for place in places] == [True, False]
    assert again == []


@pytest.mark.slow
async def test_an_answer_is_passed_on(asker: LocateHandler) -> None:
    places = [ReplicaPlace(b"/cache/\xff", True), None]
    async with node(answering(ReplicasFound(places))) as address, asyncio.timeout(DEADLINE_S):
        assert places == await asker.remote_places(address, "ann", [FILE, FILE])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answers", "reason"),
    [
        ([b"\xc1"], "not a message"),
        ([FindReplicas("ann", [FILE])], "expected an answer"),
        ([Have(FILE, [], b"")], "not a message"),
        ([encode(ReplicasFound([None])).replace(b"places", b"planes")], "not a message"),
    ],
)
async def test_an_invalid_reply_is_rejected(
    asker: LocateHandler, answers: list[Message | bytes], reason: str
) -> None:
    async with node(answering(*answers)) as address, asyncio.timeout(DEADLINE_S):
        with pytest.raises(BadMessage, match=reason):
            await asker.remote_places(address, "ann", [FILE])


async def test_a_connection_that_closes_without_a_reply_is_an_error(asker: LocateHandler) -> None:
    async with node(answering()) as address, asyncio.timeout(DEADLINE_S):
        with pytest.raises(PeerUnavailable, match="before its reply was complete"):
            await asker.remote_places(address, "ann", [FILE])


async def test_connection_address_and_authentication_errors_are_distinct(
    asker: LocateHandler,
) -> None:
    async with asyncio.timeout(DEADLINE_S):
        with pytest.raises(PeerUnavailable):
            await asker.remote_places(NodeAddress("127.0.0.1:1", 2), "ann", [FILE])
        with pytest.raises(BadMessage, match="not an address"):
            await asker.remote_places(NodeAddress("nonsense", 2), "ann", [FILE])
        stranger = Keyring([ClusterKey.from_secret(b"the secret of that cluster")])
        async with node(answering(key=stranger)) as address:
            with pytest.raises(AuthenticationFailed):
                await asker.remote_places(address, "ann", [FILE])


@pytest.mark.parametrize(
    "messages",
    [
        [ReplicasFound([])],
        [b"\xc1"],
        [FindReplicas("ann", [FILE]), FindReplicas("ann", [FILE])],
        [FindReplicas("ann", [FILE] * (FIND_MAX + 1))],
        [FindReplicas("a" * 1025, [FILE])],
    ],
)
async def test_an_invalid_query_closes_the_connection(
    asker: LocateHandler,
    messages: list[Message | bytes],
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with (
        node(next(iter(asker._context.rpc.application.router.routes())).handler) as address,
        aiohttp.ClientSession() as session,
        asyncio.timeout(DEADLINE_S),
    ):
        link = await connect(session, HostPort.parse(address.node), KEY, "holder", b"")
        with caplog.at_level(logging.WARNING):
            for message in messages:
                link.send(message if isinstance(message, bytes) else encode(message))
            await link.receive(lambda _: None)
        await link.wait_closed()
    assert len(caplog.records) == 1, "one line, and no traceback"


async def test_an_invalid_user_name_finds_nothing(
    asker: LocateHandler, cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    version, data = a_file(9000)
    publish(cache, version, data)
    assert await asker.own_places("../etc", [version.version_id]) == [None]
    monkeypatch.setattr("os.geteuid", lambda: ME.uid + 1)
    monkeypatch.setattr("swarmcache.locating.handler.user_name", lambda uid: "own")
    [place] = await asker.own_places("ann", [version.version_id])
    assert place is not None
    assert place.directory.endswith(b"/own"), "its only user"


async def test_a_cancelled_survey_cancels_its_queries(tasks: Tasks) -> None:
    """When the client disconnects, the queries in flight are cancelled."""
    asked = asyncio.Event()

    async def never(address: NodeAddress) -> list[ReplicaPlace | None]:
        asked.set()
        await asyncio.Event().wait()
        return []

    survey = HolderSurvey([Holders(1, [HERE])], [None])
    waiting = asyncio.create_task(run_survey(survey, never, tasks.spawn))
    async with asyncio.timeout(DEADLINE_S):
        await asked.wait()
        waiting.cancel()
        await asyncio.wait([waiting])
    await tasks.ended()
    assert waiting.cancelled() and not tasks.running
