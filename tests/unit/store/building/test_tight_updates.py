"""Updates of a user's directory that does not fit twice."""

import os

import pytest

from swarmcache.errors import NoSpace
from swarmcache.store.room.space import Demand, Earmark
from tests.support.directories.cached_trees import (
    MIB,
    begin_shard,
    content,
    open_cache,
    shards,
    store,
    version_of,
)

__all__ = ["open_cache"]  # fixture


def test_a_version_with_the_same_size_and_mtime_gets_the_room_of_the_former(open_cache):
    cache = open_cache(room_mib=5, min_age_s=3600)
    shards("ab").get(cache)

    copy = shards("ab", b"y").get(cache)

    assert [data[:1] for data in content(copy).values()] == [b"y", b"y"]


def test_lost_files_give_way_and_the_unchanged_ones_stay(open_cache):
    cache = open_cache(room_mib=5)
    shards("ab").get(cache)

    build = shards("ac").begin(cache)
    assert build.room.download_bytes < 3 * MIB
    shards("ac").fill(cache, build)

    assert sorted(os.listdir(build.commit().path)) == [b"a", b"c"]


@pytest.mark.parametrize(("min_age_s", "names"), [(3600, "cd"), (0, "cde")])
def test_a_copy_stays_if_it_is_young_or_its_successor_never_fits(open_cache, min_age_s, names):
    cache = open_cache(room_mib=5, min_age_s=min_age_s)
    shards("ab").get(cache)

    with pytest.raises(NoSpace):
        shards(names).get(cache)

    assert shards("ab").is_hit(cache)


def test_a_build_that_was_killed_gives_up_the_large_files_that_it_had_found(open_cache):
    cache = open_cache(room_mib=5)
    store(cache, b"/nfs/data/a", b"x" * (2 * MIB))
    shards("a").begin(cache)
    cache = open_cache(room_mib=5, killed=True)

    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


@pytest.mark.parametrize("times", [1, 2, 3])
def test_the_downloads_of_an_aborted_build_give_way(open_cache, times):
    cache = open_cache(room_mib=5, min_age_s=3600)
    for _ in range(times):
        build = shards("a").begin(cache)
        begin_shard(cache, b"a").close()
        build.abort()

    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


@pytest.mark.parametrize("another_evicts", [False, True])
def test_the_room_of_a_build_is_never_free_before_its_download_has_it(
    open_cache, monkeypatch, another_evicts
):
    cache = open_cache(room_mib=3)
    (disk,) = cache.disks.all
    build = shards("a").begin(cache)
    begin, reserved = disk.downloads.begin, []

    def note_and_begin(*arguments, **options):
        reserved.append(disk.account.reserved_bytes())
        return begin(*arguments, **options)

    monkeypatch.setattr(disk.downloads, "begin", note_and_begin)
    if another_evicts:  # which refuses the first attempt
        disk.account.evicting_for = Demand(version_of(b"/nfs/other", b""), 2 * MIB)

    begin_shard(cache, b"a").discard()

    assert [size_bytes // MIB for size_bytes in reserved] == [2] * (1 + another_evicts)
    assert disk.account.reserved_bytes() < MIB
    build.abort()


def test_a_refusal_restores_just_the_earmarks_that_it_took_over(open_cache):
    (disk,) = open_cache().disks.all
    spent = []

    def spend(size_bytes, _inodes):
        spent.append(size_bytes)

    own = [Earmark(disk.account, size_bytes, spend) for size_bytes in (1, 2)]
    others = [Earmark(None, 3, spend), Earmark(disk.account, 4, spend, is_released=True)]

    with pytest.raises(NoSpace), disk.account.taking_over([*own, *others]):
        raise NoSpace("refused")

    assert spent == [1, 2, -1, -2]
