"""A directory that is large enough for file workers, with real daemons."""

import math
import os
import random
import signal
import sys
import threading
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.client.directories import agent, scan
from swarmcache.client.directories.root import Root
from swarmcache.client.directories.workers import Workers
from swarmcache.protocol.directories import Scan
from swarmcache.runtime.buffers import shared_place
from swarmcache.runtime.file_workers.pool import START_FILES
from testbed.box import wait_until
from tests.integration.directories.test_directories import contents
from tests.support.file_workers import workers_of
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

# It has three cores on any machine.
DAEMON = f"""
import os, sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
os.sched_getaffinity = lambda _: {{0, 1, 2}}
from swarmcache.cli import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    top = tmp_path_factory.mktemp("workers")
    settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n'
    with LocalDaemons(top) as daemons:
        daemons.start_tracker(settings)
        command = [sys.executable, "-c", DAEMON]
        a, b = (daemons.start_daemon(name, settings, command=command) for name in "ab")
        with Client(a.socket) as on_a, Client(b.socket) as on_b:
            pids = [a.process.pid, b.process.pid, os.getpid()]
            yield SimpleNamespace(sources=top / "sources", a=on_a, b=on_b, pids=pids)


@pytest.fixture(autouse=True)
def _cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2})


def make_tree(top, count, seed):
    rng = random.Random(seed)
    for number in range(count):
        path = top / str(number // 700) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.choice([0, 300, 300, 20_000])))
    return top


@contextmanager
def killing_workers(parents):
    """Kill a worker of each parent soon after it appears. Yields the parents that have lost one."""
    hit, ended = set(), threading.Event()

    def kill():
        while not ended.wait(0.05):
            for parent in parents:
                for pid in workers_of(parent)[-1:]:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                        hit.add(parent)

    thread = threading.Thread(target=kill)
    thread.start()
    try:
        yield hit
    finally:
        ended.set()
        thread.join()


def test_killed_workers_change_no_byte_and_no_file_is_fetched_twice(nodes):
    tree = make_tree(nodes.sources / "killed", 3 * START_FILES, seed=1)
    expected = contents(tree)
    size_bytes = sum(path.stat().st_size for path in tree.glob("*/*"))

    with killing_workers(nodes.pids) as hit:
        cold, from_peer = nodes.a.get(tree, strict=True), nodes.b.get(tree, strict=True)
        wait_until(lambda: hit >= set(nodes.pids[:2]), 60, "the workers of both daemons")

    assert contents(cold) == contents(from_peer) == expected
    assert (cold.from_file_server_bytes, from_peer.from_peers_bytes) == (size_bytes, size_bytes)


def test_a_client_that_cannot_map_the_inbox_sends_its_packs(nodes, monkeypatch):
    def refuse(fd, _size_bytes):
        os.close(fd)
        raise OSError("no address space")

    monkeypatch.setattr(agent.Mapping, "shared", refuse)
    tree = make_tree(nodes.sources / "unmapped", 900, seed=2)

    assert contents(nodes.a.get(tree, strict=True)) == contents(tree)


def test_what_a_client_writes_into_the_inbox_later_reaches_no_copy(nodes, monkeypatch):
    places, read_pack = [], agent.read_pack

    def read_and_keep(*arguments):
        places.append(read_pack(*arguments))
        return places[-1]

    monkeypatch.setattr(agent, "read_pack", read_and_keep)
    tree = make_tree(nodes.sources / "overwritten", 300, seed=3)
    first = nodes.a.get(tree, strict=True)
    assert all(map(shared_place, places))

    for place in places:
        place[:] = bytes(len(place))
    second = nodes.b.get(tree, strict=True)  # from the recent packs in the memory of ``a``

    assert contents(first) == contents(second) == contents(tree)
    assert (bool(places), second.from_file_server_bytes) == (True, 0)


@pytest.mark.parametrize("stable_inodes", [False, True])
def test_the_shortcut_of_a_scan_gives_the_same_snapshot(tmp_path, monkeypatch, stable_inodes):
    rng = random.Random(4)
    for number in range(200):
        path = tmp_path / str(number)
        path.touch()
        os.truncate(path, rng.choice([0, 7, 1 << 20, (1 << 20) + 1, 9 << 20]))
        os.utime(path, ns=(0, rng.choice([-5, 0, 10**18])))
        path.chmod(rng.choice([0o644, 0o444, 0o640, 0o604, 0o600, 0o755, 0o654, 0o4755]))
        if not number % 9:
            os.link(path, f"{path}.link")

    def snapshot():
        task = Scan(0, 1, False, False, [], shared=False, stable_inodes=stable_inodes)
        return scan.scan_directory(Root(bytes(tmp_path)), task, Workers(0), lambda: math.inf)

    with_shortcut = snapshot()
    monkeypatch.setattr(scan._Scanner, "_add_ordinary_files", lambda *arguments: arguments[-1])

    assert with_shortcut == snapshot()
