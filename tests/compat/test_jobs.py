"""A job finds the shared swarm and the Hub commit of the jobs of each release."""

import re

import pytest

from swarmcache.errors import SourceUnreadable
from tests.compat import jobs
from tests.compat.frozen import differences, load


@pytest.mark.slow
def test_jobs_meet_in_the_same_place_with_the_same_key(release_since_0_4, tmp_path):
    """Only the protocol number in the place's name keeps them apart."""
    old, new = load(release_since_0_4, "meeting_place"), jobs.meet(tmp_path)
    for found in (old, new):
        found["terms"] = {re.sub(r"@\d+", "", name): term for name, term in found["terms"].items()}

    assert differences(old, new) == []


@pytest.fixture
def stored(release_since_0_4, tmp_path):
    """The description of the Hub cache that is now in ``tmp_path``."""
    stored = load(release_since_0_4, "hub_cache")
    jobs.restore_hub_cache(stored, tmp_path)
    assert jobs.resolve(tmp_path, {})[0] == stored["latest_commit"] != stored["commit"]
    return stored


@pytest.mark.parametrize("scheduler", jobs.JOBS)
def test_a_job_keeps_its_commit(stored, tmp_path, scheduler):
    assert jobs.resolve(tmp_path, jobs.JOBS[scheduler])[0] == stored["commit"]


def test_a_command_within_an_old_run_gets_its_commit(stored, tmp_path):
    assert jobs.resolve(tmp_path, stored["variables_of_run"])[0] == stored["commit"]


def test_the_old_file_list_reveals_a_missing_file(stored, tmp_path):
    (link,) = tmp_path.glob(f"*/snapshots/{stored['commit']}/config.json")
    link.unlink()

    with pytest.raises(SourceUnreadable, match=r"config\.json"):
        jobs.resolve(tmp_path, jobs.JOBS["slurm"])
