"""Which copies of directories count as abandoned, and which copies jobs keep."""

import pytest

from swarmcache.store.eviction.directories import DirectoryEviction, _is_abandoned
from swarmcache.store.node.extraction import Extractions
from tests.support.directories.cached_trees import ME, Tree, open_cache

__all__ = ["open_cache"]  # fixture

USED_S = 1000.0
USED_NS = 1000 * 10**9


def only_copy(cache):
    (disk,) = cache.trees.disks()
    (cached,) = disk.all()
    return cached


@pytest.mark.parametrize(
    ("state", "removed_ns", "newest_s", "is_abandoned"),
    [
        ("idle", USED_NS + 1, USED_S, True),
        ("idle", USED_NS, USED_S, False),
        ("idle", USED_NS + 1, USED_S - 1, False),
        ("busy", USED_NS + 1, USED_S, False),
        ("pinned", USED_NS + 1, USED_S, False),
        ("never used", None, USED_S, False),
    ],
)
def test_only_an_idle_copy_that_was_removed_after_its_use_is_abandoned(
    open_cache, state, removed_ns, newest_s, is_abandoned
):
    Tree("/nfs/set", {"a": b"a"}).get(cache := open_cache())
    cached = only_copy(cache)
    cached.record.used_s = 0.0 if state == "never used" else USED_S
    cached.record.pinned_by = [ME.uid] if state == "pinned" else []
    cached.record.replaced = {b"": removed_ns} if removed_ns else {}
    cached.busy = state == "busy"

    assert _is_abandoned(cached, newest_s) == is_abandoned
    cached.busy = False


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_superseded_extraction_is_abandoned_only_if_it_is_incomplete(open_cache, is_complete):
    Extractions((cache := open_cache()).trees).begin(ME, b"set", 4096, 2).commit()
    cached = only_copy(cache)
    cached.record.superseded, cached.record.complete = True, is_complete

    assert _is_abandoned(cached, cached.record.used_s) != is_complete


@pytest.mark.parametrize("is_file", [False, True])
def test_a_copy_has_nothing_left_only_if_another_ones_file_is_at_its_root(open_cache, is_file):
    cache = open_cache()
    (disk,) = cache.trees.disks()
    Tree("/nfs/set/old", {"a": b"a"}).get(cache)
    cached = only_copy(cache)
    Tree("/nfs/set", {"b": b"b"}, selection=b"some").get(cache)
    Tree("/nfs/set", {"b": b"b", "old" if is_file else "old/a": b"a"}).get(cache)

    assert DirectoryEviction(disk)._has_nothing_left(cached) == is_file
