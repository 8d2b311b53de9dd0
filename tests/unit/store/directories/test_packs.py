"""Packs are assembled from copies, and the replicas that no copy holds have an owner."""

from contextlib import closing

import pytest
from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.engine.wire.snapshot import SYNTHETIC_PREFIX
from swarmcache.store.cache_directory import cache_dir
from swarmcache.store.directories.packs import pack_layout
from tests.support.directories.cached_trees import MIB, Tree, open_cache, store

__all__ = ["open_cache"]  # fixture


def pack_of(tree):
    return tree.source.pack_version(tree.snapshot.segments[0])


def store_unlinked(cache, version, data):
    """As a snapshot is stored, and as 0.3.0 stored a pack."""
    partial = cache.begin(version, pack_layout(len(data)).chunk_size_bytes)
    partial.write_chunk(0, data, blake3(data).digest())
    partial.publish(())
    cache.make_durable([version.version_id])


def is_stored(cache, version):
    return cache.disks.all[0].index.find(version.version_id) is not None


def test_a_pack_with_a_writable_file_is_served_until_that_differs(open_cache):
    cache, tree = open_cache(), Tree("/data", {"a": b"12", "lock.mdb": b"345"})
    copy, pack_id = tree.get(cache), pack_of(tree).version_id
    with closing(cache.open_source(pack_id)) as source:
        assert source.pack.data == b"12345"
        assert cache.manifest(pack_id).digests == (source.pack.digest,)

    (copy / "lock.mdb").write_bytes(b"job")

    assert cache.open_source(pack_id) is None
    assert cache.take_damaged() == {pack_id: None}
    assert tree.is_hit(cache)


def test_a_pack_with_a_singly_cached_file_is_served(open_cache):
    cache, tree = open_cache(), Tree("/data", {"a": b"12", "b": b"345"})
    store(cache, b"/data/b", b"345")
    tree.get(cache)

    with closing(cache.open_source(pack_of(tree).version_id)) as source:
        assert source.pack.data == b"12345"


@pytest.mark.parametrize("restarted", [False, True])
def test_superseded_packs_are_evicted_first_however_young(open_cache, restarted):
    cache, old = open_cache(room_mib=4, min_age_s=3600), Tree("/data", {"a": bytes(MIB)})
    store_unlinked(cache, pack_of(old), bytes(MIB))
    if restarted:
        cache = open_cache(room_mib=4, min_age_s=3600)

    store(cache, b"/large", bytes(7 * MIB // 2))

    assert not is_stored(cache, pack_of(old))


def test_idle_replicas_of_directories_are_removed_unless_they_are_needed(open_cache, monkeypatch):
    cache = open_cache()
    tree = Tree("/data", {"a": b"1"})
    current = tree.source.snapshot_version(tree.snapshot.digest, len(tree.snapshot.data))
    superseded = tree.source.snapshot_version(b"older", 1)
    lookalike = FileVersion(b"/data/" + SYNTHETIC_PREFIX + b"pack-0", 1, 0)
    versions = [current, superseded, lookalike, pack_of(tree)]
    for version in versions:
        store_unlinked(cache, version, b"1" * version.size_bytes)
    tree.get(cache)
    cache.look_after()
    cache = open_cache()
    cache.keep_limits()
    assert all(is_stored(cache, each) for each in versions)

    monkeypatch.setattr(cache_dir, "SPARE_IDLE_S", -1.0)
    cache.keep_limits()

    assert [each for each in versions if is_stored(cache, each)] == [current, lookalike]
