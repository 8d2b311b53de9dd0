"""Directories as snapshots and packs, with real daemons that take ``SOURCES`` for a file server."""

import _thread
import itertools
import math
import os
import struct
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.directories.client import scan, scan_entries, session, trees
from swarmcache.directories.client.root import Root
from swarmcache.directories.logic.grants import GRANT_S
from swarmcache.engine.client.local_socket import Connection, Connections
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.local import Failed, encode_answer
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES, Kind, Snapshot
from swarmcache.system.workers import operations
from testbed.box import wait_until
from tests.support.disk_helpers import needs_root
from tests.support.local_daemons import LocalDaemons
from tests.support.no_threads import refuse_call_threads
from tests.support.trees import contents, put
from tests.support.users import OWN_NAME

LARGE = PACKED_FILE_MAX_BYTES + 1
UID = 54321


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("trees")
    sources = directory / "sources"
    settings = (
        f'[file_servers.nfs]\npaths = ["{sources}"]\n[get]\nimmutable = ["{sources}/frozen"]\n'
    )
    with LocalDaemons(directory) as daemons:
        daemons.start_tracker()
        nodes = [daemons.start_daemon(name, settings) for name in "ab"]
        with Client(nodes[0].socket) as a, Client(nodes[1].socket) as b:
            yield SimpleNamespace(sources=sources, a=a, b=b, nodes=nodes)


@pytest.fixture
def tree(cluster, request):
    return cluster.sources / request.node.name / "tree"


@pytest.fixture
def scans(monkeypatch):
    """The roots that this process has scanned."""
    roots, scan_directory = [], trees.scan_directory
    monkeypatch.setattr(
        trees,
        "scan_directory",
        lambda root, *rest: roots.append(root.path) or scan_directory(root, *rest),
    )
    return roots


def after_each_scan(monkeypatch, action):
    scan_directory = trees.scan_directory

    def scan(*arguments):
        snapshot = scan_directory(*arguments)
        action()
        return snapshot

    monkeypatch.setattr(trees, "scan_directory", scan)


@pytest.mark.slow
def test_a_directory_is_read_once_and_a_change_costs_one_file(cluster, tree):
    for number in range(600):
        put(tree / f"d{number % 3}" / f"f{number}", 32 << 10)
    put(tree / "large", LARGE), put(tree / "empty", b"")

    cold, peer, hit = (each.get(tree, strict=True) for each in (cluster.a, cluster.b, cluster.b))

    assert contents(cold) == contents(peer) == contents(tree)
    assert cold.from_file_server_bytes == peer.from_peers_bytes == (600 << 15) + LARGE
    assert (cold.hit, peer.from_file_server_bytes, hit.hit) == (False, 0, True)
    assert cluster.a.status()["cluster"]["nodes"][0]["replicas"] < 30

    put(tree / "d1" / "f1", 32 << 10)
    changed = cluster.b.get(tree, strict=True)
    assert changed.from_file_server_bytes == 32 << 10
    assert contents(changed) == contents(tree)


@pytest.mark.slow
def test_a_sparse_file_is_admitted_by_its_data(tmp_path):
    image = put(tmp_path / "sources/tree/image", 4096)
    os.truncate(image, 24 << 20)
    settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/sources"]\n[cache]\nmax_usage = "16MiB"\n'
    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        with Client(daemons.start_daemon("a", settings).socket) as client:
            assert contents(client.get(image.parent, strict=True)) == contents(image.parent)


@pytest.mark.slow
def test_max_stale_uses_the_snapshot_of_another_node(cluster, tree, scans):
    put(tree / "a", b"old")
    cluster.a.get(tree, strict=True)
    put(tree / "a", b"new")

    stale = contents(cluster.b.get(tree, strict=True, max_stale_s=600))
    assert (stale, len(scans)) == ({"a": b"old"}, 1)
    assert contents(cluster.b.get(tree, strict=True, max_stale_s=0.001)) == {"a": b"new"}


def test_an_immutable_directory_is_scanned_once_and_restored_after_a_cleaner(cluster, scans):
    tree = put(cluster.sources / "frozen" / "set" / "sub" / "a", b"a").parents[1]
    cluster.a.get(tree, strict=True)
    Path(cluster.b.get(tree, strict=True), "sub", "a").unlink()

    assert (contents(cluster.b.get(tree, strict=True)), len(scans)) == ({"sub/a": b"a"}, 1)


def test_concurrent_requests_share_scans(cluster, tree, scans, monkeypatch):
    put(tree / "a")
    asked = threading.Barrier(8)
    waiting = [threading.Event() for _ in range(8)]
    after_each_scan(monkeypatch, lambda: [each.wait(10) for each in waiting])

    def get(number):
        asked.wait()
        client = (cluster.a, cluster.b)[number % 2]
        return contents(client.get(tree, None, lambda _: waiting[number].set(), strict=True))

    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(get, range(8))) == [{"a": b"x"}] * 8
    assert len(scans) <= 2


def test_links_and_odd_entries(cluster, tree):
    outside = tree.parent / "outside"
    put(tree / "sub" / "a", b"a").chmod(0o4755)
    put(outside / "val" / "v", b"v"), put(outside / "blob", LARGE), put(outside / "small", b"s")
    os.link(tree / "sub" / "a", tree / "z")
    os.mkfifo(tree / "fifo")
    same = {"inside": "sub/a", "system": "/usr/bin/env", "dangling": "nowhere", "loop": "loop"}
    others = {"absolute": tree / "sub", "val": "../outside/val", "above": ".."}
    others |= {"blob": outside / "blob", "small": "../outside/small", "lost": "../nowhere"}
    for name, text in (same | others).items():
        (tree / name).symlink_to(text)
    (outside / "val" / "cycle").symlink_to(tree / "val")

    answer = cluster.a.get(tree, strict=True)

    copy = Path(answer)
    assert {name: os.readlink(copy / name) for name in same} == same
    assert (copy / "lost").readlink() == tree.parent / "nowhere"
    for name in (".", "sub", "inside", "absolute", "lost"):
        assert (copy / name).lstat().st_mtime_ns == (tree / name).lstat().st_mtime_ns
    for name in ("absolute/a", "val/v", "val/cycle/v", "blob", "small", "z"):
        assert (copy / name).read_bytes() == (tree / name).read_bytes()
        assert (copy / name).resolve().is_relative_to(cluster.nodes[0].cache_dir)
    for name in ("blob", "small"):
        assert (copy / name).lstat().st_mtime_ns == (tree / name).stat().st_mtime_ns
    assert (copy / "z").samefile(copy / "sub" / "a")
    assert (copy / "z").stat().st_mode & 0o4100 == 0o100
    assert [name for name, _ in answer.originals] == [b"above", b"fifo"]
    assert (copy / "fifo").resolve() == tree / "fifo"


def test_files_with_one_inode_number_are_not_taken_for_one_file(cluster, tree, monkeypatch):
    """As in the subvolumes of Btrfs behind one NFS export."""
    tree.mkdir(parents=True)
    for name in ("cat", "dog"):
        (tree / name).symlink_to(put(tree.parent / name, name.encode()))
    file_key, cat = scan_entries._file_key, (tree / "cat").stat()
    monkeypatch.setattr(scan_entries, "_file_key", lambda path, _: file_key(path, cat))

    assert contents(cluster.a.get(tree, strict=True)) == {"cat": b"cat", "dog": b"dog"}


def test_a_file_that_becomes_a_directory_after_the_scan_causes_another(cluster, tree, monkeypatch):
    file = put(tree / "a")
    after_each_scan(monkeypatch, lambda: file.is_dir() or file.unlink() or put(file / "b"))

    assert contents(cluster.a.get(tree, timeout_s=15, strict=True)) == {"a/b": b"x"}


def test_a_growing_file_becomes_a_link_to_the_original(cluster, tree, monkeypatch):
    put(tree / "model", b"weights")
    with put(tree / "log").open("ab", buffering=0) as log:
        after_each_scan(monkeypatch, lambda: log.write(b"step\n"))
        answer = cluster.a.get(tree, strict=True)

    assert Path(answer, "log").resolve() == tree / "log"
    assert not Path(answer, "model").is_symlink()
    assert "log': it keeps changing" in answer.complaints()[0]


@pytest.mark.parametrize("swapped", ["", "sub"])
def test_a_directory_swapped_after_the_scan_gives_one_version(cluster, tree, monkeypatch, swapped):
    successor = tree.with_name("next")
    for name in ("sub/a", "sub/b"):
        put(tree / name, b"old"), put(successor / name, b"new")

    def swap():
        if (successor / swapped).exists():
            (tree / swapped).rename(tree.with_name("former"))
            (successor / swapped).rename(tree / swapped)

    after_each_scan(monkeypatch, swap)
    assert contents(cluster.a.get(tree, strict=True)) == {"sub/a": b"new", "sub/b": b"new"}


@pytest.mark.parametrize("step", ["scan_directory", "read_pack"])
def test_a_killed_client_holds_up_no_other_request(cluster, tree, step):
    put(tree / "a", b"a")
    program = (
        "import os, sys, swarmcache; from swarmcache.directories.client import trees;"
        f"trees.{step} = lambda *_: os.kill(os.getpid(), 9);"
        "swarmcache.Client(sys.argv[1]).get(sys.argv[2])"
    )
    killed = subprocess.run(
        [sys.executable, "-c", program, cluster.nodes[0].socket, tree], check=False
    )

    assert killed.returncode == -9
    for client in (cluster.a, cluster.b):
        assert contents(client.get(tree, strict=True)) == {"a": b"a"}


@pytest.mark.slow
def test_a_long_list_of_files_travels_in_packs(cluster, tree):
    files = [put(tree / f"d{number % 7}" / f"f{number}", b"%d" % number) for number in range(1000)]
    put(tree / "unlisted")
    (tree / "link").symlink_to(files[0])
    files += [put(tree / "large", LARGE), tree / "link", files[3]]
    before = cluster.a.status()["cluster"]["nodes"]

    for client in (cluster.a, cluster.b):
        *answers, missing = client.get_many([*files, tree / "missing"])
        assert all(each.cached for each in answers) and not missing.usable
        assert [Path(each).read_bytes() for each in answers] == [it.read_bytes() for it in files]
        assert not (Path(answers[0]).parents[1] / "unlisted").exists()
    after = cluster.a.status()["cluster"]["nodes"]
    assert after[0]["replicas"] - before[0]["replicas"] < 20


@pytest.mark.box
@needs_root
def test_a_user_gets_nothing_unreadable_from_the_scan_and_packs_of_another():
    with tempfile.TemporaryDirectory() as name, LocalDaemons(top := Path(name)) as daemons:
        top.chmod(0o755)
        daemons.start_tracker()
        node, tree = daemons.start_daemon(), top / "tree"
        put(tree / "public", b"public"), put(tree / "secret", b"secret").chmod(0o600)
        put(tree / "closed" / "a").parent.chmod(0o700)
        denied = [(1, 6, -1), (2, 0, UID), (4, 4, -1), (0x10, 4, -1), (0x20, 4, -1)]
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in denied)
        os.setxattr(put(tree / "acl", b"secret"), "system.posix_acl_access", acl)
        node.get(tree)

        done = node.run("get", "--strict", "--max-stale", "1h", tree, uid=UID)

        copy = Path(os.fsdecode(done.stdout.strip()))
        assert done.returncode == 0, done.stderr
        links = {each.name for each in copy.iterdir() if each.is_symlink()}
        assert links == {"acl", "closed", "secret"}
        assert done.stderr.count(b"Permission denied") == 3
        assert (copy / "public").read_bytes() == b"public"


@needs_root
def test_an_exact_scan_checks_access_that_depends_on_a_group(tmp_path):
    """The mode says that the user's group may read the file, but an ACL admits only another."""
    only_other = [(1, 6, -1), (4, 0, -1), (8, 4, UID + 1), (0x10, 4, -1), (0x20, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in only_other)
    tmp_path.chmod(0o755)
    os.chown(put(tmp_path / "secret"), 0, UID)
    os.setxattr(tmp_path / "secret", "system.posix_acl_access", acl)
    root, task = Root(bytes(tmp_path)), Scan(0, 1, False, False, [], False, True)

    def kinds(groups):
        receive, send = os.pipe()
        if not (pid := os.fork()):
            try:
                os.setgroups(groups), os.setgid(UID), os.setuid(UID)
                os.write(send, scan.scan_directory(root, task, Workers(1), lambda: math.inf))
            finally:
                os._exit(0)
        os.close(send), os.waitpid(pid, 0)
        with open(receive, "rb") as pipe:
            return [entry.kind for entry in Snapshot(pipe.read()).entries()]

    assert (kinds([UID + 1]), kinds([])) == ([Kind.FILE], [Kind.ORIGINAL])


@pytest.mark.slow
def test_a_daemon_killed_during_a_copy_leaves_nothing_that_counts_as_complete(
    tmp_path, monkeypatch
):
    tree, read_pack, packs = tmp_path / "tree", trees.read_pack, itertools.count()
    for number in range(30):
        put(tree / f"f{number}", PACKED_FILE_MAX_BYTES)
    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        node = daemons.start_daemon()
        copy = Path(f"{node.cache_dir}/{OWN_NAME}{tree}")

        def read_or_kill(*arguments):
            if next(packs) == 1:
                wait_until(lambda: any(copy.iterdir()), 30, "the first pack")
                node.kill()
            return read_pack(*arguments)

        with Client(node.socket) as client:
            monkeypatch.setattr(trees, "read_pack", read_or_kill)
            assert not client.get(tree).cached
            daemons.start_daemon()
            answer = client.get(tree, strict=True, max_stale_s=600)
        assert contents(answer) == contents(tree)


def test_a_timeout_during_the_scan_gives_the_slot_back(cluster, tree, monkeypatch):
    put(tree / "sub" / "a")
    returned, examine = threading.Event(), scan._Scanner._examine

    def hang_and_examine(scanner, *arguments):
        returned.wait(30)
        monkeypatch.setattr(scanner, "_gate", lambda: None)  # as if it had just been passed
        examine(scanner, *arguments)

    monkeypatch.setattr(scan._Scanner, "_examine", hang_and_examine)
    monkeypatch.setattr(session, "GRACE_S", 0.5)

    def slots_used():
        return sum(each["slots_used"] for each in cluster.a.status()["cluster"]["file_servers"])

    assert cluster.a.get(tree, timeout_s=0).path == str(tree)
    returned.set()
    wait_until(lambda: not slots_used(), 10, "a free slot")


@pytest.mark.slow
def test_the_daemon_removes_the_rest_of_an_evicted_directory(tmp_path):
    for number in range(300):
        put(tmp_path / f"sources/tree/{number}", 16 << 10)
    other = put(tmp_path / "sources/other", 4 << 20)
    limits = 'max_usage = "16MiB"\nmin_age = 0\n'
    settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/sources"]\n[cache]\n{limits}'
    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        node = daemons.start_daemon("a", settings)
        with Client(node.socket) as client:
            client.connections.claims = False
            copy = Path(client.get(other.with_name("tree"), strict=True))
            client.get(other, strict=True)
        assert not copy.exists()
        wait_until(lambda: not any(node.cache_dir.glob("*/.swarmcache-evicted-*")), 30, "removal")


@pytest.mark.slow
@pytest.mark.parametrize("threads", [0, 1, 3])
def test_a_client_at_its_process_limit_caches_a_directory_as_a_whole(
    cluster, tree, monkeypatch, threads
):
    """The pack takes longer than a grant lasts, so the client must listen while it reads."""
    for number in range(6):
        put(tree / f"below/{number}/small", 1000)
    put(tree / "large", LARGE)
    read_file, allowed = operations._read_source, iter(range(threads))
    start, start_worker = threading.Thread.start, _thread.start_new_thread

    def read_slowly(*arguments):
        time.sleep(GRANT_S / 4)
        return read_file(*arguments)

    def start_few(thread):
        if next(allowed, None) is None:
            raise RuntimeError("can't start new thread")
        start(thread)

    def start_few_workers(function, *arguments):
        return next(allowed, None) is not None and bool(start_worker(function, arguments))

    monkeypatch.setattr(operations, "_read_source", read_slowly)
    monkeypatch.setattr(threading.Thread, "start", start_few)
    monkeypatch.setattr("swarmcache.engine.client.workers.start_thread", start_few_workers)
    refuse_call_threads(monkeypatch)
    answer = cluster.a.get(tree, strict=True)
    monkeypatch.undo()

    assert contents(answer) == contents(tree)
    assert answer.file_count == 7


def test_a_busy_daemon_is_asked_again_for_the_whole_directory(cluster, tree, monkeypatch):
    put(tree / "file")
    receive_line, refusals = Connection.receive_line, [encode_answer(Failed("later", busy=True))]

    def refuse_once(connection, *arguments):
        return refusals.pop() if refusals else receive_line(connection, *arguments)

    def send_unless_refused(connections, line, *fds):
        return (connections.connect(), False) if refusals else send(connections, line, *fds)

    send = Connections.send
    monkeypatch.setattr(Connections, "send", send_unless_refused)
    monkeypatch.setattr(Connection, "receive_line", refuse_once)

    assert cluster.a.get(tree, strict=True).file_count == 1


@pytest.mark.slow
def test_a_link_to_a_large_file_elsewhere_leaves_no_outdated_index_there(cluster, tree):
    data, index = put(tree.parent / "data", LARGE), put(tree.parent / "index", b"old")
    tree.mkdir()
    (tree / "link").symlink_to(data)
    cluster.a.get_many([data, index], strict=True)
    put(data, LARGE)
    put(index, b"newer")

    copy = Path(cluster.a.get(tree, strict=True), "link").resolve()

    assert copy.with_name("index").read_bytes() == b"newer"
