"""A copy whose large files lie on another disk."""

import math
import os
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.records.reader import RecordReader
from tests.support.directories.cached_trees import ME, MIB, Tree, store, version_of

FILES = {"a": bytes(2 * MIB)}


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr("swarmcache.disk.check_places", lambda _: None)  # they share one disk
    roots = [tmp_path / "0", tmp_path / "1"]
    for root in roots:
        root.mkdir()
    with closing(Cache.open(roots, min_free=lambda _: 0, max_usage=lambda _: 64 * MIB)) as cache:
        yield cache


def begin_apart(cache):
    """Make a copy of ``/data``, and put "a" on the other disk. Returns the paths of both."""
    copy = Tree("/data", {"small": b"x"}).get(cache)
    (other,) = (disk for disk in cache.disks.all if not copy.is_relative_to(disk.path))
    return copy, store(other, b"/data/a", FILES["a"])


@pytest.mark.parametrize("has_other_mtime", [False, True])
def test_the_second_name_of_a_file_on_another_disk_is_no_link_of_a_job(cache, has_other_mtime):
    copy, elsewhere = begin_apart(cache)
    tree = Tree("/data", FILES, extra=[Entry(b"b", Kind.HARD_LINK, target=b"a")])
    tree.get(cache)
    if has_other_mtime:  # as after a change of the file, or in the copy of an earlier release
        os.utime(copy / "b", (1, 1), follow_symlinks=False)
        tree.get(cache)

    assert (copy / "b").resolve() == elsewhere
    assert copy.parent.name == ME.name
    with closing(RecordReader(bytes(copy.parent))) as records:
        assert not records.is_of_job(bytes(copy / "b"), os.lstat(copy / "b"))


def test_eviction_withdraws_no_file_that_stays_on_another_disk(cache):
    copy, elsewhere = begin_apart(cache)
    Tree("/data", FILES).get(cache)
    (disk,) = (disk for disk in cache.disks.all if copy.is_relative_to(disk.path))
    (cached,) = disk.registry.all()
    withdrawn, done = [], Future()
    done.set_result(None)
    cache.hooks.notify = lambda version_ids: withdrawn.extend(version_ids) or done

    assert disk.remover.take_directories_away([cached.record.directory_id], math.inf)

    assert elsewhere.exists()
    assert version_of(b"/data/a", FILES["a"]).version_id not in withdrawn


def test_the_other_name_of_a_file_is_found_among_its_likes_on_every_disk(cache):
    versions = [FileVersion(b"/v1/%d" % n, 1, 10**9, f" 0 -:{n + 1} 123456789") for n in range(4)]
    for version, disk in zip(versions, 2 * list(cache.disks.all), strict=True):
        store(disk, version.path, b"x", version=version)

    found = [
        cache.other_name(replace(each, path=b"/v2/a"), lambda _: "volume") for each in versions
    ]

    assert found == [version.version_id for version in versions]
