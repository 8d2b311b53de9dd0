"""What the quarantine of a large file does to its further names in a directory's copy."""

import os

import pytest

from swarmcache.engine.wire.snapshot import Entry, Kind
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, version_of
from tests.support.directories.kept_files import touch

__all__ = ["open_cache"]  # fixture

DATA = bytes(2 * MIB)


@pytest.mark.parametrize("has_other_mtime", [False, True])
def test_a_second_name_stays_during_the_check_if_only_the_ctime_is_new(open_cache, has_other_mtime):
    cache = open_cache()
    copy = Tree("/data", {"a": DATA}, extra=[Entry(b"b", Kind.HARD_LINK, target=b"a")]).get(cache)
    assert (copy / "a").samefile(copy / "b")
    if has_other_mtime:
        os.utime(copy / "a", (1, 1))
    touch(copy / "a")

    assert cache.lookup(version_of(b"/data/a", DATA), ME) is None

    assert sorted(os.listdir(copy)) == ([] if has_other_mtime else ["a", "b"])
