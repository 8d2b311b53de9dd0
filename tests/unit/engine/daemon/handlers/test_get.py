"""Holds and status requests, over real connections."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.directory_downloads import ActiveRequest
from swarmcache.directories.logic.pack_queue import PackBudget
from swarmcache.directories.logic.request import DirectoryRequest, Goal
from swarmcache.disk import Cache
from swarmcache.engine.daemon.handlers import get as get_module
from swarmcache.engine.daemon.handlers.get import Holds
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.local.ipc import LocalConnection, LocalServer
from swarmcache.engine.logic.node.events import AnswerStatus, NodeEvent, StatusWanted
from swarmcache.engine.logic.node.fetching import Fetching, Interest, Progress
from swarmcache.engine.wire.local import AnyRequest, Cached, StatusOf
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.tools.status import handler as status
from swarmcache.values.path_expansion import user_name
from tests.support.daemon_context import a_context
from tests.support.scripted_daemon import HELLO

DEADLINE_S = 20.0
FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in (1, 2, 3))


class Connections:
    """Real connections to a server that answers anything."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._newest: asyncio.Queue[LocalConnection] = asyncio.Queue()
        self.server = LocalServer(path, self._handle)

    def _handle(self, connection: LocalConnection, request: AnyRequest, fds: list[int]) -> None:
        connection.send(Cached(b"/", hit=True))
        self._newest.put_nowait(connection)

    async def connect(self) -> tuple[LocalConnection, asyncio.StreamWriter]:
        """Both ends of a new connection."""
        _, writer = await asyncio.open_unix_connection(str(self._path))
        writer.write(HELLO)
        writer.write(b'{"op":"status"}\n')
        async with asyncio.timeout(DEADLINE_S):
            return await self._newest.get(), writer


@pytest.fixture
async def connections(tmp_path: Path) -> AsyncIterator[Connections]:
    connections = Connections(tmp_path / "run" / "daemon.sock")
    yield connections
    connections.server.close()


async def closed(connection: LocalConnection, writer: asyncio.StreamWriter) -> None:
    """Close the client's end, and wait until the server has noticed."""
    gone = asyncio.Event()
    connection.on_closed["test"] = gone.set
    writer.close()
    async with asyncio.timeout(DEADLINE_S):
        await gone.wait()


@pytest.fixture
def whole(cache: CacheDir) -> Cache:
    """The cache of a node with one directory."""
    return Cache([cache])


async def test_a_copy_is_held_until_the_last_connection_that_holds_it_closes(
    connections: Connections, whole: Cache
) -> None:
    holds = Holds(whole)
    first, second = await connections.connect(), await connections.connect()

    assert holds.add(first[0], 1, FIRST) and holds.add(first[0], 2, FIRST)
    assert holds.add(second[0], 1, FIRST) and holds.add(second[0], 2, SECOND)
    assert FIRST in whole.disks.held and SECOND in whole.disks.held
    await closed(*second)
    assert FIRST in whole.disks.held and SECOND not in whole.disks.held
    await closed(*first)
    assert FIRST not in whole.disks.held


async def test_a_closed_connection_cannot_hold(connections: Connections, whole: Cache) -> None:
    holds = Holds(whole)
    connection, writer = await connections.connect()
    await closed(connection, writer)

    assert not holds.add(connection, 1, FIRST)
    assert FIRST not in whole.disks.held


async def test_holds_per_connection_are_limited(
    connections: Connections, whole: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(get_module, "HOLDS_MAX", 2)
    holds = Holds(whole)
    connection, writer = await connections.connect()

    assert holds.add(connection, 1, FIRST) and holds.add(connection, 2, SECOND)
    assert not holds.add(connection, 3, THIRD) and THIRD not in whole.disks.held
    assert holds.add(connection, 1, FIRST), "which it holds already"
    await closed(connection, writer)
    assert FIRST not in whole.disks.held and SECOND not in whole.disks.held


async def test_a_hold_lasts_until_its_release(connections: Connections, whole: Cache) -> None:
    holds = Holds(whole)
    connection, writer = await connections.connect()
    other, other_writer = await connections.connect()
    assert holds.add(connection, 1, FIRST) and holds.add(connection, 2, FIRST)

    holds.release(connection, 1)
    holds.release(connection, 1)
    holds.release(connection, 3)
    holds.release(other, 2)
    assert FIRST in whole.disks.held
    holds.release(connection, 2)
    assert FIRST not in whole.disks.held
    await closed(connection, writer)
    await closed(other, other_writer)


async def test_a_hold_number_is_used_once_at_a_time(connections: Connections, whole: Cache) -> None:
    holds = Holds(whole)
    connection, writer = await connections.connect()

    assert holds.add(connection, 1, FIRST)
    assert not holds.add(connection, 1, SECOND) and SECOND not in whole.disks.held
    holds.release(connection, 1)
    assert holds.add(connection, 1, SECOND) and FIRST not in whole.disks.held
    await closed(connection, writer)


# --- status --------------------------------------------------------------------------------------


class Asking:
    """A ``StatusHandler`` on a real socket. The test plays the state machine."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.wanted: asyncio.Queue[NodeEvent] = asyncio.Queue()
        self.made = 0
        self.context = a_context(self.wanted.put_nowait, cache=SimpleNamespace(directories=list))
        self.pending = self.context.pending
        nothing = SimpleNamespace(current=lambda: asyncio.sleep(0), latest={})
        maintenance = SimpleNamespace(shortages=nothing, usage=nothing)
        self.handler = status.StatusHandler(self.context, None, maintenance, None, None)
        self.handler.node_status = self._node_status
        dispatcher = Dispatcher(self.context.spawn)
        dispatcher.route(StatusOf, self.handler.handle)
        self.server = LocalServer(path, dispatcher.dispatch)

    def _node_status(self) -> dict[str, Any]:
        self.made += 1
        return {"made": self.made}

    async def next_question(self) -> int:
        """The request number of the next tracker query."""
        async with asyncio.timeout(DEADLINE_S):
            event = await self.wanted.get()
        assert isinstance(event, StatusWanted)
        return event.request

    async def ask(self, count: int = 1) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_unix_connection(str(self._path))
        writer.write(HELLO)
        writer.write(b'{"op":"status"}\n' * count)
        return reader, writer


@pytest.fixture
async def asking(tmp_path: Path) -> AsyncIterator[Asking]:
    asking = Asking(tmp_path / "run" / "daemon.sock")
    yield asking
    asking.server.close()


async def line(reader: asyncio.StreamReader) -> dict[str, Any]:
    async with asyncio.timeout(DEADLINE_S):
        answer: dict[str, Any] = json.loads(await reader.readline())
    return answer


async def test_one_status_request_at_a_time_on_a_connection(asking: Asking) -> None:
    reader, writer = await asking.ask(3)
    number = await asking.next_question()
    for _ in range(2):
        assert (await line(reader))["reason"] == "one request at a time on a connection"
    asking.pending.deliver(AnswerStatus(number, {"nodes": []}, ""))
    assert (await line(reader))["cluster"] == {"nodes": []}

    writer.write(b'{"op":"status"}\n')
    asking.pending.deliver(AnswerStatus(await asking.next_question(), None, "no tracker"))
    assert (await line(reader))["reason"] == "no tracker"
    assert asking.wanted.empty()
    writer.close()


async def test_concurrent_status_requests_share_one_tracker_query(
    asking: Asking,
) -> None:
    first = await asking.ask()
    number = await asking.next_question()
    others = [await asking.ask(2) for _ in range(3)]
    for reader, _ in others:  # the second is rejected, so the first is waiting
        assert (await line(reader))["answer"] == "failed"
    gone = others.pop()
    gone[1].close()
    of_a_prefetch = asyncio.create_task(asking.pending.cluster_status())
    given_up = asyncio.create_task(asking.pending.cluster_status())
    await asyncio.sleep(0)
    given_up.cancel()

    asking.pending.deliver(AnswerStatus(number, {"nodes": []}, ""))

    for reader, writer in [first, *others]:
        assert (await line(reader))["node"] == {"made": 1}
        writer.close()
    assert await of_a_prefetch == ({"nodes": []}, "")
    assert asking.wanted.empty()


@pytest.mark.parametrize("everything", [True, False])
async def test_only_admins_see_the_paths_of_other_users_downloads(
    asking: Asking, monkeypatch: pytest.MonkeyPatch, everything: bool
) -> None:
    """As with ``ls``. The existence and progress of a download are not secret."""
    versions = [FileVersion(b"/nfs/mine", 1, 1), FileVersion(b"/nfs/another's", 2, 2)]
    users = [user_name(os.getuid()), "another"]
    fetching = [
        Fetching(version, "nfs", 1 << 20, 5.0, Interest({user: None}, True), Progress(0.0))
        for version, user in zip(versions, users, strict=True)
    ]
    state = SimpleNamespace(
        running_downloads=lambda: fetching, session=SimpleNamespace(connected=True)
    )
    asking.context.state = state
    asking.handler.node_status = lambda: {
        "downloads": asking.handler._downloads(None),
        "directory_downloads": asking.handler._directory_downloads(None),
        "shortage": None,
        "usage_by_user": {},
    }
    monkeypatch.setattr(status, "is_admin", lambda _: everything)
    request = DirectoryRequest(Goal(0.0), PackBudget(), 5.0)
    directories = [ActiveRequest(it.version.path, it.interest.user, request) for it in fetching]
    monkeypatch.setattr(asking.context.directory_downloads, "distinct", lambda: directories)

    reader, writer = await asking.ask()
    asking.pending.deliver(AnswerStatus(await asking.next_question(), None, ""))
    node = (await line(reader))["node"]
    downloads = node["downloads"]
    writer.close()

    names = ["/nfs/mine", "/nfs/another's" if everything else ""]
    assert [each["path"] for each in downloads] == names
    assert [each["path"] for each in node["directory_downloads"]] == names
    assert [each["size_bytes"] for each in downloads] == [1, 2]
