"""Real daemons return the current bytes, and transfer no more than a change requires."""

import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, TICK_NS_MAX, FileVersion, origin_of
from swarmcache.disk import Cache
from tests.support.fuse_server import FuseServer
from tests.support.local_daemons import LocalDaemons

SIZE_BYTES = 4 * CHUNK_SIZE_MIN_BYTES
OLD, NEW = os.urandom(SIZE_BYTES), os.urandom(SIZE_BYTES)


def put(path, data):
    """Write in place and normalise the mtime, as `tar --mtime` does."""
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    os.utime(path, (1, 1))
    return path


def got(node, *paths):
    return [Path(os.fsdecode(copy)).read_bytes() for copy in node.get(*paths)]


def traffic(*nodes):
    """Bytes read from the file server, and bytes received from peers."""
    found = [node.status()["node"] for node in nodes]
    received = sum(sum(each["received_bytes"].values()) for each in found)
    assert received == sum(each["totals"]["from_peers_bytes"] for each in found)
    return sum(each["read_bytes"] for each in found), received


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("id")) as local:
        local.start_tracker()
        yield local.start_daemon("a"), local.start_daemon("b")


@pytest.mark.parametrize("how", ["in place", "rename", "rename of the directory"])
def test_new_content_with_the_same_size_and_mtime_reaches_every_node(nodes, tmp_path, how):
    source, other = put(tmp_path / "v1/file", OLD), put(tmp_path / "v2/file", NEW)
    assert got(nodes[0], source) == [OLD]

    if how == "in place":
        put(source, NEW)
    elif how == "rename":
        other.rename(source)
    else:
        source.parent.rename(tmp_path / "v0")
        other.parent.rename(source.parent)

    assert [got(node, source) for node in reversed(nodes)] == [[NEW], [NEW]]


@pytest.mark.parametrize("changed_chunks", [0, 1])
def test_a_new_ctime_costs_one_read_and_transfers_only_changed_chunks(
    nodes, tmp_path, changed_chunks
):
    source = put(tmp_path / "file", OLD)
    assert [got(node, source) for node in nodes] == [[OLD], [OLD]]
    read_bytes, received_bytes = traffic(*nodes)
    changed_bytes = changed_chunks * CHUNK_SIZE_MIN_BYTES
    content = NEW[:changed_bytes] + OLD[changed_bytes:]

    put(source, content).chmod(0o640)

    assert [got(node, source) for node in nodes] == [[content], [content]]
    assert traffic(*nodes) == (read_bytes + SIZE_BYTES, received_bytes + changed_bytes)


def test_a_source_whose_ctime_keeps_changing_is_cached(nodes, tmp_path):
    source = put(tmp_path / "file", OLD * 8)
    done = threading.Event()

    def change_ctime():
        while not done.wait(0.001):
            source.chmod(0o644)

    thread = threading.Thread(target=change_ctime)
    thread.start()
    try:
        assert got(nodes[0], source) == [OLD * 8]
    finally:
        done.set()
        thread.join()


def test_get_of_a_copy_returns_that_copy(nodes, tmp_path):
    (copy,) = nodes[0].get(put(tmp_path / "file", OLD))

    assert nodes[0].get(copy) == [copy]


def store_as_first_release(cache_dir, sources):
    """Cache the sources under version ids without identity, in an index without adoptions."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    cache = Cache.open([cache_dir], min_free=lambda _: 0, max_usage=lambda size: size)
    with closing(cache):
        for source in sources:
            status = source.stat()
            origin = origin_of(boot_id, status.st_uid)
            version = FileVersion(bytes(source), status.st_size, status.st_mtime_ns, origin)
            partial = cache.begin(version, SIZE_BYTES)
            partial.write_chunk(0, OLD, blake3(OLD).digest())
            partial.publish([])
            cache.make_durable([version.version_id])
    with closing(sqlite3.connect(cache_dir / ".swarmcache/index.sqlite")) as index:
        index.executescript("DROP TRIGGER adopted_removed; DROP TABLE adoption; DROP TABLE upgrade")
        index.execute("PRAGMA user_version = 2")


@pytest.mark.slow
def test_copies_of_the_first_release_are_hits_until_the_source_changes(tmp_path):
    names = ["one", "many1", "many2", "rewritten", "swapped/file", "later/file"]
    one, *many, rewritten, swapped, later = sources = [put(tmp_path / n, OLD) for n in names]
    spares = [put(tmp_path / f"spare{n}/file", NEW).parent for n in (0, 1)]
    time.sleep(2 * TICK_NS_MAX / 1e9)  # the sources must be older than their copies
    store_as_first_release(tmp_path / "cache-a", sources)
    put(rewritten, NEW)
    swapped.parent.rename(tmp_path / "gone0")
    spares[0].rename(swapped.parent)

    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon("a")
        assert node.run("locate", one).stdout
        assert got(node, one) + got(node, *many, later) == [OLD] * 4
        assert traffic(node) == (0, 0)
        later.parent.rename(tmp_path / "gone1")
        spares[1].rename(later.parent)
        (later.parent / "sibling").touch()  # hides the rename; only the adoption record helps
        assert got(node, rewritten, swapped, later) == [NEW] * 3


@pytest.mark.box
def test_a_rewrite_behind_the_attribute_cache_is_noticed(nodes, tmp_path):
    with FuseServer(tmp_path / "nfs", "nfs02:/export", attr_cache_s=30) as server:
        source = server.put("file", OLD)
        inode = server.files["file"]

        def rewrite(read):
            if read.offset + read.size_bytes == SIZE_BYTES and inode.data is OLD:
                inode.data, inode.ctime_ns = NEW, inode.ctime_ns + 1

        server.on_read = rewrite

        assert got(nodes[0], source) == [NEW]


@pytest.mark.box
def test_a_read_that_ignores_the_ctime_counts_only_when_another_confirms_it(nodes, tmp_path):
    """Every read changes the ctime. Three attempts fail, and the first reread has other bytes."""
    contents = iter([b"1", b"2", b"3", b"4"])
    with FuseServer(tmp_path / "nfs", "nfs03:/export") as server:
        source = server.put("file", b"0")
        inode = server.files["file"]

        def change(_):
            inode.data, inode.ctime_ns = next(contents, b"5"), inode.ctime_ns + 1

        server.on_read = change

        assert got(nodes[0], source) == [b"5"]
        assert len(server.reads) == 6


@pytest.mark.box
def test_a_miss_does_not_trust_the_attribute_cache(nodes, tmp_path):
    with FuseServer(tmp_path / "nfs", "nfs01:/export", attr_cache_s=30) as server:
        source = server.put("file", OLD)
        assert got(nodes[0], source) == [OLD]
        source.stat()
        inode = server.files["file"]
        inode.data, inode.ctime_ns = NEW, inode.ctime_ns + 1

        assert got(nodes[1], source) == [NEW]
