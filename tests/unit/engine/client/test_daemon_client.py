"""The client on a real UNIX socket: how it validates replies and handles failures."""

from __future__ import annotations

import base64
import math
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType, FunctionType
from typing import Any

import msgspec
import pytest

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES
from swarmcache.engine.client import daemon_client as client_module
from swarmcache.engine.client import holds as held
from swarmcache.engine.client import local_socket
from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files import exchanges, messages
from swarmcache.engine.client.files.exchanges import REQUESTS_MAX, Exchanges
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.local_socket import Connection, Connections
from swarmcache.engine.wire.directories import Fallback
from swarmcache.engine.wire.local import Answer as DaemonAnswer
from swarmcache.engine.wire.local import (
    Cached,
    Failed,
    Get,
    NodeStatus,
    Original,
    StatusOf,
    encode_answer,
)
from swarmcache.engine.wire.local import Progress as DaemonProgress
from swarmcache.errors import DaemonRefused, DaemonUnavailable
from testbed.box import wait_until
from tests.support.descriptors import has_open, open_descriptors, opened_since
from tests.support.disk_helpers import as_stranger, needs_root
from tests.support.no_threads import refuse_call_threads
from tests.support.scripted_daemon import HANG_UP, Asked, EndingDaemons, ScriptedDaemon, caching_in

as_root = pytest.mark.as_root


@pytest.fixture
def run_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "run"
    directory.mkdir(mode=0o700)
    return directory


@pytest.fixture
def source(tmp_path: Path) -> Path:
    file = tmp_path / "source"
    file.write_bytes(b"content of the source")
    return file


@pytest.fixture
def daemon(run_dir: Path, tmp_path: Path) -> Iterator[ScriptedDaemon]:
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        yield daemon


def get(daemon: ScriptedDaemon, path: Path | str | bytes, timeout_s: float | None = None) -> Answer:
    with BaseClient(bytes(daemon.path)) as client:
        return client.get(path, timeout_s)


def held_copy(answers: Iterable[DaemonAnswer | bytes]) -> list[DaemonAnswer]:
    """Return the reply to a successful hold request."""
    (cached,) = answers
    assert isinstance(cached, Cached)
    return [msgspec.structs.replace(cached, held=True)]


# --- what is answered ----------------------------------------------------------------------------


def test_the_answer_is_the_path_of_a_copy_made_through_the_descriptor(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path
) -> None:
    answer = get(daemon, source)

    assert answer.cached and not answer.hit and answer.usable
    assert answer.path == f"{tmp_path}/cache/user{source}"
    assert Path(answer.path).read_bytes() == source.read_bytes()
    assert answer.from_peers_bytes == answer.size_bytes == len(source.read_bytes())
    assert daemon.asked[0].content == source.read_bytes()


def test_the_second_answer_is_a_hit_over_the_same_connection(
    daemon: ScriptedDaemon, source: Path
) -> None:
    with BaseClient(bytes(daemon.path)) as client:
        first, second = client.get(source), client.get(str(source))

    assert (first.hit, second.hit) == (False, True)
    assert first.path == second.path
    assert daemon.connections == 1


@pytest.mark.parametrize(
    "name",
    [
        b"with space",
        b"with\nnewline",
        b"not-\xff\xfe-utf8",
        b"x" * 255,
        b"-leading-dash",
        b'quote"backslash\\',
        b"\xc3\xa4\xc3\xb6",
    ],
)
def test_any_name_is_passed_on_byte_by_byte(
    daemon: ScriptedDaemon, tmp_path: Path, name: bytes
) -> None:
    path = bytes(tmp_path) + b"/" + name
    Path(os.fsdecode(path)).write_bytes(b"1")

    answer = get(daemon, path)

    assert daemon.asked[0].path == path
    assert os.fsencode(answer.path).endswith(path)
    assert answer.cached


def test_the_daemon_receives_the_real_path(
    daemon: ScriptedDaemon, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (source.parent / "link").symlink_to(source)
    monkeypatch.chdir(source.parent)

    for path in ("link", "./source", str(source.parent / "run" / ".." / "source")):
        get(daemon, path)

    assert [asked.path for asked in daemon.asked] == [bytes(source)] * 3


def test_an_empty_file_is_cached_like_any_other(daemon: ScriptedDaemon, tmp_path: Path) -> None:
    (tmp_path / "empty").touch()

    assert get(daemon, tmp_path / "empty").cached


def test_progress_is_reported_during_the_transfer(run_dir: Path, source: Path) -> None:
    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        yield DaemonProgress(21, 8, 4, 2, peers=3, waiting_for="a slot")
        yield Original("later")

    seen: list[Progress] = []
    with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        client.get(source, on_progress=seen.append)

    (progress,) = seen
    assert (progress.size_bytes, progress.from_peers_bytes) == (21, 8)
    assert (progress.from_file_server_bytes, progress.recovered_bytes) == (4, 2)
    assert (progress.peers, progress.waiting_for, progress.index) == (3, "a slot", 0)


def test_the_last_progress_report_is_complete(run_dir: Path, tmp_path: Path, source: Path) -> None:
    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        yield DaemonProgress(21, 8, 4, 2, peers=3, waiting_for="a slot")
        yield from caching_in(tmp_path / "cache")(asked)

    seen: list[tuple[int, int, int, str]] = []
    with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        client.get(
            source,
            on_progress=lambda p: seen.append(
                (p.from_peers_bytes, p.from_file_server_bytes, p.recovered_bytes, p.waiting_for)
            ),
        )

    assert seen == [(8, 4, 2, "a slot"), (21, 0, 0, "")]


def test_answers_keep_the_request_order(run_dir: Path, tmp_path: Path) -> None:
    """The first request is answered last, and no more than the limit are in flight."""
    paths = [tmp_path / f"file-{number}" for number in range(3 * REQUESTS_MAX)]
    for path in paths:
        path.write_text(path.name)
    others = threading.Semaphore(0)
    cache = caching_in(tmp_path / "cache")
    in_flight: set[bytes] = set()
    at_once: list[int] = []

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        in_flight.add(asked.path)
        at_once.append(len(in_flight))
        if asked.path == bytes(paths[0]):
            for _ in paths[1:]:
                assert others.acquire(timeout=10)
        else:
            others.release()
        in_flight.remove(asked.path)
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        answers = list(client.get_all([bytes(path) for path in paths]))

    assert [Path(answer.path).read_text() for answer in answers] == [path.name for path in paths]
    assert max(at_once) <= REQUESTS_MAX <= daemon.connections


def test_many_threads_share_a_client(daemon: ScriptedDaemon, tmp_path: Path) -> None:
    paths = [tmp_path / f"file-{number}" for number in range(8)]
    for path in paths:
        path.write_text(path.name)
    wrong: list[Answer] = []

    def get_often(client: BaseClient, path: Path) -> None:
        answers = [client.get(path) for _ in range(20)]
        wrong.extend(a for a in answers if not a.cached or Path(a.path).read_text() != path.name)

    with BaseClient(bytes(daemon.path)) as client:
        threads = [threading.Thread(target=get_often, args=(client, path)) for path in paths]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    assert wrong == []
    assert len(daemon.asked) == 160


def test_the_pool_keeps_few_connections(run_dir: Path, tmp_path: Path) -> None:
    """Otherwise a few dozen data loader workers would use all of their user's connections."""
    files = [tmp_path / f"file-{number}" for number in range(REQUESTS_MAX)]
    for file in files:
        file.write_bytes(b"CONTENT")
    cache = caching_in(tmp_path / "cache")
    all_asked = threading.Barrier(len(files), timeout=10)

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        all_asked.wait()
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        assert all(each.cached for each in client.get_many(files))
        wait_until(lambda: daemon.open_connections <= 2, 10, "the others to be closed")


def test_a_forked_child_takes_a_connection_of_its_own(daemon: ScriptedDaemon, source: Path) -> None:
    with BaseClient(bytes(daemon.path)) as client:
        client.get(source)
        child = os.fork()
        if child == 0:
            os._exit(0 if client.get(source).hit else 1)
        _, status = os.waitpid(child, 0)
        hit_of_parent = client.get(source).hit

    assert os.waitstatus_to_exitcode(status) == 0
    assert hit_of_parent
    assert [asked.connection for asked in daemon.asked] == [1, 2, 1]


def test_no_thread_of_a_forked_child_takes_a_connection_of_its_parent(
    daemon: ScriptedDaemon,
) -> None:
    connections = Connections(bytes(daemon.path))
    reused = []

    class Inherited(Connection):
        def close(self) -> None:  # another thread sends a request at this moment
            super().close()
            connection, was_idle = connections.send(b"")
            reused.append(was_idle)
            connection.close()

    connections.give_back(connections.connect())
    connections.give_back(Inherited(bytes(daemon.path)))
    connections._pid = 0
    connections.send(b"")[0].close()

    assert reused == [False]


def test_a_late_reply_to_an_interrupted_hold_is_not_taken_for_the_next(
    run_dir: Path, tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "other"
    other.write_bytes(b"CONTENT OF THE OTHER.")
    cache = caching_in(tmp_path / "cache")
    asked_for_other = threading.Event()
    main = threading.get_ident()

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        if not isinstance(asked.request, Get):  # the end of a hold
            return []
        if asked.path == bytes(source):
            signal.pthread_kill(main, signal.SIGUSR1)
            asked_for_other.wait(1)
        else:
            asked_for_other.set()
        return held_copy(cache(asked))

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    former = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
            with pytest.raises(KeyboardInterrupt):
                client.hold(source)
            with client.hold(other) as held:
                assert Path(held).read_bytes() == b"CONTENT OF THE OTHER."
    finally:
        signal.signal(signal.SIGUSR1, former)


@pytest.mark.parametrize("calls", range(1, 9))
def test_an_interrupt_during_open_closes_the_source(source: Path, calls: int) -> None:
    """^C arrives during the nth system call, as is likely with a slow file server."""
    left = calls

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal left
        if event == "c_return" and frame.f_code.co_filename == open_source.__code__.co_filename:
            left -= 1
            if not left:
                raise KeyboardInterrupt

    sys.setprofile(profile)
    try:
        with pytest.raises(KeyboardInterrupt):
            open_source(bytes(source))
    finally:
        sys.setprofile(None)
    assert not has_open(source)


@pytest.mark.parametrize("function", [Connection.__init__, Connection.send, Connections.send])
def test_an_interrupt_during_connect_leaks_no_connection(
    run_dir: Path, function: FunctionType
) -> None:
    """^C arrives after a function returns and before its result is assigned."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "return":
            raise KeyboardInterrupt
        return trace if frame.f_code is function.__code__ else None

    with ScriptedDaemon(run_dir, lambda _: []) as daemon, BaseClient(bytes(daemon.path)) as client:
        former = sys.gettrace()
        sys.settrace(trace)
        try:
            with pytest.raises(KeyboardInterrupt):
                client.status()
        finally:
            sys.settrace(former)
        wait_until(lambda: daemon.open_connections == 0, 10, "the connection to be closed")


@pytest.mark.parametrize("lines", range(1, 8))
def test_an_interrupt_after_the_reply_raises_no_other_error(
    daemon: ScriptedDaemon, source: Path, lines: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """^C arrives n lines into the cleanup of the request."""
    refuse_call_threads(monkeypatch)
    left = lines

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if frame.f_code is not messages.InFlight.forget.__code__:
            return None
        if event == "line":
            left -= 1
            if not left:
                raise KeyboardInterrupt
        return trace

    with BaseClient(bytes(daemon.path)) as client:
        former = sys.gettrace()
        sys.settrace(trace)
        try:
            with pytest.raises(KeyboardInterrupt):
                client.get(source)
        finally:
            sys.settrace(former)
        wait_until(lambda: daemon.open_connections == 0, 10, "the connection to be closed")


def test_an_interrupted_hold_ends_no_other(run_dir: Path, tmp_path: Path, source: Path) -> None:
    """A notebook user interrupts a cell and keeps using the holds of an earlier one."""
    other = tmp_path / "other"
    other.write_bytes(b"CONTENT OF THE OTHER.")
    cache = caching_in(tmp_path / "cache")
    main = threading.get_ident()
    released = threading.Semaphore(0)

    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        if not isinstance(asked.request, Get):
            released.release()
            return []
        if asked.path == bytes(source):
            signal.pthread_kill(main, signal.SIGUSR1)
            return []
        return held_copy(cache(asked))

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    cache(Asked(Get(bytes(other)), other.read_bytes(), 0))
    former = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
            first, second = client.hold(other), client.hold(other)
            with pytest.raises(KeyboardInterrupt):
                client.hold(source)
            third = client.hold(other)
            for hold in (first, second, third):
                hold.release()
                assert released.acquire(timeout=10)
            wait_until(lambda: daemon.open_connections == 1, 10, "the first one to be closed")
    finally:
        signal.signal(signal.SIGUSR1, former)

    connections = [asked.connection for asked in daemon.asked]
    assert connections == [1, 1, 1, 2, 1, 1, 2]


def test_a_signal_handler_can_use_holds_while_a_hold_is_pending(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    """A job's SIGTERM handler saves its work, whatever the main thread is doing."""
    other = tmp_path / "other"
    other.write_bytes(b"CONTENT OF THE OTHER.")
    cache = caching_in(tmp_path / "cache")
    main = threading.get_ident()
    handled, released = threading.Event(), threading.Semaphore(0)

    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        if not isinstance(asked.request, Get):
            released.release()
            return []
        if asked.path == bytes(source):
            signal.pthread_kill(main, signal.SIGUSR1)
            assert handled.wait(10)
        return held_copy(cache(asked))

    def save(*_: object) -> None:
        earlier.release()
        with client.hold(other, strict=True) as held:
            assert Path(held).read_bytes() == b"CONTENT OF THE OTHER."
        handled.set()

    former = signal.signal(signal.SIGUSR1, save)
    try:
        with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
            earlier = client.hold(other, strict=True)
            with client.hold(source, strict=True):
                assert released.acquire(timeout=10) and released.acquire(timeout=10)
            assert released.acquire(timeout=10)
    finally:
        signal.signal(signal.SIGUSR1, former)


def test_no_descriptor_is_left_open(run_dir: Path, tmp_path: Path, source: Path) -> None:
    before = open_descriptors()
    with (
        ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        for path in (source, Path("/dev/null"), source / "nothing"):
            client.get(path)
        connected = opened_since(before)

    assert len(connected) == 3  # the listening socket and both ends of one connection
    assert not opened_since(before)


def test_open_waits_for_a_kernel_lease_on_the_source(daemon: ScriptedDaemon, source: Path) -> None:
    """Samba and the kernel's NFS server take leases on files that their clients cache."""
    program = (
        "import fcntl, os, signal, sys\n"
        "file = os.open(sys.argv[1], os.O_RDWR)\n"
        "def give_up(*_): fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)\n"
        "signal.signal(signal.SIGIO, give_up)\n"
        "fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)\n"
        "print(flush=True)\n"
        "sys.stdin.read()\n"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, source], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        assert get(daemon, source).cached


def test_a_hit_imports_no_slow_modules(daemon: ScriptedDaemon, source: Path) -> None:
    get(daemon, source)
    program = (
        "import sys; from swarmcache.engine.client.daemon_client import BaseClient as Client;"
        f"assert Client({str(daemon.path)!r}).get({str(source)!r}).hit;"
        "print(sorted({'msgspec', 'socket', 'typing', 'pathlib', 'tomllib'} & set(sys.modules)))"
    )

    found = subprocess.run(
        [sys.executable, "-S", "-c", program],
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(client_module.__file__).parents[3],
    )

    assert found.stdout.strip() == "[]"


# --- sources that cannot be cached ---------------------------------------------------------------


def test_a_special_file_is_refused_without_blocking(daemon: ScriptedDaemon, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(bytes(tmp_path / "socket"))
        names = [tmp_path / "fifo", tmp_path / "socket", Path("/dev/null")]
        answers = [get(daemon, name) for name in names]

    assert [answer.usable for answer in answers] == [False] * 3
    assert "neither a file nor a directory" in answers[0].reason
    assert daemon.asked == []


@pytest.mark.parametrize("name", ["nothing", "source/below-a-file", "loop", "", "a\0b", "y" * 256])
def test_a_missing_source_is_not_usable(
    daemon: ScriptedDaemon, source: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    (source.parent / "loop").symlink_to("loop")
    monkeypatch.chdir(source.parent)

    answer = get(daemon, name)

    assert not answer.usable and not answer.cached
    assert answer.reason
    assert daemon.asked == []


def test_an_empty_name_stays_one_and_does_not_become_the_current_directory(
    daemon: ScriptedDaemon,
) -> None:
    """An unset variable must give a path that fails to open."""
    assert get(daemon, "").path == ""


# --- daemons that fail ---------------------------------------------------------------------------


def assert_original(answer: Answer, source: Path, reason: str) -> None:
    assert not answer.cached
    assert answer.usable
    assert answer.path == str(source)
    assert reason in answer.reason


def test_without_a_daemon_the_answer_is_the_original(source: Path, run_dir: Path) -> None:
    with BaseClient(bytes(run_dir / "daemon.sock")) as client:
        answer = client.get(source)

    assert_original(answer, source, "no daemon answers")


def test_the_original_is_named_by_its_real_directory(source: Path, run_dir: Path) -> None:
    (source.parent / "link").symlink_to(source.parent)

    with BaseClient(bytes(run_dir / "daemon.sock")) as client:
        answer = client.get(source.parent / "link" / source.name)

    assert_original(answer, source, "no daemon answers")


def test_a_socket_left_by_a_dead_daemon_is_no_daemon(source: Path, run_dir: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(bytes(run_dir / "daemon.sock"))

    with BaseClient(bytes(run_dir / "daemon.sock")) as client:
        answer = client.get(source)

    assert_original(answer, source, "Connection refused")


def test_the_reason_of_the_daemon_is_passed_on(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [Original("the disk is full")]) as daemon:
        assert_original(get(daemon, source), source, "the disk is full")


def test_a_refused_request_gives_the_original(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [Failed("no such user")]) as daemon:
        assert_original(get(daemon, source), source, "no such user")


def test_a_daemon_that_dies_in_mid_request_gives_the_original(run_dir: Path, source: Path) -> None:
    answers: list[DaemonAnswer | bytes] = [DaemonProgress(21, 0, 0, 0, 0), HANG_UP]

    with ScriptedDaemon(run_dir, lambda _: answers) as daemon:
        assert_original(get(daemon, source), source, "went away")


def test_a_new_daemon_is_found_after_the_old_one_has_ended(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    with BaseClient(bytes(run_dir / "daemon.sock")) as client:
        with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as old:
            client.get(source)
        old.path.unlink()
        with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as new:
            answer = client.get(source)

    assert answer.hit
    assert len(new.asked) == 1


def test_a_pooled_connection_that_was_closed_is_replaced(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    """The daemon restarts just as the second request is sent."""
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        return [HANG_UP] if len(scripted.asked) == 2 else cache(asked)

    with ScriptedDaemon(run_dir, answer) as scripted, BaseClient(bytes(scripted.path)) as client:
        answers = [client.get(source) for _ in range(2)]

    assert [answer.cached for answer in answers] == [True, True]
    assert [asked.connection for asked in scripted.asked] == [1, 1, 2]


def test_a_request_that_the_daemon_has_read_is_not_retried(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [HANG_UP]) as daemon:
        assert_original(get(daemon, source), source, "went away")

    assert len(daemon.asked) == 1


def test_an_unread_request_is_sent_to_the_next_daemon(run_dir: Path, source: Path) -> None:
    with (
        EndingDaemons(run_dir / "daemon.sock", serving=2) as daemons,
        BaseClient(daemons.path) as client,
    ):
        assert_original(client.get(source), source, "the disk is full")


def test_a_daemon_that_reads_no_requests_is_detected_once_per_call(
    run_dir: Path, source: Path
) -> None:
    with EndingDaemons(run_dir / "daemon.sock") as daemons, BaseClient(daemons.path) as client:
        answers = client.get_many([source] * 500)

    for answer in answers:
        assert_original(answer, source, "ended before it read the request")
    assert daemons.connections <= exchanges.LOOK_UPS_MAX + 2 * REQUESTS_MAX


def test_a_daemon_that_exits_after_accept_is_replaced_by_the_next(
    run_dir: Path, tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon accepts the connection and exits before the client sends."""
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        connect = Connections.connect
        made: list[Connection] = []

        def connect_late(connections: Connections) -> Connection:
            connection = connect(connections)
            made.append(connection)
            if len(made) == 1:
                wait_until(lambda: daemon.open_connections == 1, 10, "a connection")
                daemon.hang_up()
            return connection

        monkeypatch.setattr(Connections, "connect", connect_late)

        assert get(daemon, source).cached


def encoded(path: bytes) -> bytes:
    return base64.b64encode(path)


@pytest.mark.parametrize(
    "nonsense",
    [
        b"\n",
        b"not json\n",
        b"[]\n",
        b"{}\n",
        b'{"answer":"perhaps","reason":"x"}\n',
        b'{"answer":"original"}\n',
        b'{"answer":"original","reason":7}\n',
        b'{"answer":"cached","path":"%s"}\n' % encoded(b"/etc/hostname"),
        b'{"answer":"cached","path":"%s","hit":true}\n' % encoded(b"relative"),
        b'{"answer":"cached","path":"%s","hit":true}\n' % encoded(b"/nul\0"),
        b'{"answer":"cached","path":"","hit":true}\n',
        b'{"answer":"cached","path":"!","hit":true}\n',
        b'{"answer":"cached","path":null,"hit":true}\n',
        b'{"answer":"progress","size_bytes":"many"}\n',
        b'{"answer":"\xff"}\n',
        b'{"answer":"original","reason":"' + b"x" * 200_000,
    ],
)
def test_an_invalid_reply_gives_the_original(run_dir: Path, source: Path, nonsense: bytes) -> None:
    with (
        ScriptedDaemon(run_dir, lambda _: [nonsense]) as daemon,
        BaseClient(bytes(daemon.path)) as client,
    ):
        # Progress lines are parsed only if the caller wants them.
        answer = client.get(source, on_progress=lambda _: None)

    assert_original(answer, source, "the daemon sent an invalid reply")


@pytest.mark.parametrize("hit", [True, False])
@pytest.mark.parametrize(
    ("name", "reason"), [("nothing", "cannot be reached"), ("short", "the size of the source")]
)
def test_a_missing_copy_or_one_of_the_wrong_size_is_rejected(
    run_dir: Path, tmp_path: Path, source: Path, name: str, reason: str, hit: bool
) -> None:
    (tmp_path / "short").write_bytes(b"short")

    with ScriptedDaemon(run_dir, lambda _: [Cached(bytes(tmp_path / name), hit)]) as daemon:
        assert_original(get(daemon, source), source, reason)


def test_fragmented_replies_are_reassembled(run_dir: Path, tmp_path: Path, source: Path) -> None:
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[bytes]:
        whole = b"".join(
            encode_answer(part) for part in cache(asked) if not isinstance(part, bytes)
        )
        return [encode_answer(DaemonProgress(21, 1, 0, 0, 1)) + whole[:10], whole[10:]]

    with ScriptedDaemon(run_dir, answer) as daemon:
        assert get(daemon, source).cached


def test_a_silent_daemon_times_out_once_per_call(
    run_dir: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "SILENCE_MAX_S", 0.05)
    paths = [bytes(source)] * (REQUESTS_MAX + 5)

    with ScriptedDaemon(run_dir, lambda _: []) as daemon, BaseClient(bytes(daemon.path)) as client:
        answers = list(client.get_all(paths))

    for answer in answers:
        assert_original(answer, source, "did not respond")
    assert len(daemon.asked) == REQUESTS_MAX


def names_asked(daemon: ScriptedDaemon) -> list[str]:
    return [Path(os.fsdecode(asked.path)).name for asked in daemon.asked]


@pytest.fixture
def numbered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Create enough small files for several lookups. Only one request is in flight at a time, and
    the shuffle is replaced by a reversal."""
    monkeypatch.setattr(exchanges, "REQUESTS_MAX", 1)
    monkeypatch.setattr(exchanges, "LOOK_UPS_MAX", 1)
    keys = (number.to_bytes(8, "big") for number in range(1000, 0, -1))
    monkeypatch.setattr(os, "urandom", lambda _: next(keys))
    paths = [tmp_path / f"{number:03}" for number in range(5 * exchanges.FEW_FILES)]
    for path in paths:
        path.write_bytes(b"small")
    return [bytes(path) for path in paths]


def test_uncached_small_files_are_requested_in_shuffled_order(
    run_dir: Path, tmp_path: Path, numbered: list[bytes]
) -> None:
    """Nodes that start together read different files, and fetch the rest from each other."""
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        with BaseClient(bytes(daemon.path)) as client:
            answers = list(client.get_all(numbered))
        asked = names_asked(daemon)

    assert [answer.asked for answer in answers] == list(map(os.fsdecode, numbered))
    assert all(answer.cached for answer in answers)
    few = exchanges.FEW_FILES
    names = [Path(os.fsdecode(path)).name for path in numbered]
    parts = [names[start : start + few] for start in range(0, len(names), few)]
    assert asked == [*parts[0], *parts[4], *parts[3], *parts[2], *parts[1]]


def test_large_files_are_requested_in_the_given_order(
    run_dir: Path, tmp_path: Path, numbered: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes that read them at the same time share a torrent."""
    assert exchanges.TINY_FILE_MAX_BYTES == CHUNK_SIZE_MIN_BYTES
    monkeypatch.setattr(exchanges, "TINY_FILE_MAX_BYTES", len(b"small") - 1)
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        with BaseClient(bytes(daemon.path)) as client:
            assert all(answer.cached for answer in client.get_all(numbered))
        asked = names_asked(daemon)

    assert asked == sorted(asked)


class Stopped:
    """A poll() that is suspended (SIGSTOP) and returns after the timeout without new events."""

    real = select.poll

    def __init__(self) -> None:
        self._real = self.real()
        self.register = self._real.register

    def poll(self, wait_ms: float) -> list[tuple[int, int]]:
        return [] if wait_ms else self._real.poll(0)


def test_replies_that_arrive_during_a_suspension_are_not_late(
    run_dir: Path, tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "SILENCE_MAX_S", 0.0)
    with ScriptedDaemon(run_dir, caching_in(tmp_path / "cache")) as daemon:
        connections = Connections(bytes(daemon.path))
        call = Exchanges(connections, [bytes(source)])
        while call.start():
            pass
        assert select.select(call.in_flight.awaited(), [], [], 10)[0], "the daemon has not answered"
        monkeypatch.setattr(select, "poll", Stopped)
        call.receive(0.001)
        (answer,) = call.take()
        call.close()
        connections.close()

    assert answer.cached, answer.reason


def test_a_daemon_that_was_suspended_with_its_client_gets_time_to_answer(
    run_dir: Path, tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resumed, cache, monotonic = threading.Event(), caching_in(tmp_path / "cache"), time.monotonic

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        resumed.wait(30)
        yield from cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        connections = Connections(bytes(daemon.path))
        call = Exchanges(connections, [bytes(source)])
        while call.start():
            pass
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 3600)
        call.receive()
        resumed.set()
        while not (answers := list(call.take())):
            call.receive(call.poll_timeout_s())
        call.close()
        connections.close()

    assert answers[0].cached, answers[0].reason


def test_progress_resets_the_silence_timeout(
    run_dir: Path, tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "SILENCE_MAX_S", 1.0)
    told = threading.Event()
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        for _ in range(5):
            yield DaemonProgress(21, 0, 0, 0, 0)
            told.wait(0.25)
        yield from cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        assert get(daemon, source).cached


def test_the_timeout_is_passed_to_the_daemon(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [Original("not in time")]) as daemon:
        get(daemon, source, timeout_s=7.5)
        get(daemon, source)
        get(daemon, source, timeout_s=math.inf)

    with_timeout, without, endless = (asked.request for asked in daemon.asked)
    assert isinstance(with_timeout, Get) and isinstance(without, Get) and isinstance(endless, Get)
    assert with_timeout.wait_s == pytest.approx(7.5, abs=0.5)
    assert without.wait_s is None
    assert endless.wait_s is None


def test_the_timeout_covers_all_directories_together(run_dir: Path, tmp_path: Path) -> None:
    """They are requested concurrently: the daemon replies only after it has all requests."""
    directories = [tmp_path / name for name in "abcd"]
    for directory in directories:
        directory.mkdir()
    together, waits_s = threading.Barrier(len(directories)), []

    def session(opened):
        waits_s.append(opened.wait_s)
        with suppress(threading.BrokenBarrierError):
            together.wait(3)
        return [Fallback("not in time")]

    with ScriptedDaemon(run_dir, lambda _: []) as daemon, BaseClient(bytes(daemon.path)) as client:
        daemon.session = session
        answers = client.get_many(directories, timeout_s=60)

    assert answers == list(map(str, directories))
    assert not together.broken
    assert len(waits_s) == len(directories)
    assert all(wait_s is not None and wait_s <= 60 for wait_s in waits_s)


def test_the_client_times_out_if_the_daemon_ignores_the_timeout(
    run_dir: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "GRACE_S", 0.02)

    with ScriptedDaemon(run_dir, lambda _: []) as daemon:
        assert_original(get(daemon, source, timeout_s=0.02), source, "in time")


@pytest.mark.timeout(20)
def test_a_hold_of_a_daemon_that_hangs_ends_with_its_timeout(
    run_dir: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The silence timeout of 30 s would outlast a job's grace period."""
    for module in (messages, held):
        monkeypatch.setattr(module, "GRACE_S", 0.02)

    with ScriptedDaemon(run_dir, lambda _: []) as daemon, BaseClient(bytes(daemon.path)) as client:
        hold = client.hold(source, timeout_s=0.02)

    assert not hold.held
    assert_original(hold.answer, source, "in time")


# --- sources that change -------------------------------------------------------------------------


def replace(path: Path, content: bytes) -> None:
    path.with_suffix(".new").write_bytes(content)
    path.with_suffix(".new").replace(path)


def test_a_source_replaced_during_the_transfer_is_asked_for_again(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        if len(scripted.asked) == 1:
            replace(source, b"CONTENT OF THE SOURCE")
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as scripted:
        answer_given = get(scripted, source)

    assert Path(answer_given.path).read_bytes() == b"CONTENT OF THE SOURCE"
    assert [asked.content for asked in scripted.asked] == [
        b"content of the source",
        b"CONTENT OF THE SOURCE",
    ]


def test_a_link_that_leads_elsewhere_after_the_transfer_is_followed_again(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    link, other = tmp_path / "link", tmp_path / "other"
    other.write_bytes(b"the other one")
    link.symlink_to(source)
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        if len(scripted.asked) == 1:
            link.unlink()
            link.symlink_to(other)
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as scripted:
        assert Path(get(scripted, link).path).read_bytes() == b"the other one"


def test_a_constantly_changing_source_falls_back_after_three_attempts(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        with open(source, "ab") as file:
            file.write(b"more")
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        assert_original(get(daemon, source), source, "keeps changing")

    assert len(daemon.asked) == 3


def test_a_daemon_that_says_retry_is_asked_again_with_a_new_descriptor(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        if len(scripted.asked) > 1:
            return cache(asked)
        replace(source, b"the new one")
        return [Original("the source changed", retry=True)]

    with ScriptedDaemon(run_dir, answer) as scripted:
        assert Path(get(scripted, source).path).read_bytes() == b"the new one"


def test_a_daemon_that_always_says_retry_is_asked_three_times(run_dir: Path, source: Path) -> None:
    with ScriptedDaemon(run_dir, lambda _: [Original("it changed", retry=True)]) as daemon:
        assert_original(get(daemon, source), source, "it changed")

    assert len(daemon.asked) == 3


def test_a_source_deleted_during_the_transfer_is_not_usable(
    run_dir: Path, tmp_path: Path, source: Path
) -> None:
    cache = caching_in(tmp_path / "cache")

    def answer(asked: Asked) -> Iterable[DaemonAnswer | bytes]:
        source.unlink()
        return cache(asked)

    with ScriptedDaemon(run_dir, answer) as daemon:
        assert not get(daemon, source).usable


# --- which daemon is trusted ---------------------------------------------------------------------


@pytest.mark.parametrize("mode", [0o777, 0o1777, 0o770])
def test_a_socket_in_a_directory_that_others_may_write_is_not_trusted(
    daemon: ScriptedDaemon, source: Path, run_dir: Path, mode: int
) -> None:
    run_dir.chmod(mode)

    assert_original(get(daemon, source), source, "may be written by others")
    assert daemon.connections == 0


@as_root
def test_a_socket_in_a_directory_of_another_user_is_not_trusted(
    daemon: ScriptedDaemon, source: Path, run_dir: Path
) -> None:
    os.chown(run_dir, 65534, -1)

    assert_original(get(daemon, source), source, "belongs to user 65534")
    assert daemon.connections == 0


@as_root
def test_a_daemon_of_another_user_is_not_trusted(source: Path, run_dir: Path) -> None:
    """The kernel reports the caller of listen(), not the owner of the socket file."""
    ready_r, ready_w = os.pipe()
    end_r, end_w = os.pipe()
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(bytes(run_dir / "daemon.sock"))
        child = os.fork()
        if child == 0:
            os.setuid(65534)
            os.close(end_w)
            listener.listen()
            os.write(ready_w, b"1")
            os.read(end_r, 1)
            os._exit(0)
        os.read(ready_r, 1)
        with BaseClient(bytes(run_dir / "daemon.sock")) as client:
            answer = client.get(source)
    for fd in (end_w, end_r, ready_r, ready_w):
        os.close(fd)
    os.waitpid(child, 0)

    assert_original(answer, source, "belongs to user 65534")


# --- where the daemon is looked for --------------------------------------------------------------


@pytest.fixture
def no_defaults(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(local_socket, "default_socket_candidates", lambda uid: ["/nowhere/d.sock"])
    monkeypatch.setattr("swarmcache.values.locations.SYSTEM_CONFIG", "/nowhere/config.toml")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


def found(source: Path, config_file: Path | None = None) -> Answer:
    """Return the answer of a client that has to discover its daemon."""
    with BaseClient(config_file=bytes(config_file) if config_file else None) as client:
        return client.get(source)


def write_config(home: Path, text: str) -> Path:
    file = home / ".config/swarmcache/config.toml"
    file.parent.mkdir(parents=True)
    file.write_text(text)
    return file


@needs_root
@pytest.mark.usefixtures("no_defaults")
def test_settings_readable_only_by_root_are_ignored(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = root.parent / "config.toml"
    file.write_text("[daemon]\nsocket = '/somewhere/else'\n")
    file.chmod(0o600)
    monkeypatch.setattr("swarmcache.values.locations.SYSTEM_CONFIG", str(file))

    assert local_socket.configured_socket(None) == b"/somewhere/else"
    with as_stranger():
        assert local_socket.configured_socket(None) is None


@pytest.mark.usefixtures("no_defaults")
@pytest.mark.parametrize("variable", ["SWARMCACHE_SOCKET", "SWARMCACHE_DAEMON__SOCKET"])
def test_the_socket_may_be_named_in_the_environment(
    daemon: ScriptedDaemon, source: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, str(daemon.path))

    assert found(source).cached


@pytest.mark.usefixtures("no_defaults")
def test_the_socket_may_be_named_in_the_settings(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = f'[daemon]\nsocket = "{daemon.path}"\n'
    named = tmp_path / "named.toml"
    named.write_text(text)

    assert found(source, named).cached
    monkeypatch.setenv("SWARMCACHE_CONFIG", str(named))
    assert found(source).cached
    monkeypatch.delenv("SWARMCACHE_CONFIG")
    assert not found(source).cached
    write_config(tmp_path / "home", text)
    assert found(source).cached


@pytest.mark.usefixtures("no_defaults")
def test_wrong_settings_give_the_original(source: Path, tmp_path: Path) -> None:
    write_config(tmp_path / "home", "[daemon]\nsockets = 7\n")

    with BaseClient() as client:
        assert_original(client.get(source), source, "there is no such setting")


@pytest.mark.usefixtures("no_defaults")
def test_settings_that_name_no_socket_are_not_even_parsed(source: Path, tmp_path: Path) -> None:
    write_config(tmp_path / "home", "this is no TOML")

    with BaseClient() as client:
        assert_original(client.get(source), source, "/nowhere/d.sock: No such file")


def test_the_first_default_that_answers_is_taken(
    daemon: ScriptedDaemon, source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmcache.values.locations.SYSTEM_CONFIG", "/nowhere/config.toml")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    candidates = ["/nowhere/d.sock", str(daemon.path)]
    monkeypatch.setattr(local_socket, "default_socket_candidates", lambda uid: candidates)

    assert found(source).cached


# --- status --------------------------------------------------------------------------------------


def test_status_returns_the_reply_of_the_daemon(run_dir: Path) -> None:
    peers = [{"node": "n" * 60, "connected": True, "distrusted": False}] * 2000

    def answer(asked: Asked) -> Iterable[DaemonAnswer]:
        assert isinstance(asked.request, StatusOf)
        return [NodeStatus({"address": "127.0.0.1:1", "peers": peers}, None, "no tracker")]

    with ScriptedDaemon(run_dir, answer) as daemon, BaseClient(bytes(daemon.path)) as client:
        status = client.status()

    assert status["node"] == {"address": "127.0.0.1:1", "peers": peers}
    assert (status["cluster"], status["reason"]) == (None, "no tracker")


def test_status_without_a_daemon_is_an_error(run_dir: Path) -> None:
    with BaseClient(bytes(run_dir / "daemon.sock")) as client, pytest.raises(DaemonUnavailable):
        client.status()


def test_a_refused_status_is_an_error(run_dir: Path) -> None:
    with (
        ScriptedDaemon(run_dir, lambda _: [Failed("not now")]) as daemon,
        BaseClient(bytes(daemon.path)) as client,
        pytest.raises(DaemonRefused, match="not now"),
    ):
        client.status()
