"""A call keeps what it has fetched until it returns, in a cache that is too small for all of it."""

import asyncio
import os
import subprocess
import tarfile
import threading
import time
from itertools import count
from pathlib import Path

import pytest

from swarmcache import aio
from swarmcache.api import Client
from swarmcache.directories.client.session import Session
from swarmcache.engine.client import route
from swarmcache.engine.client.files import exchanges
from swarmcache.engine.client.request import Held, Request
from swarmcache.engine.wire.directories import Open
from testbed.box import wait_until
from tests.support.engine.client.tight_cache import TIGHT
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons
from tests.support.swarm_helpers import MIB
from tests.support.trees import put

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("holds")) as local:
        local.start_tracker()
        yield local.start_daemon(settings=TIGHT)


@pytest.fixture
def node(daemon, tmp_path):
    yield daemon
    daemon.wait_until_idle()
    daemon.run("rm", "--force", tmp_path)


@pytest.fixture
def client(node):
    with Client(node.socket) as client:
        yield client


def make_directory(path):
    put(path / "small", 1000)
    return put(path / "large", 3 * MIB).parent


def make_files(directory, file_count):
    return [put(directory / f"file-{number}", 3 * MIB) for number in range(file_count)]


def make_mixture(directory):
    directories = [make_directory(directory / f"directory-{number}") for number in range(2)]
    return [directories[0], *make_files(directory, 4), directories[1]]


def cached_beforehand(node, sources):
    """Cache the first two, so that only the call's hold keeps the others from evicting them."""
    node.get(*sources[:2])
    node.wait_until_idle()
    return sources


def assert_all_exist_and_some_fell_back(node, paths):
    assert [path for path in paths if not os.path.exists(path)] == []
    copies = [path for path in paths if Path(path).is_relative_to(node.cache_dir)]
    assert 2 <= len(copies) < len(paths)


def held(node):
    return [file["path"] for file in node.listed() if file["in_use"]]


def test_a_list_does_not_evict_its_own_files(node, tmp_path):
    sources = cached_beforehand(node, make_files(tmp_path, 5))

    done = node.run("get", *sources)

    assert_all_exist_and_some_fell_back(node, done.stdout.decode().split())


def test_a_bundle_keeps_its_first_members(node, tmp_path):
    sources = cached_beforehand(node, make_files(tmp_path, 5))
    bundle = tmp_path / "all.bundle"
    bundle.write_text("".join(f"{source}\n" for source in sources))

    done = node.run("get", bundle)

    paths = Path(done.stdout.decode().strip()).read_text().split()
    assert_all_exist_and_some_fell_back(node, paths)
    assert all(Path(path).is_relative_to(node.cache_dir) for path in paths[:2])


@pytest.mark.parametrize("timeout_s", [None, 60])
@pytest.mark.parametrize("is_async", [False, True])
def test_files_and_directories_do_not_evict_each_other(node, client, tmp_path, is_async, timeout_s):
    sources = cached_beforehand(node, make_mixture(tmp_path))

    async def get_many():
        async with aio.Client(node.socket) as asynchronous:
            return await asynchronous.get_many(sources, timeout_s)

    answers = asyncio.run(get_many()) if is_async else client.get_many(sources, timeout_s)

    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


def test_a_later_directory_does_not_evict_an_earlier_one(node, client, tmp_path, monkeypatch):
    monkeypatch.setattr(route, "DIRECTORIES_IN_FLIGHT", 1)
    sources = [make_directory(tmp_path / f"directory-{number}") for number in range(5)]

    answers = client.get_many(cached_beforehand(node, sources))

    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


def test_a_directory_is_kept_if_the_daemon_reads_its_session_late(
    node, client, tmp_path, monkeypatch
):
    """The session that is accepted second is opened first, before the call has any hold."""
    send, numbers, second_is_sent = Session._send, count(), threading.Event()
    release, unopened, released_early = Session._release, set(), []

    def release_and_note(session, connection):
        release(session, connection)
        released_early.append(session in unopened)

    def send_late(session, message, number):
        if number == 0:
            second_is_sent.wait(PATIENCE_S)
        time.sleep(0.1)
        unopened.remove(session)
        send(session, message)
        second_is_sent.set()

    def send_open_late(session, message, payload=b""):
        if not isinstance(message, Open):
            return send(session, message, payload)
        unopened.add(session)
        number = next(numbers)
        time.sleep(0.1 * number)
        return threading.Thread(target=send_late, args=(session, message, number)).start()

    monkeypatch.setattr(Session, "_send", send_open_late)
    monkeypatch.setattr(Session, "_release", release_and_note)
    directories = [make_directory(tmp_path / f"directory-{number}") for number in range(2)]
    paths = list(map(os.fsencode, [*directories, *make_files(tmp_path, 3)]))

    # As the command does. The Python API first asks for files, which begins the hold.
    answers = list(route.get_answers(Request(client.connections, paths)))

    assert released_early == [False, False]
    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


@pytest.mark.parametrize(("directory_count", "open_count"), [(1, 0), (3, 1)])
def test_directories_keep_no_connection_open_but_that_of_their_hold(
    client, tmp_path, monkeypatch, directory_count, open_count
):
    """A user has few connections, and a directory needs them for its large files."""
    opened, open_counts = [], []
    open_session, serve = Session._open, Session._serve

    def note_connection(session, session_fd):
        opened.append(open_session(session, session_fd))
        return opened[-1]

    def count_connections(session):
        open_counts.append(sum(connection.fileno() >= 0 for connection in opened))
        return serve(session)

    monkeypatch.setattr(route, "DIRECTORIES_IN_FLIGHT", 1)
    monkeypatch.setattr(Session, "_open", note_connection)
    monkeypatch.setattr(Session, "_serve", count_connections)
    paths = [bytes(make_directory(tmp_path / str(number))) for number in range(directory_count)]

    list(route.get_answers(Request(client.connections, paths)))

    assert open_counts == directory_count * [open_count]


def test_large_files_do_not_evict_the_selection_of_their_list(node, client, tmp_path, monkeypatch):
    monkeypatch.setattr(route, "SELECTION_FILES_MIN", 4)
    small = [put(tmp_path / f"small-{number}", MIB // 2) for number in range(4)]

    answers = client.get_many([*small, *make_files(tmp_path, 3)])

    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


def test_a_small_file_keeps_the_directory_that_it_is_served_from(node, client, tmp_path):
    directory = make_directory(tmp_path / "directory")
    client.get(directory, strict=True)
    node.wait_until_idle()

    answers = client.get_many([directory / "small", *make_files(tmp_path, 3)])

    assert answers[0].hit
    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


def test_files_that_are_requested_singly_are_kept_too(node, client, tmp_path, monkeypatch):
    monkeypatch.setattr(exchanges, "FEW_FILES", 1)
    monkeypatch.setattr(exchanges, "REQUESTS_MAX", 1)

    answers = client.get_many(cached_beforehand(node, make_files(tmp_path, 5)))

    assert_all_exist_and_some_fell_back(node, [answer.path for answer in answers])


def test_a_later_archive_does_not_evict_an_earlier_extraction(node, tmp_path):
    archives = [tmp_path / f"archive-{number}.tar.gz" for number in range(4)]
    content = tmp_path / "content"
    content.write_bytes(b"x" * 3 * MIB)
    for archive in archives:
        with tarfile.open(archive, "w:gz") as tar:
            tar.add(content, "content")

    printed = node.run("get", "--extract", *archives).stdout.split()

    assert 2 <= len(printed) < len(archives)
    assert all(map(os.path.isdir, printed))


def test_the_copies_can_be_evicted_once_the_call_has_returned(node, client, tmp_path):
    sources = make_files(tmp_path, 6)
    client.connections.claims = False
    client.get_many(sources[:3], strict=True)
    node.wait_until_idle()

    assert all(answer.cached for answer in client.get_many(sources[3:]))


def test_the_hold_of_a_killed_client_ends(node, tmp_path):
    sources = [put(tmp_path / name, 1000) for name in ("first", "second")]
    many = [*sources] * 400  # their paths overfill the pipe, so the call cannot return
    command = [*COMMAND, "get", f"--socket={node.socket}", *many]
    node.get(*sources)

    with subprocess.Popen(command, stdout=subprocess.PIPE, pipesize=4096, env={}) as job:
        try:
            job.stdout.read(1)
            assert len(held(node)) == 2
        finally:
            job.kill()

    wait_until(lambda: not held(node), PATIENCE_S, "the end of the hold")


@pytest.mark.parametrize("is_async", [False, True])
def test_a_file_does_not_block_the_update_of_its_directory(node, client, tmp_path, is_async):
    old = put(tmp_path / "model/old", 6 * MIB)
    small = put(tmp_path / "model/below/small", 1000)
    cached_beforehand(node, [old.parent])
    old.rename(old.with_name("new"))
    paths = [small, f"{old.parent}/"]

    async def get_many():
        async with aio.Client(node.socket) as asynchronous:
            return await asynchronous.get_many(paths, strict=True)

    file, directory = asyncio.run(get_many()) if is_async else client.get_many(paths, strict=True)

    assert Path(file).read_bytes() == small.read_bytes()
    assert sorted(os.listdir(directory)) == ["below", "new"]


def test_the_stages_of_a_call_share_the_hold_of_the_outermost(client):
    with Held(Request(client.connections, [b"a", b"b"])) as outer:
        with Held(outer, expands=True) as inner:
            assert inner.hold is outer.hold
        assert outer.hold.number is not None

    assert outer.hold.number is None
