"""What keeps the copy of a directory at the last check before its eviction."""

import math

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.store.directories import protection
from swarmcache.store.records.record import directory_id
from tests.support.directories.cached_trees import ME, MIB, Link, Tree, job_in, open_cache

__all__ = ["open_cache"]  # fixture

DATA, PART, OTHER = (directory_id(ME, path) for path in (b"/data", b"/data/part", b"/other"))


@pytest.fixture
def cache(open_cache):
    return open_cache()


@pytest.fixture
def disk(cache):
    return cache.trees.disks()[0]


def test_a_job_in_a_copy_keeps_the_copies_inside_it(cache, disk):
    Tree("/other", {"file": b"1"}).get(cache)
    Tree("/data/part", {"file": b"1"}).get(cache)
    copy = Tree("/data", {"part/file": b"1"}).get(cache)

    with job_in(copy):
        assert disk.in_use([OTHER, PART, DATA]) == {PART, DATA}
        assert disk.protection.seen_in_use([OTHER, PART, DATA], to_evict=False) == {DATA}
    assert disk.in_use([OTHER, PART, DATA]) == set()


def test_any_open_large_file_keeps_a_copy_although_proc_hides_the_job(cache, disk, monkeypatch):
    monkeypatch.setattr(protection, "paths_in_use", lambda *_, **__: set())
    monkeypatch.setattr(protection, "FILES_MAX", 2)
    copy = Tree("/data", dict.fromkeys("abc", bytes(MIB + 1))).get(cache)

    assert disk.in_use([DATA]) == set()
    for name in "abc":
        with open(copy / name, "rb"):
            assert disk.in_use([DATA]) == {DATA}

    other = Tree("/other", {"a": bytes(MIB + 1)}).get(cache)
    with open(copy / "a", "rb"), open(other / "a", "rb"):
        assert disk.in_use([DATA, OTHER]) == {DATA, OTHER}


def test_a_copy_is_seized_once_and_not_after_a_recent_use(cache, disk):
    Tree("/data", {"file": b"1"}).get(cache)
    used_s = disk.get(DATA).record.used_s

    assert not disk.protection.seize(OTHER, math.inf, even_pinned=True)
    assert not disk.protection.seize(DATA, used_s - 1, even_pinned=True)
    assert disk.protection.seize(DATA, used_s, even_pinned=False)
    assert not disk.protection.seize(DATA, used_s, even_pinned=True)


def hold(disk, key):
    disk.replicas.uses.hold(key)


def pin(disk, key):
    disk.get(key).record.pinned_by = [ME.uid]


@pytest.mark.parametrize("keep", [hold, pin])
def test_a_copy_that_is_kept_between_the_two_checks_is_not_seized(cache, disk, monkeypatch, keep):
    Tree("/data", {"file": b"1"}).get(cache)

    def keep_after_first_check(_):
        keep(disk, DATA)
        return {}

    monkeypatch.setattr(disk.protection, "pins", keep_after_first_check)

    assert not disk.protection.seize(DATA, math.inf, even_pinned=False)
    assert bool(disk.protection.seize(DATA, math.inf, even_pinned=True)) == (keep is pin)


def test_a_copy_that_is_removed_between_the_two_checks_is_not_seized(cache, disk, monkeypatch):
    Tree("/data", {"file": b"1"}).get(cache)
    monkeypatch.setattr(disk.protection, "pins", lambda asked: disk.remove(*asked))

    assert not disk.protection.seize(DATA, math.inf, even_pinned=False)


def test_the_pins_are_told_of_just_the_copies_that_are_asked_for(cache, disk):
    for root in ("/data", "/data/part", "/other"):
        Tree(root, {"file": b"1"}).get(cache)
        pin(disk, directory_id(ME, root.encode()))

    pins = disk.protection.pins([disk.get(DATA), disk.get(OTHER)])

    assert pins == {DATA: {ME.uid}, OTHER: {ME.uid}}


def link_in_snapshot(cache, target):
    Tree("/other", {"link": Link(bytes(target))}).get(cache)


def link_in_layer(cache, target):
    directory = Tree("/other", {"pyvenv.cfg": b""}).get(cache) / ".swarmcache-env/bin"
    directory.mkdir(parents=True)
    (directory / "python").symlink_to(target)


def link_in_former_layer(cache, target):
    link_in_layer(cache, target)
    Tree("/other", {"file": b"1"}).get(cache)


@pytest.mark.parametrize("link", [link_in_snapshot, link_in_layer, link_in_former_layer])
@pytest.mark.parametrize("keep", [hold, pin])
def test_a_copy_that_a_kept_one_links_to_is_not_seized(cache, disk, keep, link):
    link(cache, Tree("/data", {"file": b"1"}).get(cache) / "file")
    keep(disk, OTHER)

    assert not disk.protection.seize(DATA, math.inf, even_pinned=False)
    assert bool(disk.protection.seize(DATA, math.inf, even_pinned=True)) == (keep is pin)


def test_the_copies_of_all_users_are_checked(cache, disk):
    ann = User(ME.uid, "ann")
    anns_copy = directory_id(ann, b"/other")
    Tree("/data", {"file": b"1"}).get(cache)

    with job_in(Tree("/other", {"file": b"1"}, user=ann).get(cache)):
        assert disk.in_use([DATA, anns_copy]) == {anns_copy}


def test_a_job_in_a_selection_of_files_keeps_it(cache, disk):
    copy = Tree("/data", {"file": b"1"}, selection=bytes(32)).get(cache)
    selections = {cached.record.directory_id for cached in disk.all()}

    with job_in(copy):
        assert disk.in_use(selections) == selections


def test_a_build_hands_its_copy_to_a_hold_before_it_can_be_evicted(cache, disk):
    tree, evicted = Tree("/data", {"file": b"1"}), []
    remover = cache.disks.all[0].remover
    build = tree.begin(cache)
    tree.fill(cache, build)

    build.commit(lambda key: evicted.append(remover.take_directories_away([key], math.inf)))

    assert evicted == [[]]
    assert cache.trees.renew(DATA)
    assert remover.take_directories_away([DATA], math.inf) == [DATA]
    assert not cache.trees.renew(DATA)
