"""Overlapping requests of every form, while files and directories take each other's places.

``verify`` must not take their changes for corruption, and their removal must leave nothing.
"""

import random
import time
from contextlib import suppress

import pytest

from swarmcache.errors import CacheDirUnusable, SourceChanged
from swarmcache.store.directories.scrub import Verdict, verify_segment
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    Tree,
    content,
    open_cache,
    remove_outdated,
    store,
)
from tests.support.directories.kept_files import edit, touch
from tests.support.directories.local_files import FILES

__all__ = ["open_cache"]  # fixture


def corrupt_files(disk):
    return [
        path
        for cached in disk.all()
        for index in list(cached.record.checksums)
        for path, verdict in verify_segment(disk, cached, index).items()
        if verdict is Verdict.CORRUPT
    ]


def only_disk(cache):
    (disk,) = cache.trees.disks()
    return disk


def remove(disk, root):
    """Remove the oldest copy of a directory, or list of its files."""
    cached = next(cached for cached in disk.all() if cached.record.root == root)
    disk.remove(disk.acquire(cached.record))


def listed(root, files):
    return Tree(root, files, selection=repr(sorted(files)).encode())


def left_behind(tmp_path):
    """The files that are no links to replicas, and the empty directories."""
    return [
        path
        for path in (tmp_path / "cache/me").rglob("*")
        if (not any(path.iterdir()) if path.is_dir() else path.lstat().st_nlink == 1)
    ]


def get(cache, form, name, *, is_nested):
    """Get one file: singly, or with ``/data`` or its own directory, whole or as a list."""
    if form == "file":
        store(cache, f"/data/{name}".encode(), b"content")
        return

    root, _, name = f"/data/{name}".rpartition("/") if is_nested else ("/data", "", name)
    tree = (Tree if form == "directory" else listed)(root, {name: b"content"})
    with suppress(SourceChanged):  # a list scans again once it has made room for a directory
        tree.get(cache)
    tree.get(cache)


@pytest.mark.parametrize(("old", "new"), [("a", "a/b"), ("a/b", "a")])
@pytest.mark.parametrize("form", ["file", "directory", "list"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_verify_knows_of_a_change_of_type(open_cache, old, new, form, is_nested):
    cache = open_cache()
    disk = only_disk(cache)
    get(cache, "list", old, is_nested=is_nested)
    get(cache, form, new, is_nested=not is_nested)
    for later in disk.all()[1:]:
        disk.remove(disk.acquire(later.record))

    assert corrupt_files(disk) == []


@pytest.mark.parametrize("is_resumed", [False, True])
def test_verify_knows_of_an_update_that_a_crash_has_cut_short(open_cache, is_resumed):
    cache = open_cache()
    touch(Tree("/data/set", {"a": b"old"}).get(cache))
    only_disk(cache).flush()
    parent = Tree("/data", {"set/a": b"new"})
    parent.fill(cache, parent.begin(cache))
    cache = open_cache(killed=True)
    if is_resumed:
        parent.get(cache)
    remove(only_disk(cache), b"/data")

    assert corrupt_files(only_disk(open_cache())) == []


@pytest.fixture
def outdated(open_cache):
    """A cache, and a copy from which a client has just removed "a" and "b" as outdated."""
    cache = open_cache()
    copy = Tree("/data", FILES).get(cache)
    only_disk(cache).flush()
    for path in (copy / "a", copy / "b"):
        remove_outdated(cache, path)
    return cache, copy


def test_verify_knows_of_outdated_files_after_a_crash(open_cache, outdated):
    assert corrupt_files(only_disk(open_cache(killed=True))) == []


def test_a_crash_does_not_excuse_decay(open_cache, outdated):
    _, copy = outdated
    edit(copy / "c")
    disk = only_disk(open_cache(killed=True))  # whose start is later than the file's ctime
    disk.all()[0].record.written_ns.clear()

    assert corrupt_files(disk) == [b"/data/c"]


def test_a_file_that_a_crash_excuses_is_rewritten_all_the_same(open_cache, outdated):
    _, copy = outdated
    cache = open_cache(killed=True)
    (copy / "c").unlink()

    assert corrupt_files(only_disk(cache)) == []
    assert not only_disk(cache).all()[0].record.checksums


@pytest.mark.parametrize("how", ["flush", "update"])
def test_a_crash_excuses_nothing_once_the_record_is_exact_again(open_cache, outdated, how):
    cache, copy = outdated
    if how == "update":
        cache = open_cache(killed=True)
        Tree("/data", FILES).get(cache)
    only_disk(cache).flush()
    (copy / "c").unlink()

    assert corrupt_files(only_disk(open_cache(killed=True))) == [b"/data/c"]


def test_many_outdated_files_cost_one_write_of_the_record(open_cache, monkeypatch):
    cache, saved = open_cache(), []
    copy = Tree("/data", FILES).get(cache)
    monkeypatch.setattr(only_disk(cache).records, "save", saved.append)

    for path in list(copy.iterdir()):
        remove_outdated(cache, path)

    assert len(saved) == 1


def test_a_directory_that_stays_does_not_excuse_the_damage_in_it(open_cache):
    cache = open_cache()
    Tree("/data", {"a/b/c": b"c", "d": b"d"}, selection=b"pattern").get(cache)
    copy = Tree("/data/a/b", {"c": b"c", "e": b"e"}).get(cache)
    Tree("/data", {"d": b"d"}, selection=b"pattern").get(cache)
    (copy / "e").unlink()

    assert corrupt_files(only_disk(cache)) == [b"/data/a/b/e"]


@pytest.mark.parametrize(("old", "new"), [("a", "set/a/b"), ("a/b", "set/a"), ("a", "set")])
def test_a_list_is_removed_with_what_has_taken_its_names(open_cache, tmp_path, old, new):
    cache = open_cache()
    listed("/data/set", {old: b"old"}).get(cache)
    Tree("/data", {new: b"new"}).get(cache)

    remove(only_disk(cache), b"/data")
    remove(only_disk(cache), b"/data/set")

    assert left_behind(tmp_path) == []


@pytest.mark.parametrize("shared", ["a", "b", "sub/c"])
def test_a_list_is_removed_without_the_file_that_another_list_has_too(open_cache, shared):
    cache = open_cache()
    copy = listed("/data", dict.fromkeys(["a", "b", "sub/c"], b"x")).get(cache)
    listed("/data", {shared: b"x"}).get(cache)

    remove(only_disk(cache), b"/data")

    assert content(copy) == {shared: b"x"}


@pytest.mark.parametrize("why", ["", "pinned", "used since"])
def test_a_copy_goes_once_an_update_has_removed_its_directory(open_cache, why):
    cache, files = open_cache(), {"a": bytes(MIB)}
    Tree("/data/old", files).get(cache)
    disk = only_disk(cache)
    (cached,) = disk.all()
    cached.record.pinned_by = [ME.uid] if why == "pinned" else []
    Tree("/data", {"new/a": files["a"]}).get(cache)
    if why == "used since":
        Tree("/data", {"old/a": files["a"]}).get(cache)
        assert Tree("/data/old", files).is_hit(cache)

    cache.disks.all[0].flush()

    assert (cached in disk.all()) == bool(why)
    assert why or cache.status().used_bytes < 2 * MIB


@pytest.mark.parametrize("name", ["out", "out/a"])
@pytest.mark.parametrize("form", [Tree, listed])
def test_a_removed_directory_takes_no_later_result_with_it(open_cache, form, name):
    cache = open_cache()
    form("/data/out", {"a": b"old"}).get(cache)
    result = Tree("/data", {"in": b"in"}).get(cache) / name
    result.parent.mkdir(exist_ok=True)
    result.write_bytes(b"result")

    cache.disks.all[0].flush()

    assert result.read_bytes() == b"result"
    assert len(only_disk(cache).all()) == 2


@pytest.mark.parametrize("name", ["out", "out/a"])
@pytest.mark.parametrize("form", [Tree, listed])
def test_the_eviction_of_a_removed_directory_leaves_a_later_result(open_cache, form, name):
    cache = open_cache()
    form("/data/out", {"a": b"old"}).get(cache)
    result = Tree("/data", {"in": b"in"}).get(cache) / name
    time.sleep(0.02)  # file times lag behind the clock
    result.parent.mkdir(exist_ok=True)
    result.write_bytes(b"result")

    remove(only_disk(cache), b"/data/out")

    assert result.read_bytes() == b"result"


def test_only_what_another_request_has_removed_has_a_time_of_replacement(open_cache):
    cache = open_cache()
    Tree("/data/in", {"kept": b"kept", "gone/a": b"a"}).get(cache)
    (cached,) = only_disk(cache).all()

    Tree("/data", {"in/kept": b"kept"}).get(cache)

    assert cached.record.replaced_ns(b"gone/a") > cached.record.replaced_ns(b"kept") == 0


def test_a_removed_directory_spares_a_result_that_appears_while_it_goes(open_cache, monkeypatch):
    cache = open_cache()
    disk = only_disk(cache)
    Tree("/data/out", {"a": b"old"}).get(cache)
    result = Tree("/data", {"in": b"in"}).get(cache) / "out"
    monkeypatch.setattr(disk, "withdraw", lambda _: result.mkdir())

    cache.disks.all[0].flush()

    assert result.is_dir() and len(disk.all()) == 1


@pytest.mark.parametrize("stays", [False, True])
def test_a_removed_directory_leaves_no_file_that_took_its_place(open_cache, tmp_path, stays):
    cache = open_cache()
    disk = only_disk(cache)
    Tree("/data/old", {"a": b"old"}).get(cache)
    Tree("/data", {"old": b"new"}).get(cache)
    if not stays:
        remove(disk, b"/data")

    cache.disks.all[0].flush()

    (cached,) = disk.all()
    assert cached.record.root == (b"/data" if stays else b"/data/old")
    remove(disk, cached.record.root)
    assert left_behind(tmp_path) == []


def test_a_removed_directory_goes_whichever_copy_has_the_file_in_its_place(open_cache):
    cache = open_cache()
    Tree("/data/in/old", {"a": b"old"}).get(cache)
    Tree("/data/in", {"old": b"new"}).get(cache)
    listed("/data", {"other": b"other"}).get(cache)

    cache.disks.all[0].flush()

    assert {cached.record.root for cached in only_disk(cache).all()} == {b"/data", b"/data/in"}


def change(files, rng):
    """Write or remove a file, in place of whatever is above or below its path."""
    path = "/data/" + "/".join(rng.choices("ab", k=rng.randint(1, 3)))
    for other in list(files):
        if f"{path}/".startswith(f"{other}/") or other.startswith(f"{path}/"):
            del files[other]
    if rng.random() < 0.8:
        files[path] = rng.randbytes(4) * rng.choice([1, 1, 1, MIB // 4 + 1])


def request(cache, files, rng):
    """Get a file, a directory above it, or a list of some files in that directory."""
    path = rng.choice(sorted(files))
    root = "/".join(path.split("/")[: rng.randint(2, path.count("/"))])
    below = {p[len(root) + 1 :]: data for p, data in files.items() if p.startswith(f"{root}/")}
    form = rng.choice(["file", "directory", "list"])

    if form == "file":
        store(cache, path.encode(), files[path])
    elif form == "directory":
        Tree(root, below).get(cache)
    else:
        names = rng.sample(sorted(below), rng.randint(1, len(below)))
        listed(root, {name: below[name] for name in names}).get(cache)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_random_requests_leave_no_corrupt_file_and_no_litter(open_cache, tmp_path, seed):
    cache, rng, files = open_cache(), random.Random(seed), {}
    disk = only_disk(cache)
    for _ in range(15):
        change(files, rng)
        if files:
            # A request may have to scan again, or get no link in place of a replica that is held.
            with suppress(SourceChanged, CacheDirUnusable, KeyError):
                request(cache, files, rng)
        if disk.all() and rng.random() < 0.4:
            remove(disk, rng.choice(disk.all()).record.root)
        assert corrupt_files(disk) == []

    while disk.all():
        remove(disk, rng.choice(disk.all()).record.root)
    assert left_behind(tmp_path) == []
