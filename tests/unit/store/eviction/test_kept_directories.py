"""What repeated refusals cost beside many kept directories, and that they stay right."""

import math

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.errors import NoSpace
from swarmcache.store.directories import additions
from swarmcache.store.eviction import evictor, kept_directories
from swarmcache.store.replicas.claims import Claims
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, version_of

__all__ = ["open_cache"]  # fixture

JOB = Job(ME.uid, "7")
WANTED = version_of(b"/wanted", bytes(2 * MIB))


@pytest.fixture
def cache(open_cache, monkeypatch):
    """A cache that three claimed directories fill, with an iterator that wants a file."""
    monkeypatch.setattr(kept_directories, "REUSE_FACTOR", math.inf)
    monkeypatch.setattr(evictor, "RETRY_MAX_S", math.inf)
    cache = open_cache(room_mib=4)
    cache.copies = [Tree(f"/d{number}", {"file": bytes(MIB)}).get(cache) for number in range(3)]
    for copy in cache.copies:
        cache.claim_directory(JOB, set(), ME, bytes(copy))
    cache.note_streamed(WANTED.version_id)
    return cache


def refusal(cache, version=WANTED):
    with pytest.raises(NoSpace) as caught:
        cache.begin(version, MIB, "other")
    return str(caught.value)


def test_an_iterators_refusals_do_not_examine_each_kept_directory(cache, monkeypatch):
    monkeypatch.delattr(additions, "_Walk")
    first = refusal(cache)
    monkeypatch.delattr(kept_directories, "_add_up")
    monkeypatch.delattr(Claims, "was_running_on")

    assert refusal(cache) == first
    cache.hooks.streamed.clear()  # as by the plain request that follows
    assert refusal(cache) == first
    assert "3.0 MiB are claimed" in first


def test_the_next_refusal_tells_of_a_pin(cache):
    assert "pinned" not in refusal(cache)

    first, second, _ = cache.disks.all[0].registry.all()

    first.record.pinned_by = [ME.uid]
    assert "2.0 MiB are claimed by running jobs" in refusal(cache)
    second.record.pinned_by = [ME.uid]
    assert "2.0 MiB are pinned" in refusal(cache)


@pytest.mark.parametrize("end", ["job", "claim", "process"])
def test_a_directory_goes_as_soon_as_its_claim_ends(cache, end):
    refusal(cache)
    if end == "job":
        cache.end_jobs([JOB])
    elif end == "claim":
        cache.disks.all[0].registry.claims.release_of(JOB, [b"/d0", b"/d1"])
    else:
        cache.hooks.running_among = lambda _: set()

    cache.begin(WANTED, MIB, "other").discard()

    assert not cache.copies[0].exists()


def test_an_iterator_gets_the_room_of_files_that_a_job_has_removed(cache):
    small, scratch = version_of(b"/small", bytes(MIB // 2)), cache.copies[0] / "scratch"
    scratch.write_bytes(bytes(MIB))
    cache.disks.all[0].evictor.recount()
    cache.note_streamed(small.version_id)
    refusal(cache, small)

    scratch.unlink()

    cache.begin(small, MIB, "other").discard()
    assert all(copy.exists() for copy in cache.copies)
