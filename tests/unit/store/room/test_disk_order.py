"""Several full disks are one cache: the oldest copies go, whichever disk has them."""

import time
from contextlib import closing

import pytest

from swarmcache.disk import Cache
from swarmcache.errors import NoSpace
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.directories.cached_trees import ME, MIB, Tree, store, version_of
from tests.support.disk_helpers import open_cache
from tests.support.store.eviction import age

DATA = bytes(MIB)


@pytest.fixture(params=["a", "b"])
def oldest(request):
    """The disk whose copies are the oldest."""
    return request.param


@pytest.fixture
def cache(tmp_path, oldest):
    """Two disks that are full with two files each, which are 10 or 40 minutes old."""
    room_bytes = 2 * MIB + (100 << 10)
    disks = {
        name: open_cache(
            tmp_path / name, max_usage=lambda _: UNCOUNTED_MAX_BYTES + room_bytes, min_age_s=0.0
        )
        for name in "ab"
    }
    for name, disk in disks.items():
        used_s = time.time() - (2400 if name == oldest else 600)
        for number in range(2):
            path = f"/old/{name}/{number}".encode()
            store(Cache([disk]), path, DATA)
            age(disk, version_of(path, DATA).version_id, used_s)
    with closing(Cache(list(disks.values()))) as cache:
        yield cache


def evicted_on(tmp_path):
    """The disk of each old file that is gone."""
    files = [(name, tmp_path / f"{name}/me/old/{name}/{n}") for name in "ab" for n in range(2)]
    return "".join(name for name, path in files if not path.exists())


def a_batch(cache):
    versions = [version_of(b"/new/%d" % number, DATA[: MIB // 4]) for number in range(4)]
    (batch,) = cache.begin_batch(versions, MIB)
    assert batch.versions == versions
    batch.close()


@pytest.mark.parametrize(
    "add",
    [
        lambda cache: store(cache, b"/new/file", DATA),
        a_batch,
        lambda cache: Tree("/new", {"a": DATA[: MIB // 2], "b": DATA[: MIB // 2]}).get(cache),
        lambda cache: Tree("/new", {"a": DATA}, selection=b"list").get(cache),
        lambda cache: Extractions(cache.trees).begin(ME, b"archive", MIB, 2).abort(),
    ],
    ids=["file", "batch", "directory", "list", "archive"],
)
def test_a_new_copy_evicts_on_the_disk_with_the_oldest_copies(cache, oldest, tmp_path, add):
    add(cache)

    assert evicted_on(tmp_path) == oldest


def test_the_files_of_a_directory_do_not_evict_each_other_while_older_ones_stay(cache, tmp_path):
    copies = [store(cache, b"/new/%d" % number, DATA) for number in range(4)]

    assert all(copy.exists() for copy in copies)
    assert evicted_on(tmp_path) == "aabb"


def test_a_mirror_begins_where_the_oldest_copies_are_and_stays_there(tmp_path, cache, oldest):
    for number in range(3):
        cache.placement.keep_together(b"/new", b"/new/%d" % number)
        store(cache, b"/new/%d" % number, DATA)

    assert evicted_on(tmp_path) == 2 * oldest


def test_one_query_for_other_holders_covers_all_disks(cache, oldest, tmp_path):
    """As in the daemon, the first reply is reused."""
    known = {}

    def count_elsewhere(version_ids):
        known.update({} if known else dict.fromkeys(version_ids, 1))
        return known

    cache.hooks.count_elsewhere = count_elsewhere
    store(cache, b"/new/file", DATA)

    assert evicted_on(tmp_path) == oldest


def test_old_copies_that_are_open_do_not_attract_the_eviction(cache, oldest, tmp_path):
    first, second = (tmp_path / oldest / "me/old" / oldest).iterdir()
    with first.open("rb"), second.open("rb"):
        store(cache, b"/new/file", DATA)

    assert evicted_on(tmp_path) == "ab".replace(oldest, "")


def test_the_refusal_of_a_directory_says_that_its_small_files_need_one_disk(cache, tmp_path):
    with pytest.raises(NoSpace) as refusal:
        Tree("/new", dict.fromkeys("abc", DATA)).get(cache)

    assert "/new needs 3.0 MiB for small files" in refusal.value.problem
    assert refusal.value.problem.endswith("on one disk")
    assert evicted_on(tmp_path) == ""
