"""The daemon's part in ``cp``: write slots, and replicas of written files."""

from __future__ import annotations

import asyncio
import itertools
import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.client import slot as write_slot
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.local_socket import Connection, parse_answer
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.engine.config import load
from swarmcache.engine.daemon.credentials import ClientFile
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.local.ipc import LocalServer
from swarmcache.engine.daemon.sources.examiner import SourceExaminer
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import (
    AddReplica,
    AnswerNoSlot,
    AnswerSlot,
    NodeEvent,
    ReplicaNotAdded,
    ReplicaOffered,
    RequestGone,
    WriteWanted,
)
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.wire import local as protocol
from swarmcache.engine.wire.local import Answer, End, Failed, OfferReplica, Working, encode_request
from swarmcache.system.clock import now_s
from swarmcache.writeback.copy import CopyProgress, copy_files
from swarmcache.writeback.daemon.write import WriteHandler
from testbed.box import wait_until
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import ME, open_cache
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons, LocalNode
from tests.support.loop_disks import loop_disk
from tests.support.scripted_daemon import HELLO

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


class Node:
    """A node whose file server has one slot."""

    def __init__(self, directory: Path, local: LocalDaemons) -> None:
        self.server = directory / "server"
        self.server.mkdir()
        self.names = (f"name{number}" for number in itertools.count())
        self.settings = f'[file_servers.nfs]\npaths = ["{self.server}"]\nslots_max = 1\n'
        self.local = local
        local.start_tracker(self.settings)
        self.daemon = local.start_daemon("one", self.settings)

    @contextmanager
    def slot(self) -> Iterator[HeldSlot]:
        """A client that has requested a slot."""
        fd = os.open(self.server, os.O_PATH)
        with BaseClient(os.fsencode(self.daemon.socket)) as client:
            slot = HeldSlot(client.connections, fd)
            slot.begin()
            try:
                yield slot
            finally:
                slot.close()
                os.close(fd)

    def new_directory(self) -> Path:
        """A new directory on the file server."""
        directory = self.server / next(self.names)
        directory.mkdir()
        return directory

    def used(self) -> int:
        """The slots in use, according to the tracker."""
        return len(self.leases())

    def leases(self) -> list[int]:
        """The ids of the active leases."""
        (server,) = self.daemon.status()["cluster"]["file_servers"]
        return [lease["lease_id"] for lease in server["leases"]]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    directory = tmp_path_factory.mktemp("node")
    with LocalDaemons(directory) as local:
        yield Node(directory, local)


@pytest.fixture
def mortal(tmp_path: Path) -> Iterator[Node]:
    """A node whose daemon and tracker the test may stop."""
    with LocalDaemons(tmp_path) as local:
        yield Node(tmp_path, local)


def nothing() -> None:
    """A callback for ``HeldSlot.wait``."""


# --- slots ---------------------------------------------------------------------------------------


def test_a_slot_is_exclusive_until_it_is_closed(node: Node) -> None:
    with node.slot() as first:
        first.wait(nothing)
        with node.slot() as second:
            events = []
            waiting = threading.Thread(target=second.wait, args=(lambda: events.append("to wait"),))
            waiting.start()
            wait_until(lambda: events, PATIENCE_S, "the second one to learn that it waits")
            assert waiting.is_alive()

            first.close()
            waiting.join()

            assert (second.reason, second.file_server) == ("", "nfs")
    wait_until(lambda: node.used() == 0, PATIENCE_S, "the slot to be free")


def is_granted(slot: HeldSlot) -> bool:
    return now_s() < slot._until_s


def test_a_grant_is_renewed_while_the_client_acknowledges(node: Node) -> None:
    with node.slot() as slot:
        slot.wait(nothing)
        promised_s = slot._until_s

        wait_until(lambda: slot._until_s > promised_s + 2.0, PATIENCE_S, "two renewals")


def test_a_stopped_client_loses_its_slot_when_its_grant_expires(node: Node, tmp_path: Path) -> None:
    endless, directory = tmp_path / "endless", node.new_directory()
    endless.touch()
    os.truncate(endless, 1 << 40)
    stopped = subprocess.Popen(
        [*COMMAND, "cp", f"--socket={node.daemon.socket}", endless, directory], env={}
    )
    try:
        wait_until(lambda: list(directory.iterdir()), PATIENCE_S, "the copy to begin")
        stopped.send_signal(signal.SIGSTOP)
        (beside,) = directory.iterdir()
        with node.slot() as slot:
            slot.wait(nothing)
            assert slot.reason == ""
            written, leases = beside.stat().st_size, node.leases()

            stopped.send_signal(signal.SIGCONT)
            promised_s = slot._until_s
            wait_until(lambda: slot._until_s > promised_s + 1.0, PATIENCE_S, "some time to pass")
            grown_bytes = beside.stat().st_size - written
            if node.leases() == leases:  # or else this machine is too busy to keep a slot
                assert grown_bytes <= MIB, "the piece that was on its way, and no more"
        wait_until(lambda: beside.stat().st_size > written + 8 * MIB, PATIENCE_S, "it to go on")
    finally:
        stopped.kill()
        stopped.wait()


def test_writers_continue_after_a_daemon_restart(
    mortal: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_slot, "RESTART_WAIT_S", PATIENCE_S)  # this machine may be busy
    with mortal.slot() as slot:
        slot.wait(nothing)
        mortal.daemon.kill()
        mortal.daemon = mortal.local.start_daemon("one", mortal.settings)

        wait_until(lambda: mortal.used() == 1 and is_granted(slot), PATIENCE_S, "a new promise")
        assert slot.reason == ""


def test_losing_the_tracker_does_not_block_writers(mortal: Node, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(4 * MIB))
    assert mortal.local.tracker is not None
    tracker = mortal.local.tracker

    def end_it(progress: CopyProgress) -> None:
        if progress.done_bytes and tracker.process.poll() is None:
            tracker.kill()

    with BaseClient(os.fsencode(mortal.daemon.socket)) as client:
        (outcome,) = copy_files(
            client, [os.fsencode(source)], os.fsencode(mortal.server), on_progress=end_it
        )

    assert (outcome.error, outcome.not_registered) == ("", "")
    assert (mortal.server / "source").read_bytes() == source.read_bytes()


def made(examiner: SourceExaminer, submit, cache=None):
    """The context of a write handler, and the function that takes its requests."""
    context = a_context(submit, examiner=examiner, cache=cache)
    handler, dispatcher = (
        WriteHandler(context, FileTransfers(context, io=None)),
        Dispatcher(context.spawn),
    )
    dispatcher.route(protocol.WriteSlot, handler.request_slot)
    dispatcher.route_async(OfferReplica, handler.add_replica)
    return context, dispatcher.dispatch


@contextmanager
def writing(path: Path, events: asyncio.Queue[NodeEvent]) -> Iterator[tuple[Any, LocalServer]]:
    """A write handler's context and socket. The test plays the state machine."""
    examiner = SourceExaminer(load({}, {}, Path("/dev/null")))
    context, dispatch = made(examiner, events.put_nowait)
    yield context, LocalServer(path, dispatch)
    examiner.close()


async def test_one_write_or_offer_at_a_time_on_a_connection(tmp_path: Path) -> None:
    """Each request keeps file descriptors open in the daemon."""
    events: asyncio.Queue[NodeEvent] = asyncio.Queue()
    slot, offer = b'{"op":"write_slot"}\n', encode_request(OfferReplica(bytes(32)))
    (tmp_path / "empty").touch()
    directory, empty = os.open(tmp_path, os.O_PATH), os.open(tmp_path / "empty", os.O_RDWR)
    path = tmp_path / "run/daemon.sock"
    with writing(path, events) as (context, server), socket.socket(socket.AF_UNIX) as client:
        client.connect(os.fspath(path))
        client.sendall(HELLO)
        reader, writer = await asyncio.open_unix_connection(sock=client.dup())

        async def answer() -> Any:
            return parse_answer(await asyncio.wait_for(reader.readline(), PATIENCE_S))

        socket.send_fds(client, [slot + slot], [directory, directory])
        assert (await answer())["reason"] == "one request at a time on a connection"
        wanted = await asyncio.wait_for(events.get(), PATIENCE_S)
        assert isinstance(wanted, WriteWanted)
        context.pending.deliver(AnswerNoSlot(wanted.request, "there is none"))
        assert (await answer())["answer"] == "no_slot"

        socket.send_fds(client, [offer + offer + slot], [*[empty] * 4, directory])
        answers = [(await answer())["answer"] for _ in range(3)]
        assert answers == ["failed", "failed", "end"]

        socket.send_fds(client, [slot], [directory])
        assert isinstance(await asyncio.wait_for(events.get(), PATIENCE_S), WriteWanted)
        assert events.empty()
        writer.close()
        server.close()
    os.close(directory)
    os.close(empty)


@pytest.mark.parametrize("client_leaves", [True, False])
async def test_a_slot_outlives_a_connection_that_the_daemon_closed(
    tmp_path: Path, client_leaves: bool
) -> None:
    """The client may still be writing until its grant expires."""
    events: asyncio.Queue[NodeEvent] = asyncio.Queue()
    path = tmp_path / "run/daemon.sock"
    with writing(path, events) as (context, server), socket.socket(socket.AF_UNIX) as client:
        client.connect(os.fspath(path))
        client.sendall(HELLO)
        fd = os.open(tmp_path, os.O_PATH)
        socket.send_fds(client, [b'{"op":"write_slot"}\n'], [fd])
        os.close(fd)
        wanted = await asyncio.wait_for(events.get(), PATIENCE_S)
        assert isinstance(wanted, WriteWanted)
        until_s = now_s() + 0.2
        context.pending.deliver(AnswerSlot(wanted.request, until_s))
        if client_leaves:
            client.close()
        else:
            server.close()

        gone = await asyncio.wait_for(events.get(), PATIENCE_S)

        assert gone == RequestGone(wanted.request)
        assert client_leaves or now_s() >= until_s + WRITE_OVERRUN_S
    if client_leaves:
        server.close()


# --- replicas ------------------------------------------------------------------------------------


def offer(
    daemon: LocalNode, file: Path, copy: Path, *, digest: bytes | None = None, how: int = os.O_RDWR
) -> dict[str, Any]:
    """Offer a replica, and return the daemon's answer."""
    fds = [os.open(file, how), os.open(copy, os.O_RDONLY)]
    connection = Connection(os.fsencode(daemon.socket))
    try:
        line = encode_request(OfferReplica(digest or blake3(copy.read_bytes()).digest()))
        connection.send(line, *fds)
        arrival = select.poll()
        arrival.register(connection.fileno(), select.POLLIN)
        while True:
            assert arrival.poll(PATIENCE_S * 1000)
            for each in map(parse_answer, connection.receive()):
                if each["answer"] != "working":
                    return each
    finally:
        connection.close()
        for fd in fds:
            os.close(fd)


def test_only_a_writer_of_a_file_may_offer_its_replica(node: Node, tmp_path: Path) -> None:
    file, copy = node.new_directory() / "file", tmp_path / "copy"
    file.write_bytes(b"the truth")
    copy.write_bytes(b"not at all"[:9])
    shorter = tmp_path / "shorter"
    shorter.write_bytes(b"short")

    read_only = offer(node.daemon, file, copy, how=os.O_RDONLY)
    write_only = offer(node.daemon, file, copy, how=os.O_WRONLY)
    append_only = offer(node.daemon, file, copy, how=os.O_RDWR | os.O_APPEND)
    wrong_digest = offer(node.daemon, file, copy, digest=blake3(b"the truth").digest())
    wrong_size = offer(node.daemon, file, shorter)
    directory = offer(node.daemon, file, tmp_path, digest=b"d" * 32)

    answers = (read_only, write_only, append_only, wrong_digest, wrong_size, directory)
    assert [answer["reason"] for answer in answers] == [
        "the file is not open for reading and writing",
        "the file is not open for reading and writing",
        "the file is not open for reading and writing",
        "the copy no longer has the bytes that were written",
        "the copy is not a regular file of the same size",
        "the copy is not a regular file of the same size",
    ]
    assert node.daemon.listed() == []
    (cached,) = node.daemon.get(file)
    assert Path(os.fsdecode(cached)).read_bytes() == b"the truth"


def test_a_valid_offer_replaces_a_stale_replica(node: Node, tmp_path: Path) -> None:
    """Other bytes with the same size and mtime, as after ``cp --preserve``."""
    file, copy = node.new_directory() / "file", tmp_path / "copy"
    file.write_bytes(b"before")
    os.utime(file, (1, 1))
    (cached,) = node.daemon.get(file)
    for path in (file, copy):
        path.write_bytes(b"after!")
        os.utime(path, (1, 1))

    assert offer(node.daemon, file, copy)["answer"] == "end"
    assert offer(node.daemon, file, copy)["answer"] == "end", "there already"

    assert node.daemon.get(file) == [cached]
    assert Path(os.fsdecode(cached)).read_bytes() == b"after!"


class Offering:
    """A fake connection of a given user that collects the final answers."""

    def __init__(self, uid: int) -> None:
        self.user = User(uid, f"user{uid}")
        self.credentials = None
        self.answers: asyncio.Queue[Answer] = asyncio.Queue()

    request = None
    on_closed: ClassVar = {}

    def finish(self, answer: Answer) -> None:
        self.send(answer)

    def share(self, fd: int) -> ClientFile:
        return ClientFile(fd, os.close, self.credentials)

    def send(self, answer: Answer) -> None:
        if not isinstance(answer, Working):
            self.answers.put_nowait(answer)


async def test_hung_copies_block_only_their_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client may offer a copy on its own file system, whose reads never return."""
    path, hangs, may_end = tmp_path / "file", threading.Semaphore(0), threading.Event()
    path.write_bytes(b"12345")
    hung = blake3(b"hung").digest()

    def compare(_cache: Cache, _version_id: bytes, digest: bytes) -> bool:
        if digest == hung:
            hangs.release()
            assert may_end.wait(PATIENCE_S)
        return True

    class Full:
        def lookup(self, version: FileVersion, user: User) -> str:
            return "/cached"

    monkeypatch.setattr("swarmcache.writeback.daemon.write.is_replica", compare)
    examiner = SourceExaminer(load({}, {}, Path("/dev/null")))
    _, dispatch = made(examiner, None, Full())

    def offer(client: Offering, digest: bytes) -> None:
        fds = [os.open(path, os.O_RDWR), os.open(path, os.O_RDONLY)]
        dispatch(client, OfferReplica(digest), fds)

    hanging = [Offering(uid) for uid in range(1001, 1017) for _ in range(2)]
    for client in hanging:
        offer(client, hung)
    for _ in range(16):
        assert await asyncio.to_thread(hangs.acquire, timeout=PATIENCE_S)
    other = Offering(1017)
    offer(other, blake3(b"12345").digest())
    assert isinstance(await asyncio.wait_for(other.answers.get(), PATIENCE_S), End)
    assert not hangs.acquire(blocking=False), "of each user one at a time"
    assert all(client.answers.empty() for client in hanging)

    may_end.set()
    for client in hanging:
        assert isinstance(await asyncio.wait_for(client.answers.get(), PATIENCE_S), End)
    examiner.close()


async def test_a_hung_copy_is_abandoned(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other requests wait for the replica, and the user's next offer waits for the thread."""
    monkeypatch.setattr("swarmcache.writeback.daemon.write.READ_MAX_S", 0.05)
    monkeypatch.setattr("swarmcache.writeback.daemon.write.HANG_CHECK_S", 0.02)
    paths = [root.parent / "hangs", root.parent / "waits"]
    for path in paths:
        path.write_bytes(b"12345")
    hanging, may_end, read = paths[0].stat().st_ino, threading.Event(), os.preadv
    digest = blake3(b"12345").digest()

    def preadv(fd: int, buffers: list[memoryview], offset: int) -> int:
        if os.fstat(fd).st_ino == hanging:
            assert may_end.wait(PATIENCE_S)
        return read(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    events: asyncio.Queue[NodeEvent] = asyncio.Queue()
    cache = Cache([open_cache(root)])
    examiner = SourceExaminer(load({}, {}, Path("/dev/null")))
    context, dispatch = made(examiner, events.put_nowait, cache)
    clients = [Offering(1001), Offering(1001)]
    for client, path in zip(clients, paths, strict=True):
        fds = [os.open(path, os.O_RDWR), os.open(path, os.O_RDONLY)]
        dispatch(client, OfferReplica(digest), fds)
        offered = await asyncio.wait_for(events.get(), PATIENCE_S)
        assert isinstance(offered, ReplicaOffered)
        context.pending.deliver(AddReplica(offered.request, offered.version_id))

    ended = [await asyncio.wait_for(events.get(), PATIENCE_S) for _ in clients]

    assert [type(event) for event in ended] == [ReplicaNotAdded, ReplicaNotAdded]
    for client in clients:
        answer = await asyncio.wait_for(client.answers.get(), PATIENCE_S)
        assert isinstance(answer, Failed) and "could not be read for" in answer.reason
    fd = os.open(paths[0], os.O_RDONLY)
    version = examiner.examine(fd).version
    os.close(fd)
    again = cache.begin(version, CHUNK_SIZE_MIN_BYTES)
    may_end.set()
    await asyncio.to_thread(context.threads.copy.close)
    again.write_chunk(0, b"12345", digest)
    again.publish([ME])
    assert list(cache.replicas()) == [version.version_id]
    context.threads.close()
    examiner.close()
    cache.close()


async def test_an_offer_without_a_thread_is_rejected_and_its_files_are_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    path = tmp_path / "file"
    path.write_bytes(b"12345")
    examiner = SourceExaminer(load({}, {}, Path("/dev/null")))
    _, dispatch = made(examiner, None)
    client = Offering(1001)
    fds = [os.open(path, os.O_RDWR), os.open(path, os.O_RDONLY)]

    dispatch(client, OfferReplica(b"d" * 32), fds)

    answer = await asyncio.wait_for(client.answers.get(), PATIENCE_S)
    assert isinstance(answer, Failed) and "can't start new thread" in answer.reason
    for fd in fds:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(fd)
    examiner.close()


@pytest.mark.box
def test_a_reflinked_replica_takes_no_extra_space(tmp_path: Path) -> None:
    with loop_disk(tmp_path, "xfs", size_mib=320) as disk, LocalDaemons(tmp_path) as local:
        node = local.start_daemon("one", cache_dir=disk.path / "cache")
        source, target = disk.path / "source", tmp_path / "target"
        source.write_bytes(os.urandom(64 * MIB))
        os.sync()
        free_before = disk.free_bytes

        assert node.run("cp", source, target).returncode == 0

        (cached,) = node.get(target)
        assert Path(os.fsdecode(cached)).read_bytes() == source.read_bytes()
        os.sync()
        assert free_before - disk.free_bytes < 8 * MIB
        source.write_bytes(b"others")
        assert Path(os.fsdecode(cached)).read_bytes() == target.read_bytes()
