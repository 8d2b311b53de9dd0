"""What cached directories count against the limits."""

import math
import random
import stat

import pytest

from swarmcache.errors import NoSpace
from tests.unit.storage import test_directories
from tests.unit.storage.test_directories import ME, MIB, Tree, content, store

open_cache = test_directories.open_cache

UNIT = MIB // 4  # much more than the directories and records of a test take


def units(cache):
    """What counts against ``max_usage``; the user's share and the status must agree."""
    (disk,) = cache.all_directories
    limit_bytes = disk.account.usage_max_bytes() - test_directories.UNCOUNTED_MAX_BYTES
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
    (disk,) = cache.all_directories
    place = (tree.root, tree.source.selection)
    records = [each.record for each in disk.registry.all()]
    ids = [each.directory_id for each in records if (each.root, each.selection) == place]
    assert disk.evictor.take_directories_away(ids, math.inf) == ids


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
    cache.hold(cache.trees.disks()[0].all()[0].record.directory_id)
    (parent := Tree("/d", files_of(8, "sub/") | files_of(2))).get(cache)

    with pytest.raises(NoSpace, match=r"2\.0 MiB are in use"):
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
