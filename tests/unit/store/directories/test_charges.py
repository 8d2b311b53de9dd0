"""What cached directories count against the limits."""

import errno
import math
import os
import random
import stat
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.directories.logic.overlaps import Size
from swarmcache.errors import NoSpace
from swarmcache.store.directories import additions
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.records.charges import Totals
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.directories.cached_trees import ME, MIB, Tree, content, open_cache, store
from tests.support.directories.costs import CallsOnFiles
from tests.support.watched_disk import watched

__all__ = ["open_cache"]  # fixture


UNIT = MIB // 4  # much more than the directories and records of a test take


def units(cache):
    """What counts against ``max_usage``; the user's share and the status must agree."""
    (disk,) = cache.disks.all
    limit_bytes = disk.account.usage_max_bytes() - UNCOUNTED_MAX_BYTES
    sizes = (
        limit_bytes - disk.account.balance_bytes(),
        disk.account.charges()[ME.name],
        cache.status().used_bytes,
    )
    (count,) = {size_bytes // UNIT for size_bytes in sizes}
    return count


def units_on_disk(top):
    statuses = (path.lstat() for path in top.rglob("*"))
    return sum(each.st_size for each in statuses if stat.S_ISREG(each.st_mode)) // UNIT


def evict(cache, tree):
    (disk,) = cache.disks.all
    place = (tree.root, tree.source.selection)
    records = [each.record for each in disk.registry.all()]
    ids = [each.directory_id for each in records if (each.root, each.selection) == place]
    assert disk.remover.take_directories_away(ids, math.inf) == ids


def files_of(count, prefix=""):
    return {f"{prefix}{number}": bytes(UNIT) for number in range(count)}


# --- shared files --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_overlapping_copies_are_charged_what_is_on_the_disk(open_cache, tmp_path, seed):
    cache, rng = open_cache(), random.Random(seed)
    names = ["/d/f", "/d/a/f", "/d/a/g", "/d/a/b/f", "/d/c/f"]
    source = dict.fromkeys(names, bytes(UNIT))
    shapes = [("/d", b""), ("/d/a", b""), ("/d/a/b", b""), ("/d", b"1"), ("/d/a", b"2")]
    trees = {}

    def get(root, selection):
        below = {k[len(root) + 1 :]: v for k, v in source.items() if k.startswith(root + "/")}
        files = {k: v for k, v in below.items() if not selection or k.endswith("f")}
        trees[root, selection] = Tree(root, files, selection=selection)
        trees[root, selection].get(cache)

    for _ in range(30):
        step = rng.choice(["get", "get", "get", "evict", "update", "restart"])
        if step == "get":
            get(*rng.choice(shapes))
        elif step == "evict" and trees:
            evict(cache, trees.pop(rng.choice(sorted(trees))))
        elif step == "update":
            source[rng.choice(names)] = rng.randbytes(1) * rng.randint(0, 2) * UNIT
            for shape in rng.sample(sorted(trees), len(trees)):
                get(*shape)
                assert units(cache) >= units_on_disk(tmp_path / "cache/me")
        elif step == "restart":
            cache = open_cache(killed=rng.random() < 0.5)
            cache.keep_limits()
        assert units(cache) == units_on_disk(tmp_path / "cache/me"), step
        cache.trees.disks()[0].charges.check()


@pytest.mark.parametrize("order", [1, -1], ids=["parent first", "part first"])
def test_a_directory_and_its_part_fit_into_the_room_of_one(open_cache, order):
    cache = open_cache(room_mib=3, min_age_s=3600)
    trees = [Tree("/d", files_of(10, "sub/") | files_of(1)), Tree("/d/sub", files_of(10))][::order]
    for tree in trees:
        tree.get(cache)
    assert cache.status().file_count == 11

    cache = open_cache(room_mib=4)  # each counts in full at first, but none is evicted for that
    store(cache, b"/other", bytes(MIB))
    assert all(tree.is_hit(cache) for tree in trees)


def test_a_parent_that_cannot_fit_does_not_evict_its_part(open_cache):
    cache, part = open_cache(room_mib=3), Tree("/d/sub", files_of(8))
    part.get(cache)

    with pytest.raises(NoSpace):
        Tree("/d", files_of(8, "sub/") | files_of(6)).get(cache)
    assert part.is_hit(cache)


@pytest.mark.parametrize("cached_before", [False, True])
def test_a_part_may_evict_its_parent(open_cache, cached_before):
    cache, grown = open_cache(room_mib=3), Tree("/d/sub", files_of(10))
    copy = Tree("/d", files_of(6, "sub/") | files_of(4)).get(cache)
    if cached_before:
        Tree("/d/sub", files_of(6)).get(cache)

    grown.get(cache)

    assert content(copy) == files_of(10, "sub/") and units(cache) == 10


def test_a_parent_is_not_evicted_for_the_room_that_its_held_part_keeps(open_cache):
    cache, part = open_cache(room_mib=3), Tree("/d/sub", files_of(8))
    part.get(cache)
    cache.disks.hold(cache.trees.disks()[0].all()[0].record.directory_id)
    (parent := Tree("/d", files_of(8, "sub/") | files_of(2))).get(cache)

    with pytest.raises(NoSpace, match=r"2\.0 MiB are held"):
        store(cache, b"/other", bytes(6 * UNIT))
    assert parent.is_hit(cache)


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_build_that_wrote_nothing_takes_no_charge_from_another_copy(open_cache, when):
    cache, part = open_cache(), Tree("/d/sub", files_of(4))
    build = Tree("/d", files_of(4, "sub/")).begin(cache)
    if when == "before":
        build.abort()
    part.get(cache)
    build.abort()

    assert units(cache) == 4


def test_a_build_that_is_killed_stays_charged_for_what_it_may_have_written(open_cache):
    cache, tree = open_cache(), Tree("/d", files_of(4))
    tree.fill(cache, tree.begin(cache))

    assert units(open_cache(killed=True)) == 4


# --- what jobs write -----------------------------------------------------------------------------


def recount(cache):
    cache.disks.all[0].evictor.recount()
    return units(cache)


def test_what_a_job_adds_counts_until_it_is_removed_and_after_a_restart(open_cache):
    cache = open_cache()
    copy = Tree("/d", files_of(1, "sub/") | {"large": bytes(8 * UNIT)}).get(cache)
    (copy / "new/deep").mkdir(parents=True)
    for name in ("top", "sub/beside", "new/deep/file"):
        (copy / name).write_bytes(bytes(UNIT))
    (copy / "new/second name").hardlink_to(copy / "top")
    (copy / "link").symlink_to("large")
    store(cache, b"/d/single", bytes(UNIT))

    assert recount(cache) == 9 + 3 + 1
    Tree("/d", files_of(2, "sub/") | {"large": bytes(8 * UNIT)}).get(cache)
    cache = open_cache()
    assert units(cache) == 10 + 3 + 1
    (copy / "sub/beside").unlink()
    assert recount(cache) == 10 + 2 + 1


def test_the_growth_of_a_writable_file_counts_once(open_cache):
    cache = open_cache()
    copy = Tree("/d", files_of(1, "sub/")).get(cache, [b"0"])
    Tree("/d/sub", files_of(1)).get(cache, [b"0"])
    (copy / "sub/0").write_bytes(bytes(3 * UNIT))

    assert recount(cache) == 3


@pytest.mark.parametrize("evicted", [0, 1], ids=["parent", "part"])
def test_an_addition_counts_once_for_nested_copies_and_stays_with_the_other(open_cache, evicted):
    cache, trees = open_cache(), [Tree("/d", {"sub/a": b"1"}), Tree("/d/sub", files_of(1))]
    copy = [tree.get(cache) for tree in trees][1]
    Tree("/d", files_of(1, "listed/"), selection=b"s").get(cache)
    (copy / "added").write_bytes(bytes(4 * UNIT))

    assert recount(cache) == 6
    evict(cache, trees[evicted])
    assert units(cache) == recount(cache) == units_on_disk(copy.parent) >= 5


def test_an_addition_to_an_extraction_counts(open_cache):
    build = Extractions((cache := open_cache()).trees).begin(ME, b"archive", UNIT, 2)
    (path := Path(os.fsdecode(build.path))).joinpath("a").write_bytes(bytes(UNIT))
    build.commit()
    assert recount(cache) == 1

    (path / "added").write_bytes(bytes(2 * UNIT))

    assert recount(cache) == 3


def test_additions_make_other_copies_go_and_stale_counts_do_not(open_cache):
    cache = open_cache(room_mib=3)
    old = [store(cache, b"/old%d" % number, bytes(4 * UNIT)) for number in range(2)]
    added = Tree("/d", {"a": b"1"}).get(cache) / "added"
    added.write_bytes(bytes(6 * UNIT))

    cache.keep_limits()
    assert [path.exists() for path in old] == [False, True]
    added.unlink()
    store(cache, b"/new", bytes(6 * UNIT))
    assert old[1].exists()


def test_the_running_totals_equal_a_recount():
    rng, totals, charges = random.Random(0), Totals(), {}
    for _ in range(200):
        key, size = rng.randrange(5), Size(rng.randrange(3), rng.randrange(4))
        charges[key] = (rng.choice(["ann", "bob"]), size)
        totals.set(key, *charges[key])
        totals.check(charges.values())


def test_a_walk_that_fails_does_not_stop_an_eviction(open_cache, monkeypatch):
    cache = open_cache(room_mib=2)
    copy = Tree("/d", files_of(4)).get(cache)

    def fail(*_):
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(additions, "NameCount", fail)
    store(cache, b"/other", bytes(6 * UNIT))

    assert not copy.exists()


def test_a_walk_ends_with_its_tokens_and_continues_when_there_are_more(open_cache, monkeypatch):
    clock = SimpleNamespace(time=time.time, monotonic=lambda: now_s)
    now_s = 0.0
    monkeypatch.setattr(additions, "time", clock)
    monkeypatch.setattr(additions, "TOKENS_MAX", 10 * additions.STATUS_TOKENS)
    cache = open_cache()
    copy = Tree("/d", {"a": b"1"}).get(cache)
    for number in range(24):
        (copy / f"file{number}").write_bytes(bytes(UNIT * (number == 0)))

    examined = []
    for now_s in (0.0, 0.0, 100.0, 200.0):  # noqa: B007
        with watched(calls := CallsOnFiles()):
            examined.append((recount(cache), calls.total()))

    assert examined == [(0, 10), (0, 0), (0, 10), (1, 4)]


def test_an_unfinished_copy_is_charged_for_the_files_that_a_removed_one_leaves_it(open_cache):
    cache = open_cache()
    Tree("/d/part", {"a": bytes(MIB)}).begin(cache).abort()
    Tree("/d", {"part/a": bytes(MIB), "b": b"x"}).get(cache)
    (disk,) = cache.trees.disks()
    (parent,) = (cached for cached in disk.all() if cached.ready)

    disk.remove(disk.acquire(parent.record))

    assert MIB < cache.status().used_bytes < 2 * MIB
