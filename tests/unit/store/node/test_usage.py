"""What the account and the list of replicas cost jobs, and which changes the daemon notices."""

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.control import SurveyReplicas
from swarmcache.store.node.survey import Survey
from swarmcache.store.node.usage import Sightings, measure_usage, state_of
from swarmcache.system import procfs
from swarmcache.system.files import in_use
from swarmcache.values.usage import Use
from tests.support.directories.cached_trees import ME, MIB, Tree, job_in, open_cache, store
from tests.support.directories.cached_trees import version_of as version

__all__ = ["open_cache"]  # fixture

JOB = Job(ME.uid, "7")


def test_the_account_and_the_survey_see_a_job_without_a_lease(open_cache, monkeypatch):
    cache = open_cache()
    _, used = (Tree(root, {"large": bytes(2 * MIB)}).get(cache) for root in ("/idle", "/used"))
    monkeypatch.delattr(in_use, "take_lease")

    with job_in(used):
        usage = measure_usage(cache.disks)
        listed = [
            each
            for page in Survey(cache.disks, SurveyReplicas(per_file=True)).pages()
            for each in page
        ]

    assert usage[ME.name, Use.IDLE] // MIB == usage[ME.name, Use.IN_USE] // MIB == 2
    assert {each.path for each in listed} == {b"/idle/large", b"/used/large"}


def test_measurements_with_the_same_sightings_look_at_the_processes_once(open_cache, monkeypatch):
    cache = open_cache()
    store(cache, b"/file", b"1"), Tree("/d", {"file": b"1"}).get(cache)
    sightings = Sightings(cache.disks)
    first = measure_usage(cache.disks, sightings)
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 0)
    monkeypatch.delattr(procfs, "process_ids")

    assert measure_usage(cache.disks, sightings) == first
    assert sightings.cpu_s > 0


def pin_directory(cache):
    cache.disks.all[0].registry.all()[0].record.pinned_by = [ME.uid]


CHANGES = {
    "new file": lambda cache: store(cache, b"/new", b"1"),
    "new directory": lambda cache: Tree("/new", {"file": b"1"}).get(cache),
    "download": lambda cache: cache.begin(version(b"/new", b"1"), MIB),
    "pin of a file": lambda cache: cache.pin(version(b"/file", b"1").version_id, ME.uid),
    "pin of a directory": pin_directory,
    "claim": lambda cache: cache.disks.all[0].registry.claims.claim(JOB, [b"/d"]),
    "end of a job": lambda cache: cache.end_jobs([JOB]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_state_changes_with_the_usage_but_not_with_periodic_work(open_cache, change):
    cache = open_cache()
    store(cache, b"/file", b"1"), Tree("/d", {"file": b"1"}).get(cache)
    cache.disks.all[0].registry.claims.claim(JOB, [b"/other"])

    def after_periodic_work():
        cache.look_after(), cache.keep_limits(), measure_usage(cache.disks)
        return state_of(cache.disks)

    before = after_periodic_work()
    assert after_periodic_work() == before

    CHANGES[change](cache)

    assert state_of(cache.disks) != before
