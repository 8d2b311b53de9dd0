"""Packs go from memory into the copy, with real daemons."""

import errno
import mmap
import os
import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.directories.client import trees
from swarmcache.engine.wire.snapshot import PACK_MAX_BYTES, SEGMENT_ENTRIES_MAX
from swarmcache.system.workers import operations
from testbed.box import wait_until
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons
from tests.support.trees import contents, put
from tests.support.users import OWN_NAME

pytestmark = pytest.mark.slow

MIB = 1 << 20
SMALL_NODE = '[cache]\nmax_usage = "48MiB"\n[transfer]\nuploads_max = 1\n'
# It keeps no recent packs, logs queries and unpackings, and does not unpack while a file exists.
# It takes directories with "aliased" in their path for an export that has other names.
DAEMON = """
import os, sys, time
from dataclasses import replace
from msgspec import structs
sys.path.insert(0, {parent!r})
from swarmcache.directories.daemon import pack_memory
from swarmcache.engine.daemon import pending
from swarmcache.engine.daemon.sources import examiner as source
from swarmcache.store.building.build import Build
pack_memory.RECENT_MAX_BYTES = 0
unpack, holders = Build.unpack_all, pending.PendingRequests.holders
examine = source.SourceExaminer.examine_directory

def paused_unpack(*arguments, **options):
    print("unpacking", file=sys.stderr, flush=True)
    while os.path.exists({top!r} + "/pause"):
        open({top!r} + "/paused", "w").close()
        time.sleep(0.02)
    return unpack(*arguments, **options)

def logged_holders(*arguments):
    print("query for holders", file=sys.stderr, flush=True)
    return holders(*arguments)

Build.unpack_all, pending.PendingRequests.holders = paused_unpack, logged_holders

def with_alias(*arguments):
    found = examine(*arguments)
    aliased = b"aliased" in found.source.root
    changed = replace(found.source, identity="export", aliased=True)
    return structs.replace(found, source=changed, stable_inodes=True) if aliased else found

source.SourceExaminer.examine_directory = with_alias
from swarmcache.cli import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Node ``a`` is the modified one."""
    top = tmp_path_factory.mktemp("packs")
    settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n'
    settings += '[gossip]\nrate_max = "off"\n'  # which would report so small a cache as full
    command = [sys.executable, "-c", DAEMON.format(parent=str(PACKAGE_PARENT), top=str(top))]
    with LocalDaemons(top) as daemons:
        daemons.start_tracker(settings)
        nodes = (
            daemons.start_daemon("a", settings, command=command),
            daemons.start_daemon("b", settings + SMALL_NODE),
        )
        third = daemons.start_daemon("c", settings)
        with Client(nodes[0].socket) as a, Client(nodes[1].socket) as b:
            yield SimpleNamespace(top=top, a=a, b=b, nodes=nodes, third=third)


@pytest.fixture
def tree(cluster, request):
    return cluster.top / "sources" / re.sub(r"\W", "_", request.node.name)


def resident_bytes(node):
    return int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1]) * mmap.PAGESIZE


def test_a_directory_takes_its_own_size_on_the_disk_and_leaves_nothing_in_memory(cluster, tree):
    for number in range(32):
        put(tree / str(number), MIB)
    assert contents(cluster.b.get(tree, strict=True)) == contents(tree)
    before_bytes = resident_bytes(cluster.nodes[0])

    copy = cluster.a.get(tree, strict=True)

    assert (copy.from_peers_bytes, contents(copy)) == (32 * MIB, contents(tree))
    assert resident_bytes(cluster.nodes[0]) < before_bytes + 12 * MIB
    for node in cluster.nodes:
        own_files = (node.cache_dir / ".swarmcache").glob("[op]*/**/*")
        assert sum(each.stat().st_size for each in own_files) < MIB


def test_a_pack_that_is_not_yet_unpacked_is_served(cluster, tree):
    put(tree / "a", 1000)
    (cluster.top / "paused").unlink(missing_ok=True)
    with ThreadPoolExecutor() as threads:
        (cluster.top / "pause").touch()
        try:
            first = threads.submit(cluster.a.get, tree, strict=True)
            wait_until((cluster.top / "paused").exists, 30, "the pack in memory")
            second = cluster.b.get(tree, strict=True)
        finally:
            (cluster.top / "pause").unlink()

        assert (first.result().from_file_server_bytes, second.from_peers_bytes) == (1000, 1000)


def test_packs_of_small_files_are_unpacked_one_at_a_time(cluster, tree):
    for number in range(SEGMENT_ENTRIES_MAX + 1):
        put(tree / str(number), 1)
    node = cluster.nodes[0]
    all_bytes = node.status()["node"]["read_bytes"] + SEGMENT_ENTRIES_MAX + 1
    before = node.said().count("unpacking")
    with ThreadPoolExecutor() as threads:
        (cluster.top / "pause").touch()
        try:
            copy = threads.submit(cluster.a.get, tree, strict=True)
            wait_until(lambda: node.status()["node"]["read_bytes"] >= all_bytes, 60, "all packs")
            wait_until(lambda: node.said().count("unpacking") > before, 30, "the first pack")
            begun = node.said().count("unpacking") - before
        finally:
            (cluster.top / "pause").unlink()

        assert begun == 1 and contents(copy.result()) == contents(tree)


def test_a_pack_whose_writable_file_was_changed_comes_from_the_file_server(cluster, tree):
    put(tree / "data.mdb", b"data"), put(tree / "lock.mdb", b"lock")
    copy = cluster.a.get(tree, strict=True)
    Path(copy, "lock.mdb").write_bytes(b"used")

    other = cluster.b.get(tree, strict=True)

    assert (other.from_file_server_bytes, contents(other)) == (8, contents(tree))
    assert cluster.a.get(tree, strict=True).hit


def test_a_changed_writable_file_costs_only_its_own_pack_of_a_group(cluster, tree):
    for number in range(20):
        put(tree / str(number), MIB)
    put(tree / "data.mdb", b"data"), put(tree / "lock.mdb", b"lock")
    Path(cluster.a.get(tree, strict=True), "lock.mdb").write_bytes(b"used")

    with Client(cluster.third.socket) as client:
        other = client.get(tree, strict=True)

    assert contents(other) == contents(tree)
    assert 0 < other.from_file_server_bytes <= PACK_MAX_BYTES


@pytest.mark.smoke
def test_a_late_node_gets_the_parts_of_a_group_from_a_copy(cluster, tree, monkeypatch):
    for number in range(40):
        put(tree / f"{number:02}", 300_000)
    may_finish, read_file = threading.Event(), operations._read_source

    def read_the_last_late(root, name, *rest):
        assert name != b"39" or may_finish.wait(60)
        return read_file(root, name, *rest)

    def has_unpacked(node):
        return Path(f"{node.cache_dir}/{OWN_NAME}{tree}/00").exists()

    monkeypatch.setattr(operations, "_read_source", read_the_last_late)
    with ThreadPoolExecutor() as threads, Client(cluster.third.socket) as client:
        try:
            first = threads.submit(cluster.a.get, tree, strict=True)
            wait_until(lambda: has_unpacked(cluster.nodes[0]), 60, "the first pack")
            late = threads.submit(client.get, tree, strict=True)
            wait_until(lambda: has_unpacked(cluster.third), 60, "that pack on the late node")
        finally:
            may_finish.set()
        copies = [first.result(), late.result()]

    assert [contents(copy) for copy in copies] == [contents(tree)] * 2
    assert sum(copy.from_file_server_bytes for copy in copies) == 40 * 300_000


def test_a_prefetch_unpacks_the_small_files_also_beside_a_writable_one(cluster, tree):
    put(tree / "data.mdb", b"data"), put(tree / "lock.mdb", b"lock")
    source, target = cluster.nodes

    done = source.run("prefetch", "--all", tree)

    assert done.returncode == 0, done.stderr
    assert contents(f"{target.cache_dir}/{OWN_NAME}{tree}") == contents(tree)


def test_a_request_asks_the_tracker_once_for_the_holders_of_aliased_packs(cluster, tree):
    for number in range(20):
        put(tree / str(number), MIB)
    before = cluster.nodes[0].said().count("query for holders")

    cluster.a.get(tree, strict=True)

    assert cluster.nodes[0].said().count("query for holders") == before + 2  # and once for donors


def test_an_unreadable_file_with_a_long_name_leads_to_a_careful_scan(cluster, tree, monkeypatch):
    put(tree.joinpath(*["d" * 100] * 6, "denied"))
    careful, scan_directory, read_file = [], trees.scan_directory, operations._read_source

    def scan(root, task, *rest):
        careful.append(task.careful)
        return scan_directory(root, task, *rest)

    def deny(*arguments):
        if not careful[-1]:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return read_file(*arguments)

    monkeypatch.setattr(trees, "scan_directory", scan)
    monkeypatch.setattr(operations, "_read_source", deny)

    assert cluster.a.get(tree).cached
    assert careful == [False, True]
