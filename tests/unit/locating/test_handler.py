"""Locate requests do not block other users and leak no file descriptors."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.sources.examiner import SourceFile
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import (
    LOCATIONS_FILES_MAX,
    AboutPlaces,
    Answer,
    CopyPath,
    CopyPathOf,
    End,
    Failed,
    Locations,
    LocationsOf,
)
from swarmcache.errors import SourceUnreadable
from swarmcache.locating.handler import THREADS_PER_USER_MAX, LocateHandler
from tests.support.daemon_context import a_context
from tests.support.descriptors import open_descriptors, opened_since

DEADLINE_S = 20.0


class Connection:
    """A fake connection of a given user."""

    def __init__(self, uid: int) -> None:
        self.user = User(uid, f"user{uid}")
        self.credentials = None
        self.is_open = True
        self.request = None
        self.on_closed: dict[object, Callable[[], object]] = {}
        self.answered = asyncio.Event()
        self.answers: list[Answer] = []

    def send(self, *answers: Answer) -> None:
        self.answers += answers
        if self.is_open and any(isinstance(a, End | Failed | CopyPath) for a in answers):
            self.answered.set()

    def finish(self, *answers: Answer) -> None:
        self.request = None
        self.send(*answers)

    def close_files(self, fds: list[int]) -> None:
        for fd in fds:
            os.close(fd)

    def close(self) -> None:
        self.is_open = False
        for callback in list(self.on_closed.values()):
            callback()


class Daemon:
    """A locate handler whose file server hangs for the files of user 1."""

    def __init__(self) -> None:
        self.may_look = threading.Event()
        self.many_look = asyncio.Event()
        self.looking = self.looking_peak = 0
        self._loop = asyncio.get_running_loop()
        self.hangs: set[int] = set()
        self.tasks: set[asyncio.Task[None]] = set()
        self._lock = threading.Lock()
        context = a_context(spawn=self._spawn, cache=self, examiner=self, pending=self)
        handler = LocateHandler(context)
        handler.own_places = self.places
        self.dispatcher = Dispatcher(self._spawn)
        self.dispatcher.route_async(AboutPlaces, handler.handle)

    @property
    def trees(self):
        return self

    def pack_of(self, version, user):
        return None

    def mount_of(self, fd: int) -> bytes:
        return b"/nfs"

    def examine(self, fd: int, client: object) -> SourceFile:
        if fd in self.hangs:
            with self._lock:
                self.looking += 1
                self.looking_peak = max(self.looking, self.looking_peak)
                if self.looking == THREADS_PER_USER_MAX:
                    self._loop.call_soon_threadsafe(self.many_look.set)
            self.may_look.wait(DEADLINE_S)
            with self._lock:
                self.looking -= 1
        if os.readlink(f"/proc/self/fd/{fd}") == "/dev/null":
            raise SourceUnreadable("not a regular file")
        return SourceFile(FileVersion(b"/nfs/file", 5, 1), "fs")

    def user_path(self, version: FileVersion, user: User) -> str:
        return f"/cache/{user.name}{version.path.decode()}"

    async def places(self, user: str, version_ids: list[bytes]) -> list[None]:
        return [None for _ in version_ids]

    async def holders(self, version_ids: list[bytes], nodes_max: int) -> tuple[None, str]:
        return None, "no tracker"

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return task

    def take(self, connection: Connection, request: LocationsOf | CopyPathOf, *fds: int) -> None:
        self.dispatcher.dispatch(connection, request, list(fds))

    async def ended(self) -> None:
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*self.tasks, return_exceptions=True)


def opened(path: Path | str, count: int) -> list[int]:
    return [os.open(path, os.O_RDONLY) for _ in range(count)]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "file"
    path.write_bytes(b"12345")
    return path


async def test_hung_files_block_only_their_user(file: Path) -> None:
    daemon = Daemon()
    before = open_descriptors()
    hanging = [Connection(1) for _ in range(3)]
    for connection in hanging:
        fds = opened(file, LOCATIONS_FILES_MAX)
        daemon.hangs |= set(fds)
        daemon.take(connection, LocationsOf(LOCATIONS_FILES_MAX), *fds)
    gone = hanging.pop()
    other = Connection(2)
    async with asyncio.timeout(DEADLINE_S):
        await daemon.many_look.wait()
        daemon.take(other, CopyPathOf(b"/any"), *opened(file, 1))
        await other.answered.wait()
        gone.close()
        daemon.may_look.set()
        for connection in hanging:
            await connection.answered.wait()
    await daemon.ended()

    assert other.answers == [CopyPath(b"/cache/user2/nfs/file")]
    assert daemon.looking_peak == THREADS_PER_USER_MAX
    assert all(len(each.answers) == LOCATIONS_FILES_MAX + 1 for each in hanging)
    assert not opened_since(before)


async def test_answers_are_in_the_order_of_the_descriptors(file: Path) -> None:
    daemon, connection, before = Daemon(), Connection(1), open_descriptors()
    fds = [*opened("/dev/null", 1), *opened(file, 2), *opened("/dev/null", 1)]
    daemon.take(connection, LocationsOf(4), *fds)
    await daemon.ended()
    unreadable, found = Locations(reason="not a regular file"), Locations(b"/nfs/file", 5)
    found.reason = "no tracker"
    assert connection.answers == [unreadable, found, found, unreadable, End()]
    daemon.take(connection, CopyPathOf(b"/any"), *opened("/dev/null", 1))
    await daemon.ended()
    assert connection.answers[-1] == Failed("not a regular file")
    assert not opened_since(before)


async def test_a_second_request_before_the_answer_is_rejected(file: Path) -> None:
    daemon, connection, before = Daemon(), Connection(1), open_descriptors()
    daemon.take(connection, LocationsOf(1), *opened(file, 1))
    daemon.take(connection, LocationsOf(2), *opened(file, 2))
    assert connection.answers == [Failed("one request at a time on a connection")]
    await daemon.ended()
    assert isinstance(connection.answers[-1], End)
    assert not opened_since(before)
