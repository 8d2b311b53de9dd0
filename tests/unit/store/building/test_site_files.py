"""Users' copies with links to the files of root's: their room, their checks and their eviction."""

import math
import random
import stat
import subprocess
import time

import pytest
from blake3 import blake3

from swarmcache.errors import NoSpace
from swarmcache.store.directories.checks import CopyCheck
from tests.support.directories.cached_trees import MIB, Tree, content, open_cache, version_of
from tests.support.directories.shared_trees import FIRST, ROOT, SECOND, SharedTree

__all__ = ["open_cache"]  # fixture

pytestmark = pytest.mark.as_root


UNIT = MIB // 2


def files_of(count, version=0):
    return {str(number): bytes([version]) * UNIT for number in range(count)}


def charged_units(cache):
    return cache.status().used_bytes // UNIT


def units_on_disk(top):
    statuses = (path.lstat() for path in top.rglob("*"))
    sizes = {status.st_ino: status.st_size for status in statuses if stat.S_ISREG(status.st_mode)}
    return sum(size_bytes for size_bytes in sizes.values() if size_bytes == UNIT) // UNIT


def directory_ids(cache, user, root=b"/d"):
    (disk,) = cache.disks.all
    records = [cached.record for cached in disk.registry.all()]
    return [record.directory_id for record in records if (record.user, record.root) == (user, root)]


def evict(cache, user, root=b"/d"):
    (disk,) = cache.disks.all
    return disk.remover.take_directories_away(directory_ids(cache, user, root), math.inf)


def test_users_need_no_room_for_what_root_has_and_root_is_charged(open_cache):
    cache, files = open_cache(room_mib=7, min_age_s=60), files_of(10)
    site = SharedTree("/d", files, ROOT).get(cache)

    copies = [SharedTree("/d", files, user).get(cache) for user in (FIRST, SECOND)]

    assert all((copy / name).samefile(site / name) for copy in copies for name in files)
    charges = cache.disks.all[0].account.charges()
    assert {name: size // UNIT for name, size in charges.items()} == {
        "root": 10,
        "ann": 0,
        "ben": 0,
    }


def test_a_build_without_a_permit_links_nothing(open_cache):
    cache, files = open_cache(), files_of(2)
    SharedTree("/d", files, ROOT).get(cache)
    tree = SharedTree("/d", files, FIRST)
    site = cache.trees.site_files(tree.source, FIRST, tree.snapshot)

    build = cache.trees.begin(tree.source, FIRST, tree.snapshot, time.time(), (), site)
    tree.fill(cache, build)
    build.commit()

    assert charged_units(cache) == 4


def test_the_copy_of_an_ordinary_user_lends_nothing(open_cache):
    cache, files = open_cache(), files_of(2)
    SharedTree("/d", files, FIRST).get(cache)

    copies = [SharedTree("/d", files, user).get(cache) for user in (SECOND, ROOT)]

    assert [(copy / "0").stat().st_nlink for copy in copies] == [1, 1]


def test_a_writable_file_is_private(open_cache):
    cache, files = open_cache(), files_of(2)
    site = SharedTree("/d", files, ROOT).get(cache)

    copy = SharedTree("/d", files, FIRST).get(cache, [b"0"])

    assert [(copy / name).samefile(site / name) for name in files] == [False, True]
    assert charged_units(cache) == 3


def test_a_corrupt_file_of_root_is_not_linked_and_its_substitute_needs_room(open_cache):
    cache, files = open_cache(room_mib=6, min_age_s=60), files_of(8)
    site = SharedTree("/d", files, ROOT).get(cache)
    (site / "0").write_bytes(b"\xff" * UNIT)

    assert content(SharedTree("/d", files, FIRST).get(cache)) == files
    assert charged_units(cache) == 9

    for name in files:
        (site / name).unlink()
    with pytest.raises(NoSpace):
        SharedTree("/d", files, SECOND).get(cache)


@pytest.mark.parametrize("updater", [ROOT, FIRST], ids=["root", "user"])
def test_an_update_evicts_the_idle_copies_that_keep_its_old_files(open_cache, tmp_path, updater):
    cache = open_cache(room_mib=7)
    for user in (ROOT, FIRST, SECOND):
        SharedTree("/d", files_of(10), user).get(cache)

    copy = SharedTree("/d", files_of(10, version=1), updater).get(cache)

    assert content(copy) == files_of(10, version=1)
    assert units_on_disk(tmp_path) == charged_units(cache) == 10


@pytest.mark.parametrize(("count", "is_held"), [(10, True), (20, False)])
def test_an_update_that_cannot_get_its_room_evicts_no_sharing_copy(open_cache, count, is_held):
    cache = open_cache(room_mib=7)
    copies = [SharedTree("/d", files_of(10), user).get(cache) for user in (ROOT, FIRST, SECOND)]
    if is_held:
        cache.disks.hold(*directory_ids(cache, SECOND))

    with pytest.raises(NoSpace):
        SharedTree("/d", files_of(count, version=1), ROOT).get(cache)

    assert all(content(copy) == files_of(10) for copy in copies)


def prefetch(cache, files):
    """Do what a node does when root prefetches /d from another node."""
    tree = Tree("/d", files, user=ROOT)
    build = tree.begin(cache)
    for index in build.segments:
        build.unpack(index, tree.pack(index))
    build.stage()

    for entry in build.large_files():
        data = tree.files[entry.name]
        version = version_of(b"/d/" + entry.name, data)
        if not cache.renew(version.version_id):
            partial = cache.begin(version, 2 * MIB)
            partial.write_chunk(0, data, blake3(data).digest())
            partial.publish([])
        cache.trees.hold_prefetched(version)


def test_a_prefetched_copy_is_no_unfinished_download(open_cache):
    cache = open_cache()

    prefetch(cache, files_of(2) | {"large": bytes(2 * MIB)})

    assert cache.disks.all[0].unfinished_bytes() == 0
    assert cache.status().file_count == 3


def test_a_site_copy_holds_only_its_current_large_files_also_after_a_restart(open_cache):
    same, old, new = bytes(2 * MIB), bytes(2 * MIB - 1), bytes(2 * MIB - 2)
    prefetch(open_cache(), {"same": same, "changed": old})
    prefetch(open_cache(), {"same": same, "changed": new})

    cache = open_cache()

    held = cache.trees.holds.holders
    assert version_of(b"/d/same", same).version_id in held
    assert version_of(b"/d/changed", new).version_id in held
    assert version_of(b"/d/changed", old).version_id not in held


def test_a_prefetched_copy_still_lends_after_a_restart(open_cache):
    cache, files = open_cache(), files_of(2)
    tree = SharedTree("/d", files, ROOT)
    build = tree.begin(cache)
    tree.fill(cache, build)
    build.stage()

    copy = SharedTree("/d", files, FIRST).get(open_cache())

    assert (copy / "0").stat().st_nlink == 2


def test_the_links_of_other_users_make_no_hit_read_the_files(open_cache, monkeypatch):
    cache, files = open_cache(), files_of(2)
    tree = SharedTree("/d", files, FIRST)
    SharedTree("/d", files, ROOT).get(cache)
    tree.get(cache)
    time.sleep(0.02)  # for a later ctime
    SharedTree("/d", files, SECOND).get(cache)

    monkeypatch.setattr(CopyCheck, "changed_files", lambda *_: pytest.fail("read the files"))
    assert tree.is_hit(cache, exact=True)


def test_another_version_that_a_parent_has_linked_is_noticed(open_cache):
    cache, inner = open_cache(), SharedTree("/d/a", files_of(1), FIRST)
    SharedTree("/d/a", files_of(1), ROOT).get(cache)
    inner.get(cache)
    time.sleep(0.02)
    later = {"a/0": files_of(1, version=1)["0"]}
    SharedTree("/d", later, ROOT).get(cache)
    SharedTree("/d", later, FIRST).get(cache)

    record, listing = next(
        (cached.record, cached.listing)
        for cached in cache.trees.disks()[0].all()
        if (cached.record.user, cached.record.root) == (FIRST, b"/d/a")
    )
    (disk,) = cache.trees.disks()
    with disk.files(FIRST) as files:
        check = CopyCheck(disk, record, listing, files)
        assert not check.is_intact(0, listing.get(b"0"), files.status(b"/d/a/0"))


def test_the_use_of_a_users_copy_keeps_roots(open_cache):
    cache, files = open_cache(), files_of(2)
    SharedTree("/d", files, ROOT).get(cache)
    copy = SharedTree("/d", files, FIRST).get(cache)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=copy):
        assert not evict(cache, ROOT)
    assert evict(cache, ROOT)


def test_an_idle_site_copy_and_its_borrowers_make_room_together(open_cache, tmp_path):
    cache, files = open_cache(room_mib=7), files_of(10)
    for user in (ROOT, FIRST, SECOND):
        SharedTree("/d", files, user).get(cache)

    SharedTree("/e", files, FIRST).get(cache)
    while cache.trees.remove_trash(1000):
        pass

    assert units_on_disk(tmp_path / "cache") == charged_units(cache) == 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_charges_cover_the_disk_whatever_comes_and_goes(open_cache, tmp_path, seed):
    cache, rng = open_cache(), random.Random(seed)
    source = dict.fromkeys(["/d/f", "/d/g", "/d/a/f", "/d/a/g"], bytes(UNIT))

    for step in range(1, 40):
        user, root = rng.choice([ROOT, FIRST, SECOND]), rng.choice(["/d", "/d", "/d/a"])
        action = rng.choice(["get", "get", "get", "evict", "change", "restart"])
        if action == "get":
            prefix = root + "/"
            files = {p[len(prefix) :]: data for p, data in source.items() if p.startswith(prefix)}
            assert content(SharedTree(root, files, user).get(cache)) == files
        elif action == "evict":
            evict(cache, user, root.encode())
        elif action == "change":
            source[rng.choice(sorted(source))] = bytes([step]) * UNIT
        else:
            cache = open_cache(killed=rng.random() < 0.5)

        assert units_on_disk(tmp_path / "cache") <= charged_units(cache), (step, action)
