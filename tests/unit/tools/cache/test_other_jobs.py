"""Which job keeps a directory from the ``rm`` of another."""

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.store.node.catalog import Selected
from swarmcache.tools.cache.other_jobs import OtherJobs
from tests.support.directories.cached_trees import ME, Tree, open_cache

__all__ = ["open_cache"]  # fixture
JOB, LATER_JOB = Job(ME.uid, "7"), Job(ME.uid, "8")


def get_list(cache, name):
    """Get a list of one file of ``/data``, and select all of that copy."""
    Tree("/data", {name: b"x"}, selection=name.encode()).get(cache)
    (disk,) = cache.disks.all
    (cached,) = (it for it in disk.registry.all() if it.record.selection == name.encode())
    return Selected(disk, cached)


def claim(job, selected):
    selected.directory.registry.claims.claim(job, selected.record.whole_claim_keys)


@pytest.mark.parametrize(("caller", "named"), [(None, JOB), (JOB, LATER_JOB), (LATER_JOB, JOB)])
def test_the_first_other_job_of_the_same_user_is_named(open_cache, caller, named):
    cache = open_cache()
    selected = get_list(cache, "a")
    for job in (Job(ME.uid - 1, "1"), JOB, LATER_JOB):
        cache.handouts.begin(object(), job, [b"/data"])

    assert OtherJobs(cache, ME, caller).with_directory(selected, []) == named


def test_the_job_of_an_overlapping_copy_does_not_keep_a_whole_one(open_cache):
    cache = open_cache()
    copies = removed, other = get_list(cache, "a"), get_list(cache, "b")
    claim(JOB, other)
    others = OtherJobs(cache, ME, None)

    assert others.with_directory(removed, copies) is None
    assert others.with_directory(other, copies) == JOB


def test_a_claim_is_waived_only_for_the_caller_or_for_files_beside_the_part(open_cache):
    cache = open_cache()
    whole = get_list(cache, "a")
    part, key = Selected(whole.directory, whole.cached, b"a"), whole.record.claim_key
    whole.directory.registry.claims.claim(JOB, [key, b"/linking"])
    claim(LATER_JOB, whole)
    waiver_for = OtherJobs(cache, ME, LATER_JOB)._waiver_for

    assert waiver_for(whole)(ME, LATER_JOB, key)
    assert waiver_for(part)(ME, JOB, key)
    assert not waiver_for(whole)(ME, JOB, key)
    assert not waiver_for(part)(ME, JOB, b"/linking"), "another directory may link into the part"
