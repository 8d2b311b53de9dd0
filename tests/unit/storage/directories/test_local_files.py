"""When a build looks for files that the node already has."""

from swarmcache.storage.directories.building.local_files import LocalFiles
from tests.unit.storage.directories.test_directories import ME, MIB, Tree, open_cache, store

__all__ = ["open_cache"]


def test_a_cold_directory_is_not_searched_for_its_snapshot_or_its_large_files(open_cache):
    cache, tree = open_cache(), Tree("/data/set", {"small": b"x"})
    store(cache, tree.source.snapshot_version(b"", 1).path, b"x", ME)
    store(cache, b"/data/set/large", bytes(MIB + 1), ME)
    store(cache, b"/data/set2/small", b"x", ME)
    assert not LocalFiles(cache.trees.disks(), tree.source, ME).may_exist

    store(cache, b"/data/set/small", b"x", ME)
    assert LocalFiles(cache.trees.disks(), tree.source, ME).may_exist
