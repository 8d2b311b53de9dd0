"""Only a request that has just seen the source replaces a name; background work undoes none."""

import os
import time
from contextlib import closing

import pytest

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES
from swarmcache.engine.layout.user_tree import User
from swarmcache.store.cache_directory.cache_listing import Removal
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    Link,
    Tree,
    content,
    open_cache,
    store,
    version_of,
)
from tests.support.directories.kept_files import touch
from tests.support.disk_helpers import small_file
from tests.support.store.repairs import begin, corrupt, finish

__all__ = ["open_cache"]  # fixture

OTHER = User(ME.uid, "other")
OLD, NEW = b"o" * (MIB + 1), b"n" * (MIB + 2)
VERSION = version_of(b"/d/file", OLD)

damages = pytest.mark.parametrize("damage", [touch, corrupt])
later_states = pytest.mark.parametrize(
    "later",
    [{}, {"file": b"small"}, {"file": NEW}, {"file": Link(b"stays")}, {"file/below": b"1"}],
    ids=["deleted", "small", "large", "link", "directory"],
)


def quarantine(cache, path, damage):
    damage(path)
    assert cache.lookup(VERSION, ME) is None


@damages
def test_a_quiet_repair_leaves_all_users_their_links(open_cache, damage):
    cache = open_cache()
    paths = [Tree("/d", {"file": OLD}).get(cache) / "file", store(cache, b"/d/file", OLD, OTHER)]
    quarantine(cache, paths[0], damage)
    assert [path.exists() for path in paths] == [damage is touch] * 2

    finish(begin(cache, VERSION), OLD)

    assert [path.read_bytes() for path in paths] == [OLD, OLD]


@damages
@later_states
@pytest.mark.parametrize("when", ["before the check", "during the check", "before a restart"])
def test_a_repair_does_not_undo_the_update_of_a_directory(open_cache, damage, later, when):
    cache = open_cache()
    copy = Tree("/d", {"file": OLD, "stays": b"1"}).get(cache)
    cache.pin(VERSION.version_id, ME.uid)
    quarantine(cache, copy / "file", damage)
    repair = begin(cache, VERSION) if when == "during the check" else None

    Tree("/d", later | {"stays": b"1"}).get(cache)
    if when == "before a restart":
        cache = open_cache()
        list(cache.recover_undurable())
    finish(repair or begin(cache, VERSION), OLD)

    assert content(copy) == later | {"stays": b"1"}


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_repair_restores_a_guest_unless_a_later_scan_has_missed_it(open_cache, is_deleted):
    cache = open_cache()
    Tree("/d", {"stays": b"1"}).get(cache)
    path = store(cache, b"/d/file", OLD)
    quarantine(cache, path, corrupt)
    if is_deleted:
        tree = Tree("/d", {"stays": b"1"})
        assert cache.trees.lookup(
            tree.source, ME, [], digest=tree.snapshot.digest, scanned_s=time.time()
        )

    finish(begin(cache, VERSION), OLD)

    assert path.exists() != is_deleted


def test_a_repair_does_not_replace_a_link_above_its_name(open_cache):
    cache = open_cache()
    path = store(cache, b"/d/file", OLD)
    quarantine(cache, path, corrupt)
    path.parent.symlink_to("/elsewhere")

    finish(begin(cache, VERSION), OLD)

    assert os.readlink(path.parent) == "/elsewhere"


@damages
@pytest.mark.parametrize("is_open", [False, True])
def test_a_repair_does_not_undo_rm(open_cache, damage, is_open):
    cache = open_cache()
    mine, theirs = (store(cache, b"/d/file", OLD, user) for user in (ME, OTHER))
    quarantine(cache, mine, damage)
    repair = begin(cache, VERSION) if is_open else None

    assert cache.remove(VERSION.version_id, ME) is Removal.UNLINKED
    finish(repair or begin(cache, VERSION), OLD)

    assert not mine.exists()
    assert theirs.read_bytes() == OLD


def test_a_repair_does_not_restore_a_link_that_its_user_has_deleted(open_cache):
    cache = open_cache()
    mine, theirs = (store(cache, b"/d/file", OLD, user) for user in (ME, OTHER))
    touch(mine)
    theirs.unlink()
    quarantine(cache, mine, corrupt)

    finish(begin(cache, VERSION), OLD)

    assert (mine.exists(), theirs.exists()) == (True, False)


@pytest.mark.parametrize("keeper", ["pin", "directory", "nothing"])
def test_after_a_restart_a_repair_restores_the_link_of_a_kept_copy(open_cache, keeper):
    cache = open_cache()
    path = store(cache, b"/d/file", OLD)
    if keeper == "pin":
        cache.pin(VERSION.version_id, ME.uid)
    elif keeper == "directory":
        Tree("/d", {"file": OLD}).get(cache)
    quarantine(cache, path, corrupt)

    cache = open_cache()
    list(cache.recover_undurable())
    assert cache.take_damaged()[VERSION.version_id] is not None
    finish(begin(cache, VERSION), OLD)

    assert path.exists() == (keeper != "nothing")


@pytest.mark.parametrize("then", ["recovery", "a get beside it"])
@pytest.mark.parametrize("keeper", ["pin", "directory", "nothing"])
def test_after_a_restart_an_intact_kept_copy_gets_its_link_back(open_cache, keeper, then):
    cache = open_cache()
    path = store(cache, b"/d/file", OLD)
    if keeper == "pin":
        cache.pin(VERSION.version_id, ME.uid)
    elif keeper == "directory":
        Tree("/d", {"file": OLD}).get(cache)
    quarantine(cache, path, lambda path: os.utime(path, (1, 1)))
    assert not path.exists()
    cache = open_cache()

    def while_hashing(size_bytes):
        if size_bytes and then == "a get beside it":
            store(cache, b"/d/sibling", b"new")

    list(cache.recover_undurable(while_hashing))

    assert path.exists() == (keeper != "nothing" and then == "recovery")
    assert cache.lookup(VERSION, ME) == str(path)


def store_in_a_batch(cache, path, data, meanwhile=lambda: None):
    version = version_of(path, data)
    [batch] = cache.begin_batch([version], CHUNK_SIZE_MIN_BYTES, ME.name)
    with closing(batch):
        meanwhile()
        batch.install([small_file(version, data)], [ME])


@pytest.mark.parametrize("get", [store, store_in_a_batch])
@pytest.mark.parametrize(("got", "returns"), [(b"/d/sibling", False), (b"/e/unrelated", True)])
def test_a_hidden_link_does_not_return_beside_a_later_file(open_cache, get, got, returns):
    """The request for that file could not find out whether the hidden one is outdated."""
    cache = open_cache()
    corrupt(store(cache, b"/f/first", OLD))
    assert cache.lookup(version_of(b"/f/first", OLD), ME) is None
    path = store(cache, b"/d/file", OLD)
    quarantine(cache, path, corrupt)

    get(cache, got, b"new")
    finish(begin(cache, VERSION), OLD)

    assert path.exists() == returns


def test_two_repaired_siblings_both_return(open_cache):
    cache = open_cache()
    paths = {name: store(cache, name, OLD) for name in (b"/d/a", b"/d/b")}
    for name, path in paths.items():
        corrupt(path)
        assert cache.lookup(version_of(name, OLD), ME) is None

    for name in paths:
        finish(begin(cache, version_of(name, OLD)), OLD)

    assert [path.read_bytes() for path in paths.values()] == [OLD, OLD]


@later_states
def test_a_finished_download_does_not_undo_the_update_of_a_directory(open_cache, later):
    cache = open_cache()
    download = begin(cache, VERSION)
    download.users.append(ME)
    download.seen_s = None  # so that only the state of the copy can tell
    copy = Tree("/d", later | {"stays": b"1"}).get(cache)

    finish(download, OLD)

    assert content(copy) == later | {"stays": b"1"}


def test_each_directory_around_a_name_must_list_its_version(open_cache):
    cache = open_cache()
    copy = Tree("/d/sub", {"a": b"1", "deleted": b"1", "z": b"1"}).get(cache)
    Tree("/d", {"sub/a": b"1", "sub/z": b"1"}).get(cache)
    for path in copy.iterdir():
        path.unlink()
    versions = [version_of(b"/d/sub/" + name, b"1") for name in (b"a", b"deleted", b"z")]

    assert cache.disks.all[0].editor.links.fillable(ME, versions) == versions[::2]


def test_a_batch_does_not_bring_a_deleted_file_back(open_cache):
    cache, tree = open_cache(), Tree("/d", {"stays": b"1"})

    store_in_a_batch(cache, b"/d/deleted", b"old", meanwhile=lambda: tree.get(cache))

    assert cache.disks.all[0].store.tree.linked_inode(ME, b"/d/deleted") is None
    assert tree.is_hit(cache, exact=True)


def test_only_the_user_who_has_got_a_file_beside_a_hidden_one_is_told_of_it(open_cache):
    cache = open_cache()
    quarantine(cache, store(cache, b"/d/file", OLD), corrupt)

    for user in (OTHER, ME):
        store(cache, b"/d/beside", b"new", user)

    told = [
        cache.trees.has_hidden_beside(it, b"/d/beside", only_given_up=True) for it in (OTHER, ME)
    ]
    assert told == [False, True]
