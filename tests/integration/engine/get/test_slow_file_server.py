"""Real daemons on a file server that pauses: their calls on sources wait while a flag file exists.

``tests/cluster/nfs/test_nfs_slow_server.py`` has the real thing, at the real timeouts.
"""

import os
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.directories.client import scan
from swarmcache.engine.client.files import messages
from swarmcache.errors import ReasonCode
from swarmcache.system.workers import operations
from testbed.box import wait_until
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons

pytestmark = pytest.mark.slow

DAEMON = """
import os, sys, time
sys.path.insert(0, {parent!r})
from swarmcache.engine.logic.node import leases
leases.HUNG_S = 2.0
from swarmcache.engine.daemon.sources import examiner as source
from swarmcache.engine.daemon.sources import reader as source_reader

def pausing(function, flag):
    def call(*arguments):
        while os.path.exists(flag):
            time.sleep(0.02)
        return function(*arguments)
    return call

source._named = pausing(source._named, {flags!r} + "/stat")
source_reader._pread = pausing(source_reader._pread, {flags!r} + "/read")
from swarmcache.cli import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Only node ``a`` can be paused."""
    top = tmp_path_factory.mktemp("slow")
    settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\nslots_max = 1\n'
    command = [sys.executable, "-c", DAEMON.format(parent=str(PACKAGE_PARENT), flags=str(top))]
    with LocalDaemons(top) as daemons:
        daemons.start_tracker(settings)
        nodes = (
            daemons.start_daemon("a", settings, command=command),
            daemons.start_daemon("b", settings),
        )
        with Client(nodes[0].socket) as a, Client(nodes[1].socket) as b:
            yield SimpleNamespace(top=top, a=a, b=b)


@pytest.fixture
def tree(cluster, request):
    directory = cluster.top / "sources" / request.node.name
    directory.mkdir(parents=True)
    for number in range(3):
        (directory / str(number)).write_bytes(os.urandom(300_000))
    return directory


@contextmanager
def paused(cluster, call):
    (cluster.top / call).touch()
    try:
        yield
    finally:
        (cluster.top / call).unlink()


def wait_until_hung(client, hung=True):
    wait_until(lambda: bool(client.status()["node"]["hung"]) == hung, 30, f"hung to be {hung}")


def test_a_hung_reader_gets_its_file_from_the_node_that_took_over(cluster, tree):
    with ThreadPoolExecutor() as threads, paused(cluster, "read"):
        first = threads.submit(cluster.a.get, tree / "0", strict=True)
        wait_until_hung(cluster.a)

        assert cluster.b.get(tree / "0", strict=True).from_file_server_bytes == 300_000
        assert first.result(30).from_peers_bytes == 300_000
    wait_until_hung(cluster.a, False)

    assert Path(cluster.a.get(tree / "0", strict=True)).read_bytes() == (tree / "0").read_bytes()


def test_a_client_waits_for_a_daemon_whose_stat_hangs(cluster, tree, monkeypatch):
    monkeypatch.setattr(messages, "SILENCE_MAX_S", 3.0)
    waits = []

    with ThreadPoolExecutor() as threads:
        with paused(cluster, "stat"):
            answer = threads.submit(cluster.a.get, tree / "0", on_progress=waits.append)
            wait_until(lambda: len(waits) > 3 or answer.done(), 30, "four keepalives")

        assert answer.result(30).cached
    assert waits[0].waiting_for == "the file server"


@pytest.mark.parametrize(("call", "name"), [("stat", "0"), ("stat", ""), ("read", "0")])
def test_a_timeout_blames_the_file_server(cluster, tree, call, name):
    with paused(cluster, call):
        answer = cluster.a.get(tree / name, timeout_s=1.5)
    wait_until_hung(cluster.a, False)

    assert answer.reason_code == ReasonCode.TIMEOUT
    assert "waiting for the file server" in answer.reason


def test_a_pack_continues_where_it_hung(cluster, tree, monkeypatch):
    resumed, read_file, reads = threading.Event(), operations._read_source, Counter()

    def hang_in_the_second(root, name, *rest):
        reads[name] += 1
        if len(reads) == 2:
            resumed.wait(60)
        return read_file(root, name, *rest)

    monkeypatch.setattr(operations, "_read_source", hang_in_the_second)
    with ThreadPoolExecutor() as threads:
        answer = threads.submit(cluster.a.get, tree, strict=True)
        wait_until_hung(cluster.a)
        threading.Timer(2.0, resumed.set).start()  # the client's last grant has ended by then
        copy = Path(answer.result(60))

    assert [(copy / name).read_bytes() for name in "012"] == [
        (tree / name).read_bytes() for name in "012"
    ]
    assert reads == {b"0": 1, b"1": 1, b"2": 1}


def test_a_hung_scan_gives_up_its_slot_and_finishes_later(cluster, tree, monkeypatch):
    resumed, examine = threading.Event(), scan._Scanner._examine

    def hang_and_examine(*arguments):
        resumed.wait(60)
        examine(*arguments)

    monkeypatch.setattr(scan._Scanner, "_examine", hang_and_examine)
    with ThreadPoolExecutor() as threads:
        try:
            answer = threads.submit(cluster.a.get, tree, strict=True)
            wait_until_hung(cluster.a)
            assert cluster.b.get(tree / "0", strict=True, timeout_s=30).cached
        finally:
            resumed.set()

        assert sorted(os.listdir(answer.result(60))) == ["0", "1", "2"]
