"""Evicted directories are renamed aside, and removed as far as a request needs their room."""

import errno
import os
import time
from pathlib import Path

import pytest

from swarmcache.disk import Cache
from swarmcache.errors import NoSpace
from swarmcache.store.directories import trash
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.records.table import RecordFiles
from swarmcache.store.room.space import UserLimits
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    Tree,
    content,
    open_cache,
    store,
    version_of,
)

__all__ = ["open_cache"]  # fixture


FILE_BYTES = 64 << 10
FILES = {f"d{number % 4}/{number}": bytes(FILE_BYTES) for number in range(64)}  # 4 MiB


@pytest.fixture(autouse=True)
def _small_copies_count_as_large(monkeypatch):
    monkeypatch.setattr(trash, "INODES_MIN", 0)
    monkeypatch.setattr(trash, "STEP_ENTRIES", 1)


def in_trash(tmp_path):
    paths = tmp_path.glob(f"cache/me{trash.TRASH_PREFIX.decode()}*/**/*")
    return sum(path.is_file() for path in paths)


def assert_within_limits(cache, tmp_path):
    statuses = (path.stat() for path in tmp_path.glob("cache/me/**/*") if path.is_file())
    assert cache.status().used_bytes >= sum(each.st_size for each in statuses)
    assert cache.disks.all[0].account.balance_bytes() >= 0


def test_a_request_removes_only_what_it_needs_and_the_next_one_goes_on(open_cache, tmp_path):
    cache = open_cache(room_mib=7)
    copy = Tree("/d", FILES | {"large": bytes(2 * MIB)}).get(cache)

    first = store(cache, b"/first", bytes(3 * MIB))
    assert not copy.exists() and 58 <= in_trash(tmp_path) < 64
    assert_within_limits(cache, tmp_path)

    store(cache, b"/second", bytes(2 * MIB))
    assert first.exists() and 26 <= in_trash(tmp_path) < 32
    assert_within_limits(cache, tmp_path)


@pytest.mark.parametrize("by", ["the daemon", "the next daemon", "forget"])
def test_the_rest_is_removed_later(open_cache, tmp_path, by):
    cache = open_cache(room_mib=5)
    Tree("/d", FILES).get(cache)
    store(cache, b"/other", bytes(MIB))
    if by == "the next daemon":
        cache = open_cache(room_mib=5, killed=True)
    assert in_trash(tmp_path) and cache.status().used_bytes > 4 * MIB

    if by == "forget":
        list(cache.forget(lambda path: path.startswith(b"/d"), 0.0))
    while by != "forget" and cache.trees.remove_trash(10):
        pass

    assert os.listdir(tmp_path / "cache/me") == ["other"]
    assert os.listdir(tmp_path / "cache/.swarmcache/trees") == []
    assert cache.status().used_bytes < MIB + FILE_BYTES


def test_the_directory_can_be_cached_again_while_its_rest_waits(open_cache, tmp_path):
    cache, tree = open_cache(room_mib=6), Tree("/d", FILES)
    tree.get(cache)
    store(cache, b"/other", bytes(2 * MIB))
    copy = (part := Tree("/d", {"d0/0": b"new"})).get(cache)

    cache.disks.all[0].registry.trash.empty()

    assert content(copy) == {"d0/0": b"new"} and part.is_hit(cache, exact=True)


@pytest.mark.parametrize("staying", ["part", "list", "pinned file"])
def test_what_has_to_stay_is_not_moved(open_cache, tmp_path, staying):
    cache = open_cache(room_mib=5)
    copy = Tree("/d", FILES).get(cache)
    if staying == "pinned file":
        store(cache, b"/d/d0/kept", b"1")
        cache.pin(version_of(b"/d/d0/kept", b"1").version_id, ME.uid)
    elif staying == "list":
        Tree("/d", {"d0/kept": b"1"}, selection=b"s").get(cache)
    else:
        Tree("/d/d0/sub", {"kept": b"1"}).get(cache)

    store(cache, b"/other", bytes(MIB))

    assert [os.path.basename(name) for name in content(copy)] == ["kept"]
    assert 40 <= in_trash(tmp_path) <= 48  # of the three other directories


def test_older_files_of_the_user_stay(open_cache, tmp_path, monkeypatch):
    cache = open_cache(room_mib=5)
    cache.disks.all[0].editor.make_directories(b"/d/d0/mine", ME)
    (tmp_path / "cache/me/d/d0/mine").write_bytes(b"1")
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + 60)
    copy = Tree("/d", FILES).get(cache)

    store(cache, b"/other", bytes(MIB))

    assert content(copy) == {"d0/mine": b"1"}


def test_an_extraction_goes_to_the_trash(open_cache, tmp_path):
    build = Extractions((cache := open_cache(room_mib=5)).trees).begin(ME, b"archive", 4 * MIB, 70)
    path = Path(os.fsdecode(build.path))
    for number in range(64):
        (path / str(number)).write_bytes(bytes(FILE_BYTES))
    build.commit()

    store(cache, b"/other", bytes(MIB))

    assert not path.exists() and in_trash(tmp_path) > 50


@pytest.mark.parametrize("refused", ["record", "directory"])
def test_a_full_disk_does_not_stop_the_eviction(open_cache, tmp_path, monkeypatch, refused):
    copy = Tree("/d", FILES).get(cache := open_cache(room_mib=5))
    make_directory = os.mkdir

    def save(*_):
        raise NoSpace("the disk is full")

    def mkdir(name, *arguments, **options):
        if os.fsencode(name).startswith(trash.TRASH_PREFIX[1:]):
            raise OSError(errno.ENOSPC, "the disk is full")
        make_directory(name, *arguments, **options)

    monkeypatch.setattr(
        *(RecordFiles, "save", save) if refused == "record" else (os, "mkdir", mkdir)
    )
    store(cache, b"/other", bytes(MIB))

    assert not copy.exists() and in_trash(tmp_path) == 0


def test_a_user_at_the_limit_waits_for_the_room_under_that_limit(tmp_path):
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 64 * MIB, "min_age_s": 0.0}
    cache = Cache.open([tmp_path / "cache"], users=UserLimits(lambda _: 5 * MIB, 0.0), **limits)
    try:
        Tree("/d", FILES).get(cache)
        Tree("/e", dict(list(FILES.items())[:32])).get(cache)

        assert 40 <= in_trash(tmp_path) < 48
        assert cache.disks.all[0].account.charges()[ME.name] <= 5 * MIB
    finally:
        cache.close()


def test_each_evicted_file_and_replica_counts_as_progress(open_cache, tmp_path):
    cache = open_cache(room_mib=7)
    (disk,) = cache.disks.all
    Tree("/d", FILES).get(cache)
    store(cache, b"/first", bytes(5 * MIB))
    assert disk.root.removed_files >= len(FILES) - in_trash(tmp_path) > 8

    disk.registry.trash.empty()
    before = disk.root.removed_files
    store(cache, b"/second", bytes(5 * MIB))
    assert disk.root.removed_files == before + 1


@pytest.mark.parametrize("inodes_min", [0, 1000], ids=["in a bin", "in place"])
def test_one_of_the_files_that_cannot_be_removed_is_named(
    open_cache, monkeypatch, caplog, inodes_min
):
    cache, unlink = open_cache(room_mib=6), os.unlink
    monkeypatch.setattr(trash, "INODES_MIN", inodes_min)
    Tree("/d", FILES | {"a/immutable1": b"1", "a/immutable2": b"2"}).get(cache)

    def refusing(name, **options):
        if b"immutable" in os.fsencode(name):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        unlink(name, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", refusing)
        store(cache, b"/large", bytes(5 * MIB))
        cache.trees.disks()[0].trash.empty()

    assert caplog.text.count("/a/immutable") == 1
