"""Which files of a copy ``forget --force`` keeps for a running job."""

import pytest

from swarmcache.store.directories.job_files import written_by_jobs
from tests.support.directories.cached_trees import Tree, open_cache

__all__ = ["open_cache"]  # fixture


@pytest.mark.parametrize(("selection", "written"), [(b"", {b"/d/result"}), (b"list", set())])
def test_a_jobs_file_belongs_to_the_copy_of_a_directory_but_not_of_a_list(
    open_cache, selection, written
):
    cache = open_cache()
    copy = Tree("/d", {"input": b"in"}, selection=selection).get(cache)
    (copy / "result").write_bytes(b"by a job")
    (disk,) = cache.trees.disks()
    (cached,) = disk.all()

    assert written_by_jobs(disk, cached.record) == written
