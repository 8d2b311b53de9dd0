"""What counts as an eviction, and as a fetch after one."""

import os
import time
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.logic.eviction_figures import describe_evictions
from swarmcache.engine.wire.control import EvictionReport
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.room.space import UserLimits
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, store, version_of
from tests.support.store.eviction import age

__all__ = ["open_cache"]  # fixture


DATA = bytes(2 * MIB)
SMALL_FILES = {"a": bytes(MIB), "b": bytes(MIB)}


def a_file(cache):
    store(cache, b"/file", DATA)


def a_batch(cache):
    cache.begin_batch([version_of(b"/file", DATA)], 2 * MIB)[0].close()


def a_directory(cache):
    Tree("/directory", SMALL_FILES).get(cache)


def a_large_file_in_a_directory(cache):
    Tree("/directory", {"large": DATA}).get(cache)


def a_list(cache):
    Tree("/directory", SMALL_FILES, selection=b"list").get(cache)


def an_archive(cache):
    build = Extractions(cache.trees).begin(ME, b"archive", len(DATA), 2)
    Path(os.fsdecode(build.path), "member").write_bytes(DATA)
    build.commit()


def displace_all(cache):
    cache.begin(version_of(b"/other", DATA), MIB).discard()


@pytest.mark.parametrize(
    ("get", "get_again", "copies"),
    [
        (a_file, a_file, 1),
        (a_file, a_batch, 1),
        (a_directory, a_directory, 1),
        (a_large_file_in_a_directory, a_large_file_in_a_directory, 2),
        (a_list, a_list, 1),
        (an_archive, an_archive, 1),
    ],
)
def test_an_evicted_copy_is_counted_and_recognised_when_it_returns(
    open_cache, get, get_again, copies
):
    cache = open_cache(room_mib=3)
    get(cache)
    assert cache.hooks.evictions.totals == EvictionReport()

    displace_all(cache)
    assert cache.hooks.evictions.totals.by_age == (copies,)
    assert cache.hooks.evictions.totals.evicted_bytes == pytest.approx(2 * MIB, rel=0.05)
    assert cache.hooks.evictions.totals.refetched_bytes == 0

    get_again(cache)
    assert cache.hooks.evictions.totals.refetched_bytes == pytest.approx(2 * MIB, rel=0.05)


def test_the_age_is_the_time_since_the_last_use(open_cache):
    a_file(cache := open_cache(room_mib=3))
    age(cache.disks.all[0], version_of(b"/file", DATA).version_id, time.time() - 7200)
    displace_all(cache)

    ages = describe_evictions(cache.hooks.evictions.totals)["ages"]
    assert ages["bounds_s"][ages["counts"].index(1)] == 3 * 3600
    assert ages["sum_s"] == pytest.approx(7200, abs=100)


def test_an_eviction_after_the_limits_were_lowered_counts(open_cache):
    a_file(cache := open_cache())
    cache.make_durable([version_of(b"/file", DATA).version_id])
    (cache := open_cache(room_mib=1)).keep_limits()

    assert cache.hooks.evictions.totals.by_age == (1,)


@pytest.mark.parametrize("get", [a_file, a_directory, an_archive])
@pytest.mark.parametrize(
    "remove",
    [
        lambda cache: list(cache.forget(lambda _: True, 0.0)),
        lambda cache: cache.disks.all[0].retention.drop_older(time.time(), time.time(), 9),
    ],
    ids=["forget", "expiry"],
)
def test_other_removals_do_not_count(open_cache, get, remove):
    get(cache := open_cache(room_mib=3))
    remove(cache)
    assert cache.status().used_bytes < MIB
    get(cache)

    assert cache.hooks.evictions.totals == EvictionReport()


@pytest.mark.parametrize("room_mib", [3, 5])
def test_a_version_that_was_replaced_does_not_count(open_cache, room_mib):
    cache = open_cache(room_mib=room_mib)
    for byte in b"abc":
        store(cache, b"/file", bytes([byte]) * len(DATA))

    assert cache.status().file_count < 3
    assert cache.hooks.evictions.totals == EvictionReport()


def test_a_directory_that_has_changed_is_not_fetched_again(open_cache):
    a_directory(cache := open_cache(room_mib=3))
    displace_all(cache)
    Tree("/directory", {"a": b"new"}).get(cache)

    assert (cache.hooks.evictions.totals.by_age, cache.hooks.evictions.totals.refetched_bytes) == (
        (1,),
        0,
    )


def test_the_limit_of_a_user_is_no_lack_of_space(tmp_path):
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 64 * MIB}
    with closing(Cache.open([tmp_path], users=UserLimits(lambda _: 3 * MIB), **limits)) as cache:
        a_file(cache)
        cache.begin(version_of(b"/other", DATA), MIB, ME.name).discard()

        assert (cache.status().file_count, cache.hooks.evictions.totals) == (0, EvictionReport())
