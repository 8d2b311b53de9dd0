"""Each entry of the site list pins its latest copy, and no other."""

import os
from contextlib import closing

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.pin_owners import OWNER_MIN
from swarmcache.errors import NoSpace
from swarmcache.site_list.pins import SitePins
from tests.support import disk_helpers
from tests.support.directories.cached_trees import ME, Tree, open_cache, store
from tests.support.users import ANN

__all__ = ["open_cache"]  # fixture


def a_file(cache, size_bytes):
    return store(cache, b"/nfs/release-%d" % size_bytes, bytes(size_bytes))


def a_directory(cache, size_bytes):
    return Tree(f"/nfs/release-{size_bytes}", {"file": bytes(size_bytes)}).get(cache)


def pinned_sizes(cache):
    """For each pin, the size of its copy."""
    (disk,) = cache.disks.all
    records = [cached.record for cached in disk.registry.all()]
    sizes = [record.size_bytes for record in records for _ in record.pinned_by]
    sizes += [disk.index.find(key).stamp.size_bytes for key, _ in disk.index.pins_from(OWNER_MIN)]
    return sorted(sizes)


@pytest.mark.parametrize("from_server", [False, True])
@pytest.mark.parametrize("get", [a_file, a_directory])
def test_an_update_unpins_the_former_copy_of_its_own_entry(open_cache, get, from_server):
    cache = open_cache()
    pins = SitePins(lambda: cache.disks.all)

    for owner, size_bytes in [(OWNER_MIN, 1), (OWNER_MIN + 1, 2), (OWNER_MIN + 1, 3)]:
        path = bytes(get(cache, size_bytes))
        assert pins.move(owner, path, ME, from_server=from_server).size_bytes == size_bytes

    assert pinned_sizes(cache) == [1, 3]
    pins.remove({OWNER_MIN, OWNER_MIN + 1})
    assert pinned_sizes(cache) == []


@pytest.mark.parametrize("get", [a_file, a_directory])
def test_an_unpinned_copy_gives_way_although_its_last_check_is_recent(open_cache, get):
    cache = open_cache(room_mib=8, min_age_s=3600)
    pins = SitePins(lambda: cache.disks.all)
    unlisted = get(cache, 5 << 20)
    pins.move(OWNER_MIN, bytes(unlisted), ME, from_server=True)
    os.utime(unlisted, ns=(0, unlisted.stat().st_mtime_ns))  # a recent atime counts as a use

    pins.remove({OWNER_MIN})

    assert get(cache, 6 << 20).exists()
    assert not unlisted.exists()


@pytest.mark.parametrize("get", [a_file, a_directory])
def test_an_unpinned_file_stays_while_it_is_recent_for_another_user(open_cache, get):
    cache = open_cache(room_mib=8, min_age_s=3600)
    pins = SitePins(lambda: cache.disks.all)
    size_bytes = 5 << 20
    unlisted = get(cache, size_bytes)
    pins.move(OWNER_MIN, bytes(unlisted), ME, from_server=True)
    source = b"/nfs/release-%d" % size_bytes + (b"/file" if unlisted.is_dir() else b"")
    anns_copy = store(cache, source, bytes(size_bytes), User(ANN, "ann"))
    os.utime(anns_copy, ns=(0, anns_copy.stat().st_mtime_ns))  # a recent atime counts as a use

    pins.remove({OWNER_MIN})

    with pytest.raises(NoSpace):
        get(cache, 6 << 20)
    assert anns_copy.exists()


def test_each_large_file_of_an_unpinned_directory_gives_way(open_cache):
    cache = open_cache(room_mib=8, min_age_s=3600)
    pins = SitePins(lambda: cache.disks.all)
    unlisted = Tree("/nfs/release", {name: name.encode() * (3 << 20) for name in "ab"}).get(cache)
    for name in (b"a", b"b"):  # a hit, which the index does not have yet
        store(cache, b"/nfs/release/" + name, name * (3 << 20))
    pins.move(OWNER_MIN, bytes(unlisted), ME, from_server=True)

    pins.remove({OWNER_MIN})

    assert a_file(cache, 7 << 20).exists()


def test_an_entry_is_unpinned_on_any_disk_and_beside_other_pins(open_cache, root):
    cache = open_cache()
    path = bytes(a_directory(cache, 1))
    with closing(disk_helpers.open_cache(root)) as first_disk:
        pins = SitePins(lambda: [first_disk, *cache.disks.all])
        pins.move(OWNER_MIN, path, ME, from_server=True)
        pins.move(OWNER_MIN + 1, path, ME, from_server=True)

        pins.remove({OWNER_MIN + 1})

        assert pins.survey().keys() == {OWNER_MIN}


@pytest.mark.parametrize("get", [a_file, a_directory])
def test_users_may_pin_half_of_what_the_list_leaves(open_cache, get):
    cache = open_cache(room_mib=12)
    before_bytes = cache.pinnable_bytes()

    path = bytes(get(cache, 11 << 20))
    SitePins(lambda: cache.disks.all).move(OWNER_MIN, path, ME, from_server=True)

    assert before_bytes - cache.pinnable_bytes() == pytest.approx(11 << 19, rel=0.01)
