"""The work for a request does not grow with the other copies in the cache."""

import math
import time
from dataclasses import replace

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import NoSpace
from swarmcache.store.building.local_files import LocalFiles
from swarmcache.store.directories.additions import Additions
from swarmcache.store.directories.protection import Protection
from swarmcache.store.eviction.victims import Search
from swarmcache.store.records.record import directory_id
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, store, version_of
from tests.support.directories.costs import python_calls
from tests.support.run import views

__all__ = ["open_cache"]  # fixture
pytestmark = pytest.mark.slow

OTHERS = 40


def add_kept_copies(cache, top="/other"):
    for number in range(OTHERS):
        copy = Tree(f"{top}/{number}", {"file": b"1"}).get(cache)
        cache.claim_directory(Job(ME.uid, str(number)), set(), ME, bytes(copy))


def growth(cache, action, top="/other"):
    """The further calls of an action for each further copy."""
    Tree("/first", {"file": b"1"}).get(cache)
    action(0)
    before = python_calls(lambda: action(1))
    add_kept_copies(cache, top)
    action(2)
    return (python_calls(lambda: action(3)) - before) / OTHERS


@pytest.mark.parametrize("is_in_parent", [False, True])
def test_a_new_directory_costs_the_same_beside_many(open_cache, is_in_parent):
    cache = open_cache()
    if is_in_parent:
        names = [*range(OTHERS), *(f"new{number}" for number in range(4))]
        Tree("/d", {f"{name}/file": b"1" for name in names}).get(cache)

    def get(number):
        tree = Tree(f"/d/new{number}", {"file": b"1"})
        files = [Entry(b"file", Kind.FILE, 1, ctime_ns=number, inode=1)]
        LocalFiles(cache.trees.disks(), replace(tree.source, volume="v"), ME, files)
        tree.get(cache)

    assert growth(cache, get, "/d") < 1


@pytest.mark.as_root
def test_a_users_build_does_not_examine_the_site_copies_of_other_files(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"2"}, user=User(ME.uid + 1, "ann"))

    assert (
        growth(cache, lambda _: cache.trees.site_files(tree.source, tree.user, tree.snapshot)) < 1
    )


def test_removing_a_directory_costs_the_same_beside_many_kept_ones(open_cache, monkeypatch):
    monkeypatch.setattr(Protection, "used_paths", lambda *_, **__: set())  # depends on /proc
    cache = open_cache()
    (disk,) = cache.disks.all

    def get_and_remove(number):
        Tree("/d", {"file": b"1"}).get(cache)
        assert disk.remover.take_directories_away([directory_id(ME, b"/d")], math.inf)

    assert growth(cache, get_and_remove) < 1


def test_an_iterator_in_a_full_cache_does_not_examine_the_young_directories(
    open_cache, monkeypatch
):
    monkeypatch.setattr(Additions, "count", lambda *_, **__: None)  # its token bucket bounds it
    cache, data = open_cache(room_mib=8, min_age_s=3600), bytes(5 * MIB)

    def get_next(number):
        path = b"/nfs/%d" % number
        store(cache, path, data)
        cache.hooks.streamed[version_of(path, data).version_id] = time.monotonic()

    assert growth(cache, get_next) < 1


def test_a_search_describes_only_the_oldest_directories(open_cache, monkeypatch):
    monkeypatch.setattr("swarmcache.store.eviction.directories._SUMMARIES_AT_ONCE", 2)
    cache = open_cache()
    for number in range(OTHERS):
        Tree(f"/d/{number}", {"file": b"1"}).get(cache)
    search = Search(cache.trees.disks()[0], time.time())

    assert next(search.directories()).copy_id == directory_id(ME, b"/d/0")
    assert python_calls(lambda: next(search.directories())) < 10 * OTHERS


def test_the_jobs_of_many_directories_are_examined_together(open_cache):
    cache, examined = open_cache(), []
    add_kept_copies(cache)
    cache.hooks.running_among = lambda jobs: examined.append(len(jobs)) or set()

    stays = cache.why([cached.directory_id for cached in cache.trees.disks()[0].all()])

    assert not any(stay.claimed_by for stay in stays.values())
    assert list(filter(None, examined)) == [OTHERS]


def test_a_refusal_still_names_what_keeps_the_directories(open_cache):
    cache = open_cache(room_mib=8)
    add_kept_copies(cache)

    with pytest.raises(NoSpace, match=r"but .* claimed"):
        store(cache, b"/nfs/large", bytes(8 * MIB - 100_000))


def test_a_subdirectory_costs_the_same_in_a_larger_input(open_cache, monkeypatch):
    monkeypatch.setattr("swarmcache.store.records.given._PAGE_ENTRIES", 8)
    cache, calls = open_cache(), []
    for top, count in (("/small", 2), ("/large", 200)):
        job = views.Job(cache, count)
        Tree(top, {f"{number}/file": b"1" for number in range(count)}).get(cache)
        Tree(f"{top}/1", {"file": b"1"}).get(cache)
        job.link(top), job.link(f"{top}/1")
        calls.append(python_calls(lambda: job.link(f"{top}/1")))  # noqa: B023

    assert calls[1] < calls[0] + 50
