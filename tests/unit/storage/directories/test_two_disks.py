"""A copy whose large files lie on another disk."""

import os
from contextlib import closing

import pytest

from swarmcache.core.directories.snapshot import Entry, Kind
from swarmcache.disk import Cache
from swarmcache.records.reader import RecordReader
from tests.unit.storage.directories.test_directories import ME, MIB, Tree, store


@pytest.mark.parametrize("has_other_mtime", [False, True])
def test_the_second_name_of_a_file_on_another_disk_is_no_link_of_a_job(
    tmp_path, monkeypatch, has_other_mtime
):
    monkeypatch.setattr("swarmcache.disk.check_places", lambda _: None)  # they share one disk
    roots = [tmp_path / "0", tmp_path / "1"]
    for root in roots:
        root.mkdir()
    files = {"a": bytes(2 * MIB)}

    with closing(Cache.open(roots, min_free=lambda _: 0, max_usage=lambda _: 64 * MIB)) as cache:
        copy = Tree("/data", {"small": b"x"}).get(cache)
        (other,) = (disk for disk in cache.all_directories if not copy.is_relative_to(disk.path))
        elsewhere = store(other, b"/data/a", files["a"])
        tree = Tree("/data", files, extra=[Entry(b"b", Kind.HARD_LINK, target=b"a")])
        tree.get(cache)
        if has_other_mtime:  # as after a change of the file, or in the copy of an earlier release
            os.utime(copy / "b", (1, 1), follow_symlinks=False)
            tree.get(cache)

        assert (copy / "b").resolve() == elsewhere
        assert copy.parent.name == ME.name
        with closing(RecordReader(bytes(copy.parent))) as records:
            assert not records.is_of_job(bytes(copy / "b"), os.lstat(copy / "b"))
