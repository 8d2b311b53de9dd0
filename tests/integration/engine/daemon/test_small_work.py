"""A user's small work ends while that user's large work is paused and keeps its limits taken."""

import os
import sys
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.directories.client.agent import Agent
from swarmcache.directories.daemon.driver import BUILDS_PER_CLASS_MAX
from swarmcache.directories.logic.scan_limits import SNAPSHOTS_RECEIVED_PER_USER_MAX
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, parse_answer
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.local import OpenExtraction, encode_request
from testbed.box import wait_until
from tests.support.local_daemons import PACKAGE_PARENT, PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

MIB = 1 << 20
SETTINGS = '[cache]\nmax_usage = "64MiB"\nmin_free = "1MiB"\nmin_age = "0s"\n'
# If the file "pause" exists, the next of these calls renames it and waits until it is removed.
DAEMON = """
import os, sys, time
sys.path.insert(0, {parent!r})
from swarmcache.writeback.daemon.replica_copy import ReplicaCopy
from swarmcache.store.node.extraction import ExtractionBuild

def pausing(function):
    def call(*arguments):
        if os.path.exists({top!r} + "/pause"):
            os.rename({top!r} + "/pause", {top!r} + "/paused")
            while os.path.exists({top!r} + "/paused"):
                time.sleep(0.02)
        return function(*arguments)
    return call

ReplicaCopy._fill = pausing(ReplicaCopy._fill)
ExtractionBuild.commit = pausing(ExtractionBuild.commit)
ExtractionBuild.abort = pausing(ExtractionBuild.abort)
from swarmcache.cli import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    return tmp_path_factory.mktemp("small-work")


@pytest.fixture(scope="module")
def client(top):
    command = [sys.executable, "-c", DAEMON.format(parent=str(PACKAGE_PARENT), top=str(top))]
    with LocalDaemons(top) as daemons:
        daemons.start_tracker()
        with Client(daemons.start_daemon(settings=SETTINGS, command=command).socket) as client:
            yield client


@pytest.fixture
def pool():
    with ThreadPoolExecutor(8) as pool:
        yield pool


@contextmanager
def paused_in_daemon(top, begin):
    """Call ``begin``, and keep the daemon's work for it paused during the block."""
    (top / "pause").touch()
    began = begin()
    wait_until((top / "paused").exists, PATIENCE_S, "the pause")
    try:
        yield began
    finally:
        (top / "paused").unlink()


def make_file(path, size_bytes):
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(os.urandom(size_bytes))
    return path


def make_directory(path, size_bytes):
    return make_file(path / "file", size_bytes).parent


def make_archive(path):
    with tarfile.open(path, "w") as tar:
        tar.add(make_file(path.with_suffix(".content"), 100), "content")
    return path


def test_a_small_directory_overtakes_large_ones_which_keep_their_limit(
    client, pool, tmp_path, monkeypatch
):
    count = BUILDS_PER_CLASS_MAX + 1
    models = [make_directory(tmp_path / f"model-{number}", 2 * MIB) for number in range(count)]
    building, may_end, get_files = [], threading.Event(), Agent._get_files

    def paused_get_files(agent, *arguments):
        building.append(agent)
        may_end.wait()
        get_files(agent, *arguments)

    monkeypatch.setattr(Agent, "_get_files", paused_get_files)
    large = [pool.submit(client.get, model, strict=True) for model in models]
    try:
        wait_until(lambda: len(building) >= BUILDS_PER_CLASS_MAX, PATIENCE_S, "the builds")
        assert client.get(make_directory(tmp_path / "code", 100), PATIENCE_S).cached
        assert len(building) == BUILDS_PER_CLASS_MAX
    finally:
        may_end.set()

    for model, copy in zip(models, large, strict=True):
        assert Path(copy.result(), "file").read_bytes() == (model / "file").read_bytes()


def test_a_small_directory_does_not_wait_for_long_scans(client, pool, tmp_path, monkeypatch):
    count = SNAPSHOTS_RECEIVED_PER_USER_MAX
    trees = [make_directory(tmp_path / f"tree-{number}", 100) for number in range(count)]
    postponed, begin = [], Agent.begin

    def postpone_first_scans(agent, task, payload):
        if isinstance(task, Scan) and len(postponed) < count:
            postponed.append((agent, task, payload))
        else:
            begin(agent, task, payload)

    monkeypatch.setattr(Agent, "begin", postpone_first_scans)
    large = [pool.submit(client.get, tree) for tree in trees]
    try:
        wait_until(lambda: len(postponed) == count, PATIENCE_S, "the scans")
        assert client.get(make_directory(tmp_path / "code", 100), PATIENCE_S).cached
    finally:
        for arguments in postponed:
            begin(*arguments)

    assert all(copy.result().cached for copy in large)


def test_a_small_cp_does_not_wait_for_the_replica_of_a_checkpoint(client, pool, top, tmp_path):
    checkpoint = make_file(tmp_path / "checkpoint", 2 * MIB)
    result = make_file(tmp_path / "result", MIB // 2)

    def save(source):
        return pool.submit(client.cp, source, source.with_suffix(".saved"))

    with paused_in_daemon(top, lambda: save(checkpoint)) as large:
        assert client.get(save(result).result(PATIENCE_S)).hit

    assert client.get(large.result()).hit


def test_an_extraction_does_not_wait_for_the_commit_of_another(client, pool, top, tmp_path):
    first, second = make_archive(tmp_path / "first.tar"), make_archive(tmp_path / "second.tar")

    with paused_in_daemon(top, lambda: pool.submit(client.extract, first)) as large:
        assert client.extract(second, PATIENCE_S).cached

    assert large.result().cached


def test_an_extraction_waits_for_the_room_of_an_abandoned_one(client, top, tmp_path):
    def open_extraction(name):
        connection = client.connections.connect()
        connection.send(encode_request(OpenExtraction(name * 32, 40 * MIB)))
        return connection

    def answer_to(connection):
        answers = map(parse_answer, connection.lines(REPLY_MAX_BYTES))
        return next(answer for answer in answers if answer["answer"] != "working")

    abandoned = open_extraction(b"a")
    assert "path" in answer_to(abandoned)

    with paused_in_daemon(top, abandoned.close):
        following = open_extraction(b"b")
        client.extract(make_archive(tmp_path / "small.tar"), PATIENCE_S)  # fits at once

    assert "path" in answer_to(following)
    following.close()
