"""The end of a long call counts as a use of its directories."""

import pytest

from swarmcache.engine.daemon.local.call_holds import CallHolds
from tests.support.directories.cached_trees import Tree, open_cache
from tests.support.engine.daemon.call_holds import CALL, FIRST, Connection

__all__ = ["open_cache"]  # fixture


@pytest.mark.parametrize("by_file", [False, True])
def test_min_age_of_a_directory_begins_when_a_long_call_returns(open_cache, by_file):
    cache = open_cache()
    for root in ("/asked", "/other"):
        Tree(root, {"small": b"1"}).get(cache)
    (disk,) = cache.trees.disks()
    asked, other = sorted(disk.all(), key=lambda cached: cached.record.root)
    asked.record.used_s = other.record.used_s = 1.0
    asked.held_files[FIRST] = b"/asked/small"

    holds, connection = CallHolds(cache), Connection()
    hold = holds.join(connection, CALL)
    hold.add([FIRST if by_file else asked.record.directory_id])
    hold.began_s -= 3600
    holds.release(connection, CALL)

    assert asked.record.used_s > other.record.used_s == 1.0
