"""A job's index goes when its file's path gets other bytes, and only then."""

import os
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from blake3 import blake3

from swarmcache.disk import Cache
from swarmcache.engine.client.answers import NAMED_MAX, removed_indexes_note
from swarmcache.engine.layout.user_tree import User, UserTree
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.errors import CacheDirUnusable, DiskFailed
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.directories import job_indexes
from swarmcache.store.directories.single_files import link_replica
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.logic.stale_indexes import UNKNOWN, Arrival, Content, is_stale
from tests.support.directories.cached_trees import (
    ME,
    Link,
    Tree,
    open_cache,
    remove_outdated,
    store,
    version_of,
)
from tests.support.directories.kept_files import touch

__all__ = ["open_cache"]  # fixture
SIZES_BYTES = [3, PACKED_FILE_MAX_BYTES + 1]
OTHER_USER = User(ME.uid, "other")


def add(path, data=b"by a job"):
    """Write a job's file, in an earlier tick of the kernel's clock than what follows."""
    path.unlink(missing_ok=True)
    path.write_bytes(data)
    touch(path)
    touch(path.parent)
    return path


def changed_at(ctime_ns, data):
    return replace(version_of(b"/d/ref", data), origin=f" 0 id {ctime_ns}")


def get(cache, way, data, ctime_ns=None):
    """Give the user a copy of ``/d/ref``; returns the path of its index."""
    if way == "directory":
        return Tree("/d", {"ref": data}).get(cache) / "ref.fai"
    version = changed_at(ctime_ns or time.time_ns(), data)
    return store(cache, b"/d/ref", data, version=version).with_suffix(".fai")


@pytest.mark.parametrize(
    ("former", "new", "expected"),
    [
        (Content(1), Content(2), True),
        (Content(1, b"a"), Content(1, b"b"), True),
        (Content(1, b"a"), Content(1, b"a"), False),
        (Content(1), Content(1, b"a"), False),
        (Content(1, b"a"), Content(1), False),
        (Content(1, b"a", 4), Content(1, b"b", 8), False),
        (UNKNOWN, Content(1), False),
        (Content(1), UNKNOWN, False),
    ],
)
def test_only_bytes_that_are_known_to_differ_make_an_index_stale(former, new, expected):
    assert is_stale(1, former, Arrival(new, changed_ns=2)) == expected


@pytest.mark.parametrize(("changed_ns", "expected"), [(4, False), (5, False), (6, True)])
def test_without_a_former_copy_only_a_later_change_makes_an_index_stale(changed_ns, expected):
    assert is_stale(5, None, Arrival(Content(1), changed_ns)) == expected


@pytest.mark.parametrize("size_bytes", SIZES_BYTES)
@pytest.mark.parametrize("ways", [("file", "file"), ("file", "directory"), ("directory", "file")])
@pytest.mark.parametrize("byte", [b"a", b"b"])
def test_an_index_goes_only_with_other_bytes_also_after_a_restart(
    open_cache, byte, ways, size_bytes
):
    cache = open_cache()
    index = add(get(cache, ways[0], b"a" * size_bytes))

    get(cache, ways[1], byte * size_bytes)
    get(open_cache(), "directory", byte * size_bytes)

    assert index.exists() == (byte == b"a")


@pytest.mark.parametrize("size_bytes", SIZES_BYTES)
@pytest.mark.parametrize("byte", [b"a", b"b"])
def test_it_does_not_matter_that_another_user_fetched_the_version_first(
    open_cache, byte, size_bytes
):
    cache, data = open_cache(), byte * size_bytes
    index = get(cache, "file", b"a" * size_bytes)
    if byte == b"a":
        add(index)
    new = changed_at(time.time_ns(), data)
    store(cache, b"/d/ref", data, OTHER_USER, new)
    if byte == b"b":
        add(index)

    assert cache.lookup(new, ME)

    assert index.exists() == (byte == b"a")


@pytest.mark.parametrize("sent_home", [b"result", b"a longer result"])
def test_the_index_of_a_jobs_own_file_stays_unless_the_size_differs(open_cache, sent_home):
    cache = open_cache()
    copy = Tree("/d", {"in": b"in"}).get(cache)
    add(copy / "out", b"result")
    index = add(copy / "out.bai")

    Tree("/d", {"in": b"in", "out": sent_home}).get(cache)

    assert index.exists() == (sent_home == b"result")


def test_an_index_stays_if_the_jobs_own_file_does(open_cache):
    cache = open_cache()
    own = add(store(cache, b"/d/in", b"in").with_name("ref"))
    index = add(own.with_suffix(".fai"))
    version = version_of(b"/d/ref", b"new")
    store(cache, b"/d/ref", b"new", OTHER_USER)

    with pytest.raises(CacheDirUnusable):
        cache.lookup(version, ME)

    assert index.exists()


@pytest.mark.parametrize("has_changed", [False, True])
def test_after_a_removal_only_a_later_change_of_the_original_counts(open_cache, has_changed):
    cache = open_cache()
    index = add(get(cache, "file", b"old", ctime_ns=1))
    remove_outdated(cache, index.with_suffix(""))
    cache.drop(changed_at(1, b"old").version_id)

    get(cache, "file", b"old", ctime_ns=time.time_ns() if has_changed else 1)

    assert index.exists() != has_changed


def test_a_result_of_cp_takes_the_old_index_before_it_is_linked(open_cache):
    cache = open_cache()
    (disk,) = cache.trees.disks()
    index = add(get(cache, "file", b"old"))
    store(cache, b"/d/ref", b"new", OTHER_USER)
    replica = disk.replicas.index.find(version_of(b"/d/ref", b"new").version_id)

    with mock.patch.object(UserTree, "link", side_effect=CacheDirUnusable("")), disk.replicas.lock:
        link_replica(disk, replica, [ME], seen=None)

    assert (index.with_suffix("").read_bytes(), index.exists()) == (b"old", False)


@pytest.mark.parametrize("size_bytes", SIZES_BYTES)
def test_an_update_removes_the_indexes_of_changed_files_and_of_links_to_them(
    open_cache, size_bytes
):
    cache = open_cache()
    same = {"same": b"same", "latest": Link(b"sub/ref"), "last": Link(b"latest"), "twin": b"same"}
    same |= {"loop": Link(b"loop"), "sub/ref.idx": b"listed"}
    moving = {"moved": Link(b"same"), "renamed": Link(b"same")}
    copy = Tree("/d", {"sub/ref": b"a" * size_bytes, **same, **moving}).get(cache)
    going = ["last.fai", "latest.fai", "moved.fai", "sub/ref.fai"]
    staying = ["same.fai", "loop.fai", "renamed.fai", "sub.idx", "own.fai", "sub/ref.scores"]
    for name in (*going, *staying, "own"):
        add(copy / name)

    moving = {"moved": Link(b"sub/ref"), "renamed": Link(b"twin")}
    Tree("/d", {"sub/ref": b"b" * size_bytes, **same, **moving}).get(cache)

    removed = sorted(each.path for each in cache.trees.job_indexes.removed_since(ME, 0))
    assert removed == [b"/d/" + name.encode() for name in going]
    assert [name for name in (*going, *staying) if (copy / name).exists()] == staying
    assert cache.trees.job_indexes.removed_since(OTHER_USER, 0) == []
    assert cache.trees.job_indexes.removed_since(ME, time.monotonic()) == []


@pytest.mark.parametrize("bytes_per_trial", [0, 1 << 30], ids=["tried", "listed"])
@pytest.mark.parametrize("index", ["added", "single copy", "copy", "edited copy"])
def test_only_an_index_that_a_job_has_added_goes(open_cache, monkeypatch, index, bytes_per_trial):
    monkeypatch.setattr(job_indexes, "BYTES_PER_TRIAL", bytes_per_trial)
    cache = open_cache()
    listed = {"ref.fai": b"index"} if index in ("copy", "edited copy") else {}
    path = Tree("/d", {"ref": b"old", **listed}).get(cache) / "ref.fai"
    if index == "single copy":
        store(cache, b"/d/ref.fai", b"index")
    elif index != "copy":
        add(path)

    store(cache, b"/d/ref", b"new")

    assert path.exists() == (index != "added")


def test_a_single_copy_of_an_index_stays_although_a_job_has_edited_it_in_place(open_cache):
    cache = open_cache()
    store(cache, b"/d/ref", b"old")
    index = store(cache, b"/d/ref.fai", b"index")
    index.chmod(0o644)
    index.write_bytes(b"edited by a job")

    store(cache, b"/d/ref", b"new")

    assert index.exists()


def test_only_the_bytes_of_a_readable_copy_are_known(open_cache, tmp_path):
    cache, data = open_cache(), bytes(PACKED_FILE_MAX_BYTES)
    copy = Tree("/d", {"packed": data}).get(cache)
    (copy / "own").write_bytes(b"own")
    (copy / "original").symlink_to(tmp_path)
    (disk,) = cache.trees.disks()

    def content_at(name):
        return job_indexes.content_at(job_indexes.Place(disk, ME, b"/d/" + name))

    assert content_at(b"packed") == Content(len(data), blake3(data).digest())
    assert (content_at(b"own"), content_at(b"original")) == (Content(3), UNKNOWN)
    with mock.patch.object(UserFiles, "read", return_value=None):
        assert content_at(b"packed") == Content(len(data))


def test_an_update_of_many_files_does_not_try_each_suffix_for_each(open_cache):
    cache, names = open_cache(), list(map(str, range(300)))
    Tree("/d", dict.fromkeys(names, b"old")).get(cache)

    with mock.patch.object(UserFiles, "status", autospec=True, side_effect=UserFiles.status) as spy:
        Tree("/d", dict.fromkeys(names, b"new")).get(cache)

    assert sum(call.args[1].endswith(b".fai") for call in spy.call_args_list) < 10


def test_the_note_shortens_a_long_list():
    note = removed_indexes_note([b"%d.idx" % number for number in range(NAMED_MAX + 2000)])

    assert note.count(".idx") == NAMED_MAX
    assert " and 2,000 more, " in note


@pytest.mark.parametrize("byte", [b"a", b"b"])
def test_the_index_of_a_link_to_another_disk_goes_with_other_bytes_there(tmp_path, byte):
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 1 << 30}
    with closing(Cache([CacheDir(tmp_path / name, **limits) for name in "12"])) as cache:
        old, new = b"a" * SIZES_BYTES[1], byte * SIZES_BYTES[1]
        tree = Tree("/d", {"ref": old})
        build = tree.begin(cache)
        (other,) = (disk for disk in cache.disks.all if disk is not build.directory)
        store(other, b"/d/ref", old)
        index = add(Path(os.fsdecode(build.commit().path), "ref.fai"))
        assert index.with_suffix("").is_symlink()

        store(other, b"/d/ref", new, version=changed_at(time.time_ns(), new))

        assert index.exists() == (byte == b"a")


@pytest.mark.parametrize("target", ["ref", "other"])
def test_the_index_of_a_former_alias_stays(open_cache, target):
    cache = open_cache()
    alias = get(cache, "file", b"old").with_name("link")
    store(cache, b"/d/other", b"other")
    cache.trees.note_alias(ME, b"/d/ref", b"/d/link")
    alias.symlink_to(target)
    index = add(alias.with_suffix(".fai"))

    get(cache, "file", b"new")

    assert index.exists() == (target == "other")


@pytest.mark.parametrize(
    ("first", "mode", "examined"),
    [
        (b"/d/new/link", 0o755, 1),
        (b"/d/new/link", 0o555, 2),
        (b"/new/link", 0o555, 1),
        (b"/d/alias", 0o555, 0),
    ],
)
def test_the_paths_of_an_alias_count_up_to_the_first_usable(open_cache, first, mode, examined):
    cache = open_cache()
    copy = get(cache, "file", b"old")
    copy.with_name("alias").symlink_to("ref")
    copy.parent.chmod(mode)
    place = job_indexes.Place(cache.trees.disks()[0], ME, b"/d/ref")
    aliases = [first, b"/numbered/link"]

    with mock.patch.object(job_indexes.IndexSearch, "beside", return_value=[]) as beside:
        cache.trees.job_indexes.before_alias(place, aliases, 0)

    copy.parent.chmod(0o755)
    assert [call.args[0].path for call in beside.call_args_list] == aliases[:examined]


def test_no_content_is_examined_without_an_index(open_cache):
    cache = open_cache()
    get(cache, "file", b"old")

    with mock.patch.object(job_indexes, "content_of", wraps=job_indexes.content_of) as content_of:
        get(cache, "file", b"new")

    content_of.assert_not_called()


def test_only_a_failure_of_the_copys_own_disk_ends_the_search_for_indexes():
    link, copy = (job_indexes.Place(object(), ME, b"/d/ref") for _ in range(2))
    search = mock.Mock(**{"beside.side_effect": DiskFailed("the disk has failed")})

    with pytest.raises(DiskFailed):
        job_indexes.JobIndexes()._remove_stale(copy, [link, copy], mock.Mock(), search)

    assert search.beside.call_args_list == [mock.call(link), mock.call(copy)]


def examined_for_new_version(cache):
    """The names beside which the daemon looks for indexes when ``/d/ref`` gets a copy."""
    search = job_indexes.IndexSearch
    with mock.patch.object(search, "beside", autospec=True, return_value=[]) as beside:
        get(cache, "file", b"new")
    return {call.args[1].path for call in beside.call_args_list}


@pytest.mark.parametrize("alias", [b"/../other/ref", b"/d/link\0", b"link"])
def test_an_alias_outside_the_users_directory_is_never_examined(open_cache, alias):
    cache = open_cache()
    cache.trees.note_alias(ME, b"/d/ref", b"/d/link")
    cache.trees.note_alias(ME, b"/d/ref", alias)

    assert examined_for_new_version(cache) == {b"/d/ref", b"/d/link"}


def test_only_the_latest_aliases_of_a_file_are_examined(open_cache, monkeypatch):
    monkeypatch.setattr(job_indexes, "ALIASES_PER_FILE_MAX", 2)
    cache = open_cache()
    for alias in (b"/a", b"/b", b"/a", b"/c"):
        cache.trees.note_alias(ME, b"/d/ref", alias)

    assert examined_for_new_version(cache) == {b"/d/ref", b"/a", b"/c"}


@pytest.mark.parametrize(("later_count", "known"), [(2, {b"/link"}), (3, set())])
def test_each_alias_counts_against_the_nodes_limit(open_cache, monkeypatch, later_count, known):
    monkeypatch.setattr(job_indexes, "ALIASES_MAX", 3)
    cache = open_cache()
    cache.trees.note_alias(ME, b"/d/ref", b"/link")
    for number in range(later_count):
        cache.trees.note_alias(ME, b"/d/other", b"/%d" % number)

    assert examined_for_new_version(cache) == {b"/d/ref", *known}
