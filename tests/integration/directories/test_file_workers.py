"""A directory that is large enough for file workers, with real daemons."""

import math
import os
import random
import re
import sys
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.directories.client import agent, scan, trees
from swarmcache.directories.client.root import Root
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import Scan
from swarmcache.system.service.buffers import shared_place
from swarmcache.system.workers import operations
from swarmcache.system.workers.pool import START_FILES
from tests.support.directories.file_workers import kill_workers_once_in_each_operation
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons
from tests.support.trees import contents

pytestmark = pytest.mark.slow

# It keeps few packs in memory, and so serves most from its copy.
DAEMON = f"""
import sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache.directories.daemon import pack_memory
from tests.support.directories.file_workers import kill_workers_once_in_each_operation
pack_memory.RECENT_MAX_BYTES = 1 << 20
kill_workers_once_in_each_operation()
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
            yield SimpleNamespace(sources=top / "sources", a=on_a, b=on_b, daemons=(a, b))


def make_tree(top, count, seed):
    rng = random.Random(seed)
    for number in range(count):
        path = top / str(number // 700) / str(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(rng.randbytes(rng.choice([0, 300, 300, 20_000])))
    return top


@pytest.mark.smoke
def test_killed_workers_change_no_byte_and_no_file_is_fetched_twice(nodes, monkeypatch, capsys):
    tree = make_tree(nodes.sources / "killed", START_FILES, seed=1)
    size_bytes = sum(path.stat().st_size for path in tree.glob("*/*"))
    kill_workers_once_in_each_operation(monkeypatch.setattr)

    cold, from_peer = nodes.a.get(tree, strict=True), nodes.b.get(tree, strict=True)

    assert contents(cold) == contents(from_peer) == contents(tree)
    assert (cold.from_file_server_bytes, from_peer.from_peers_bytes) == (size_bytes, size_bytes)
    said = capsys.readouterr().err + "".join(daemon.said() for daemon in nodes.daemons)
    used = set(operations.BY_NAME) - {"request_copies"}  # the copy is in memory
    assert set(re.findall(r"killed in (\w+)", said)) - {"request_copies"} == used


def test_a_client_that_cannot_map_the_inbox_sends_its_packs(nodes, monkeypatch):
    def refuse(fd, _size_bytes):
        os.close(fd)
        raise OSError("no address space")

    monkeypatch.setattr(agent.Mapping, "shared", refuse)
    tree = make_tree(nodes.sources / "unmapped", 900, seed=2)

    assert contents(nodes.a.get(tree, strict=True)) == contents(tree)


def test_what_a_client_writes_into_the_inbox_later_reaches_no_copy(nodes, monkeypatch):
    places, read_pack = [], trees.read_pack

    def read_and_keep(*arguments):
        places.append(read_pack(*arguments))
        return places[-1]

    monkeypatch.setattr(trees, "read_pack", read_and_keep)
    tree = make_tree(nodes.sources / "overwritten", 100, seed=3)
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
