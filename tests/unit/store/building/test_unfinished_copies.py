"""The room of a directory's groups, and what becomes of a copy whose build was aborted."""

import itertools
import os
import time
from contextlib import closing, suppress

import pytest
from blake3 import blake3

from swarmcache.chunks import FileVersion, TinyFile
from swarmcache.disk import Cache
from swarmcache.engine.layout.object_files import ObjectFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import NoSpace
from swarmcache.store.building import admission
from swarmcache.store.records.record import INODES_PER_COPY, Record, Scope
from swarmcache.store.room.space import OVERHEAD_BYTES, Demand
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    begin_shard,
    open_cache,
    shards,
    store,
    version_of,
)

__all__ = ["open_cache"]  # fixture


DATA = b"x" * (2 * MIB)
HOUR_S = 3600
OTHER = User(ME.uid, "other")


def clip(name, data=DATA):
    return version_of(b"/nfs/data/" + name.encode(), data)


def begin_group(cache, names):
    (batch,) = cache.begin_batch([clip(name) for name in names], len(DATA))
    return batch


def whole(name):
    return TinyFile(clip(name).version_id, blake3(DATA).digest(), DATA)


def arrive(cache, batch, names):
    """Store files of a group, and look them up as the directory's client does."""
    batch.install(list(map(whole, names)), [ME])
    return cache.lookup_many([clip(name) for name in names], ME, for_directory=True)


def cancelled(cache, names, meanwhile=lambda: None):
    """Abort the build of a directory after its files have arrived. Returns their paths."""
    build = shards(names).begin(cache)
    batch = begin_group(cache, names)
    paths = arrive(cache, batch, names)
    batch.close()
    meanwhile()
    build.abort()
    return paths


def reserved_mib(cache):
    return sum(disk.account.reserved_bytes() for disk in cache.disks.all) // MIB


def test_a_directorys_demand_has_the_overhead_of_its_inodes():
    demand = admission.demand_for(Record(ME, b"/d", Scope.DIRECTORY), MIB, 2 * INODES_PER_COPY)

    assert (demand.size_bytes, demand.files) == (MIB + 2 * OVERHEAD_BYTES, 2)
    assert demand.version == FileVersion(b"/d", 0, 0)


def test_a_group_takes_over_the_room_of_its_directory(open_cache):
    cache = open_cache(room_mib=5)
    build = shards("ab").begin(cache)

    batch = begin_group(cache, "ab")
    assert reserved_mib(cache) == 4
    arrive(cache, batch, "ab")
    batch.close()

    assert reserved_mib(cache) == 0
    assert sorted(os.listdir(build.commit().path)) == [b"a", b"b"]


@pytest.mark.parametrize("arrived", ["", "a", "b", "ac"])
def test_a_failed_group_returns_the_room_that_it_has_not_used(open_cache, arrived):
    cache = open_cache(room_mib=7)
    build = shards("abc").begin(cache)
    batch = begin_group(cache, "abc")
    arrive(cache, batch, arrived)

    batch.close()

    assert reserved_mib(cache) == 2 * (3 - len(arrived))
    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", DATA)
    shards("abc").fill(cache, build)
    assert reserved_mib(cache) == 0
    assert len(os.listdir(build.commit().path)) == 3


def test_the_room_that_a_group_returns_does_not_count_twice(open_cache, monkeypatch):
    cache = open_cache(room_mib=5)
    (disk,) = cache.disks.all
    build = shards("ab").begin(cache)
    batch = begin_group(cache, "ab")
    room_bytes = disk.account.room_bytes()

    with monkeypatch.context() as patch:
        patch.setattr(disk.partials, "give_back", lambda _: None)  # the moment before the end
        batch.close()

    assert disk.account.room_bytes() == room_bytes
    build.abort()


def test_a_refused_group_leaves_the_room_to_its_directory(open_cache):
    cache = open_cache(room_mib=3)
    build = shards("a").begin(cache)

    with pytest.raises(NoSpace):
        begin_group(cache, "ab")  # the second file is not of the directory

    assert reserved_mib(cache) == 2
    begin_shard(cache, b"a").discard()
    assert reserved_mib(cache) == 0
    build.abort()


def test_a_group_waits_for_another_eviction_and_then_takes_its_room(open_cache):
    cache = open_cache(room_mib=3)
    (disk,) = cache.disks.all
    build = shards("a").begin(cache)
    disk.account.evicting_for = Demand(version_of(b"/nfs/other", b""), 2 * MIB)

    batch = begin_group(cache, "a")

    assert reserved_mib(cache) == 2
    batch.close()
    assert reserved_mib(cache) == 2
    build.abort()


def test_the_room_of_a_group_that_outlives_its_build_becomes_free(open_cache):
    cache = open_cache(room_mib=5)
    build = shards("ab").begin(cache)
    batch = begin_group(cache, "ab")

    build.abort()
    assert reserved_mib(cache) == 4
    batch.close()

    assert reserved_mib(cache) == 0


def test_the_next_build_counts_on_the_room_of_a_group_that_is_still_running(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    first = shards("ab").begin(cache)
    batch = begin_group(cache, "ab")
    first.abort()

    second = shards("ab").begin(cache)
    arrive(cache, batch, "ab")
    batch.close()

    assert len(os.listdir(second.commit().path)) == 2


def test_a_directory_holds_the_files_of_its_groups_while_it_is_built(open_cache):
    cache = open_cache(room_mib=5)

    def another_request():
        with pytest.raises(NoSpace):
            store(cache, b"/nfs/other", DATA)

    assert all(map(os.path.exists, cancelled(cache, "ab", another_request)))


@pytest.mark.parametrize("attempts", [1, 2])
def test_min_age_does_not_protect_what_no_job_has_got(open_cache, attempts):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    cancelled(cache, "ab")
    for _ in range(attempts - 1):
        shards("ab").begin(cache).abort()

    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


WAYS_TO_GET = {
    "get": lambda cache: cache.lookup(clip("a"), OTHER),
    "list": lambda cache: cache.lookup_many([clip("a")], OTHER),
    "prefetch": lambda cache: cache.renew(clip("a").version_id),
    "directory": lambda cache: shards("a", user=OTHER).get(cache),
}


@pytest.mark.parametrize("way", WAYS_TO_GET)
@pytest.mark.parametrize("when", ["before", "during", "after"])
def test_min_age_protects_a_file_that_a_job_has_got(open_cache, way, when):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    if when == "before":
        store(cache, clip("a").path, DATA, OTHER)
        build = shards("ab").begin(cache)
        store(cache, clip("b").path, DATA)
        build.abort()
    else:
        cancelled(cache, "ab", lambda: when == "during" and WAYS_TO_GET[way](cache))
    if when == "after":
        WAYS_TO_GET[way](cache)

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert cache.manifest(clip("a").version_id) is not None


def test_min_age_protects_a_given_file_that_is_downloaded_again(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)

    def give_and_download_again():
        cache.lookup(clip("a"), ME)
        cache.drop(clip("a").version_id)
        batch = begin_group(cache, "a")
        arrive(cache, batch, "a")
        batch.close()

    (given,) = cancelled(cache, "a", give_and_download_again)

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))
    assert os.path.exists(given)


def test_a_build_that_has_ended_takes_no_download(open_cache):
    cache = open_cache()
    build = shards("a").begin(cache)

    build.abort()

    assert build.earmark(clip("a")) is None


def cancelled_again(cache, names):
    """Abort a build whose files are all cached already."""
    build = shards(names).begin(cache)
    assert all(cache.lookup_many([clip(name) for name in names], ME, for_directory=True))
    build.abort()


def test_a_build_does_not_make_young_what_has_arrived_late(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    arrive_late(cache)

    cancelled_again(cache, "ab")

    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


def test_a_build_does_not_make_young_what_arrives_from_the_one_before(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    first = shards("ab").begin(cache)
    batch = begin_group(cache, "ab")
    first.abort()

    second = shards("ab").begin(cache)
    arrive(cache, batch, "ab")
    batch.close()
    second.abort()

    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


@pytest.mark.parametrize("age_s", [0, 2 * HOUR_S])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_build_leaves_the_protection_of_a_cached_file_as_it_was(
    open_cache, monkeypatch, age_s, is_flushed
):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    now_s = time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s - 3 * HOUR_S)
        given = store(cache, clip("a").path, DATA)
        patch.setattr(time, "time", lambda: now_s - age_s)
        cache.lookup(clip("a"), ME)
    monkeypatch.setattr(ObjectFiles, "read_s", lambda *_: 0.0)  # the atime is not backdated
    if is_flushed:
        cache.disks.all[0].flush()

    cancelled_again(cache, "a")
    with suppress(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert given.exists() == (age_s == 0)


@pytest.mark.parametrize("is_read_first", [False, True])
def test_min_age_protects_an_old_file_that_a_job_reads(open_cache, monkeypatch, is_read_first):
    cache, now_s = open_cache(room_mib=5, min_age_s=HOUR_S), time.time()
    (disk,) = cache.disks.all
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s - 2 * HOUR_S)
        given = store(cache, clip("a").path, DATA)
    read_s = now_s if is_read_first else 0.0
    monkeypatch.setattr(disk.store.objects, "read_s", lambda _: read_s)  # the atime

    cancelled_again(cache, "a")
    read_s = read_s or time.time()

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))
    assert given.exists()


@pytest.mark.parametrize("is_flushed", [False, True])
def test_an_unfinished_copy_holds_just_the_old_files_of_all_disks(
    tmp_path, monkeypatch, is_flushed
):
    monkeypatch.setattr("swarmcache.disk.check_places", lambda _: None)  # they share one disk
    monkeypatch.setattr(admission, "FILES_MAX", 1)
    monkeypatch.setattr(ObjectFiles, "read_s", lambda *_: 0.0)  # the atime is not backdated
    roots = [tmp_path / "0", tmp_path / "1"]
    for root in roots:
        root.mkdir()
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 64 * MIB, "min_age_s": HOUR_S}
    old, young, now_s = "abcd", "efgh", time.time()

    with closing(Cache.open(roots, **limits)) as cache:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: now_s - 2 * HOUR_S)
            for name, disk in zip(old + young, itertools.cycle(cache.disks.all)):
                store(disk, clip(name).path, DATA)
        cache.pin(clip("a").version_id, ME.uid)  # which is a use
        cache.lookup_many([clip(name) for name in young], ME)
        for disk in cache.disks.all if is_flushed else ():
            disk.flush()

        cancelled_again(cache, old + young)

        held = [name for name in old + young if clip(name).version_id in cache.trees.holds.holders]
        assert held == list("bcd")
        assert not cache.disks.all[0].store.hooks.streamed


def test_nothing_is_evicted_in_vain_beside_files_that_jobs_have_got(open_cache):
    cache = open_cache(room_mib=7, min_age_s=HOUR_S)
    for name in "ab":
        store(cache, clip(name).path, DATA, OTHER)
    build = shards("abc").begin(cache)
    batch = begin_group(cache, "c")
    (arrived,) = arrive(cache, batch, "c")
    batch.close()
    build.abort()

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert os.path.exists(arrived)


def test_an_aborted_update_holds_the_new_files_of_a_copy_that_a_job_has(open_cache):
    cache = open_cache()
    shards("a").get(cache)
    build = shards("a", b"y").begin(cache)
    shards("a", b"y").fill(cache, build)

    build.abort()

    assert len(cache.trees.holds.holders[clip("a", b"y" * len(DATA)).version_id]) == 1


def test_min_age_protects_a_new_version_at_a_path_that_a_job_has_got(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    given = store(cache, clip("a").path, b"y" * (2 * MIB))
    build = shards("a").begin(cache)
    shards("a").fill(cache, build)
    build.abort()

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert given.read_bytes() == DATA


@pytest.mark.parametrize("is_held", [False, True])
def test_an_old_former_version_protects_the_new_one_only_if_it_is_held(
    open_cache, monkeypatch, is_held
):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    former, long_ago_s = clip("a", b"y" * (2 * MIB)), time.time() - 2 * HOUR_S
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: long_ago_s)
        path = store(cache, former.path, b"y" * (2 * MIB))
    monkeypatch.setattr(ObjectFiles, "read_s", lambda *_: 0.0)  # the atime is not backdated
    if is_held:
        cache.disks.hold(former.version_id)

    build = shards("a").begin(cache)
    if is_held:
        cache.disks.release(former.version_id)
    shards("a").fill(cache, build)
    build.abort()
    with suppress(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert path.exists() == is_held


def test_the_former_version_of_another_user_protects_no_new_one(open_cache):
    cache = open_cache(room_mib=7, min_age_s=HOUR_S)
    theirs = shards("a", b"y", user=OTHER).get(cache) / "a"
    build = shards("a").begin(cache)
    shards("a").fill(cache, build)
    build.abort()

    store(cache, b"/nfs/other", bytes(4 * MIB))

    assert theirs.read_bytes() == b"y" * (2 * MIB)


def arrive_late(cache):
    """Abort the build of two files after the first. The second arrives when no client waits."""
    build = shards("ab").begin(cache)
    batch = begin_group(cache, "ab")
    arrive(cache, batch, "a")
    build.abort()
    batch.install([whole("b")], [ME])
    batch.close()


def test_min_age_protects_a_late_file_once_a_job_has_got_it(open_cache):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    arrive_late(cache)
    given = cache.lookup(clip("b"), ME)

    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    assert os.path.exists(given)


@pytest.mark.parametrize("min_age_s", [0, HOUR_S])
def test_a_file_that_arrives_after_the_abort_gives_way_as_a_single_copy(open_cache, min_age_s):
    cache = open_cache(room_mib=5, min_age_s=min_age_s)

    arrive_late(cache)

    assert [len(cache.trees.holds.holders.get(clip(name).version_id, ())) for name in "ab"] == [
        1,
        0,
    ]
    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()


@pytest.mark.parametrize("is_older", [False, True])
def test_an_unfinished_copy_is_evicted_by_the_time_at_which_it_ended(open_cache, is_older):
    cache = open_cache(room_mib=5)
    steps = [lambda: cancelled(cache, "a")[0], lambda: store(cache, b"/nfs/single", DATA)]
    older, newer = (step() for step in (steps if is_older else steps[::-1]))

    store(cache, b"/nfs/other", DATA)

    assert [os.path.exists(older), os.path.exists(newer)] == [False, True]


def test_an_unfinished_copy_expires_by_the_time_at_which_it_ended(open_cache):
    cache = open_cache()
    (disk,) = cache.disks.all
    before_s = time.time()
    (path,) = cancelled(cache, "a")

    disk.retention.drop_older(before_s, time.time(), 100)
    assert os.path.exists(path)
    disk.retention.drop_older(time.time(), time.time(), 100)
    assert not os.path.exists(path)


@pytest.mark.parametrize("killed", [False, True])
def test_a_given_file_and_the_limits_outlast_a_restart(open_cache, killed):
    cache = open_cache(room_mib=5, min_age_s=HOUR_S)
    cancelled(cache, "ab", lambda: cache.lookup(clip("a"), OTHER))

    cache = open_cache(room_mib=5, min_age_s=HOUR_S, killed=killed)
    with pytest.raises(NoSpace):
        store(cache, b"/nfs/other", bytes(4 * MIB))

    cache = open_cache(room_mib=5)
    assert store(cache, b"/nfs/other", bytes(4 * MIB)).exists()
    assert cache.status().used_bytes <= 5 * MIB
