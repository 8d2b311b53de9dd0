"""``get`` and ``hold`` of a directory that is inside the cache."""

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.directories.client.root import Root
from swarmcache.directories.client.session import Session
from swarmcache.engine.client.cache_client import ask
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.wire.directories import Done, Fallback, GetFiles
from swarmcache.engine.wire.local import Rm
from swarmcache.values.locations import VIEW_PREFIX
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("copies")) as local:
        local.start_tracker()
        yield local.start_daemon("node", "[cache]\nmax_usage = '99%'\nmin_free = 0\n")


@pytest.fixture
def client(node):
    with Client(node.socket) as client:
        yield client


@pytest.fixture
def source(tmp_path):
    source = tmp_path / "source"
    (source / "below").mkdir(parents=True)
    (source / "below/file").write_text("content")
    (source / "link").symlink_to(source / "below/file")
    (source / "dangling").symlink_to(tmp_path / "output")
    return source


def state_of(directory):
    paths = [directory, *directory.rglob("*")]
    return {path: (path.lstat().st_ino, path.lstat().st_mtime_ns) for path in paths}


def assert_is_its_own_copy(client, directory):
    before = state_of(directory)
    answer = client.get(directory, strict=True)
    assert (answer, answer.hit, answer.complaints()) == (str(directory), True, [])
    assert state_of(directory) == before


@pytest.mark.smoke
def test_a_copy_is_returned_as_it_is(client, source):
    copy = Path(client.get(source, strict=True))
    (copy / "result").write_text("by the job")
    (copy / "latest").symlink_to(copy / "result")

    for directory in (copy, copy / "below", copy.parent):
        assert_is_its_own_copy(client, directory)
    assert client.get(copy).size_bytes == client.get(source).size_bytes


def test_so_are_an_extraction_and_a_view(client, source, tmp_path):
    with tarfile.open(tmp_path / "all.tar", "w") as archive:
        archive.add(source / "below", "below")
    assert_is_its_own_copy(client, Path(client.extract(tmp_path / "all.tar")))

    view = Path(client.get(source).removesuffix(str(source)), os.fsdecode(VIEW_PREFIX) + "7")
    view.mkdir()
    (view / "neighbour").symlink_to(source / "below/file")
    assert_is_its_own_copy(client, view)


def test_an_environment_survives_requests_for_its_copy(client, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    layer = Path(client.env(tmp_path / "venv", strict=True))
    before = state_of(layer.parent)

    assert_is_its_own_copy(client, layer)
    assert_is_its_own_copy(client, layer.parent)
    assert client.env(layer.parent) == str(layer)

    assert state_of(layer.parent) == before


@pytest.mark.parametrize("cached", ["", "below/file"])
@pytest.mark.parametrize("held", ["", "below", ".."])
def test_a_hold_protects_the_files_below_it(client, source, cached, held):
    copy = Path(client.get(source / cached, strict=True).removesuffix(cached))
    (copy / "result").write_text("by the job")

    with client.hold(copy / held, strict=True):
        list(ask(client.connections, Rm([bytes(source)], spare_held=True)))
        assert (copy / "below/file").read_text() == "content"


def test_only_the_users_own_copy_is_answered_from_inside_the_cache(node, client, source):
    def reply_for(path):
        session = Session(client.connections, Root(os.fsencode(path)), ())
        return session.run(DirectoryOptions().request(None), None)[0]

    assert isinstance(reply_for(client.get(source)), Done)
    for not_the_users in (node.cache_dir, node.cache_dir / ".swarmcache"):
        reply = reply_for(not_the_users)
        assert isinstance(reply, Fallback) and not reply.per_file


def cancel_get(client, source, monkeypatch, **options):
    handle = Session._handle

    def fail_at_large_files(session, message, payload):
        if isinstance(message, GetFiles):
            raise RuntimeError("cancelled")
        handle(session, message, payload)

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="cancelled"):
        patch.setattr(Session, "_handle", fail_at_large_files)
        client.get(source, **options)


@pytest.mark.parametrize("name", ["", "below"])
def test_an_unfinished_copy_is_completed(client, source, monkeypatch, name):
    copy = Path(client.get(source, strict=True))
    (copy / "results").mkdir()
    (source / "below/large").write_bytes(os.urandom(2 << 20))
    cancel_get(client, source, monkeypatch)

    assert_is_its_own_copy(client, copy / "results")
    assert client.get(copy / name, strict=True) == str(copy / name)
    assert (copy / "below/large").exists()


def test_an_unfinished_copy_within_a_complete_one_is_its_own_copy(client, source, monkeypatch):
    (source / "below/large").write_bytes(os.urandom(2 << 20))
    cancel_get(client, source / "below", monkeypatch)

    copy = Path(client.get(source, strict=True))

    assert_is_its_own_copy(client, copy / "below")


@pytest.mark.parametrize("name", ["", "below"])
def test_an_unfinished_copy_keeps_its_writable_files(client, source, monkeypatch, name):
    (source / "below/db").write_text("first")
    copy = Path(client.get(source, strict=True, writable=["below/db"]))
    (source / "added").write_bytes(os.urandom(2 << 20))
    cancel_get(client, source, monkeypatch, writable=["below/db"])
    (copy / "below/db").write_text("edited")

    assert client.get(copy / name, strict=True) == str(copy / name)
    assert (copy / "below/db").read_text() == "edited"
    assert (copy / "added").exists() == (not name)


def test_an_unfinished_copy_without_an_original_is_a_fallback(client, source, monkeypatch):
    copy = client.get(source, strict=True)
    (source / "below/large").write_bytes(os.urandom(2 << 20))
    cancel_get(client, source, monkeypatch)
    source.rename(source.with_name("moved"))

    answer = client.get(copy)

    assert (answer, answer.usable, answer.cached) == (copy, True, False)
    assert "may be incomplete" in answer.reason
