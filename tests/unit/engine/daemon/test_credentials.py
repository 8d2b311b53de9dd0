from __future__ import annotations

import asyncio
import os
import pwd
import threading
import time
from collections.abc import Iterator

import pytest

from swarmcache.engine.daemon import credentials
from swarmcache.engine.daemon.credentials import (
    Credentials,
    UserNames,
    acting_as,
    is_acting_as,
    side_by_side_as,
)


@pytest.mark.as_root
def test_each_thread_of_a_loop_acts_as_the_client_and_can_return_to_the_daemon():
    client = Credentials(31_700, 31_701, (31_702,))
    daemon = Credentials(0, os.getegid(), tuple(os.getgroups()))
    threads = set()

    def has_right_credentials(_):
        threads.add(threading.get_ident())
        time.sleep(0.01)
        with acting_as(None):
            returns_to_daemon = is_acting_as(daemon)
        return returns_to_daemon and is_acting_as(client)

    assert all(side_by_side_as(client, has_right_credentials, range(100)))
    assert len(threads) > 1
    assert is_acting_as(daemon)


# The cache of user names.


DEADLINE_S = 10.0


class Directory:
    """A fake directory service whose replies the test controls."""

    def __init__(self) -> None:
        self.names: dict[int, str] = {}
        self.asked: list[int] = []
        self.hanging: dict[int, threading.Event] = {}

    def getpwuid(self, uid: int) -> pwd.struct_passwd:
        self.asked.append(uid)
        if uid in self.hanging:
            assert self.hanging[uid].wait(DEADLINE_S)
        name = self.names[uid]  # raises KeyError, like pwd
        return pwd.struct_passwd((name, "x", uid, uid, "", "/", "/bin/sh"))


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[Directory]:
    directory = Directory()
    monkeypatch.setattr(pwd, "getpwuid", directory.getpwuid)
    yield directory
    for hanging in directory.hanging.values():
        hanging.set()


async def events(names: UserNames, uid: int) -> str:
    name: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    await asyncio.sleep(0)  # yield to the loop whether or not the name is cached
    names.resolve(uid, name.set_result)
    return await asyncio.wait_for(name, DEADLINE_S)


async def test_a_slow_lookup_blocks_no_other_user(directory: Directory) -> None:
    directory.names = {1: "ann", 2: "ben"}
    directory.hanging[1] = threading.Event()
    names = UserNames()
    late = [asyncio.create_task(events(names, 1)) for _ in range(3)]
    await asyncio.sleep(0)

    assert await events(names, 2) == "ben"
    assert not any(task.done() for task in late)
    directory.hanging[1].set()
    assert await asyncio.gather(*late) == ["ann"] * 3
    assert sorted(directory.asked) == [1, 2], "once for all who wait"


async def test_a_cached_name_is_returned_immediately(directory: Directory) -> None:
    directory.names = {1: "ann"}
    names = UserNames()
    await events(names, 1)
    received: list[str] = []

    names.resolve(1, received.append)

    assert received == ["ann"]
    assert directory.asked == [1]


async def test_a_cached_name_expires(directory: Directory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "NAME_KEPT_S", 0.0)
    directory.names = {1: "ann"}
    names = UserNames()
    assert await events(names, 1) == "ann"
    directory.names[1] = "anna"
    async with asyncio.timeout(DEADLINE_S):
        while await events(names, 1) != "anna":
            pass


async def test_a_failed_lookup_is_not_cached(directory: Directory) -> None:
    names = UserNames()
    assert await events(names, 1) == "1"
    directory.names[1] = "ann"
    async with asyncio.timeout(DEADLINE_S):
        while await events(names, 1) != "ann":
            pass


async def test_the_cache_is_bounded(directory: Directory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "NAMES_MAX", 2)
    directory.names = {uid: f"user{uid}" for uid in range(3)}
    names = UserNames()
    for uid in (0, 1, 2, 2, 1, 0):
        assert await events(names, uid) == f"user{uid}"
    assert directory.asked == [0, 1, 2, 0]


async def test_no_listener_is_called_after_close(directory: Directory) -> None:
    directory.names = {1: "ann"}
    directory.hanging[1] = threading.Event()
    names = UserNames()
    received: list[str] = []
    names.resolve(1, received.append)
    names.close()
    directory.hanging[1].set()
    await events(names, 1)
    assert received == []
