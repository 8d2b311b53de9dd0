"""The journal of claims."""

import pytest

from swarmcache.directories.records import claims
from swarmcache.directories.records.claims import JOURNAL_NAME, Claims
from swarmcache.engine.logic.claims import Job

JOB = Job(1001, "17")


@pytest.fixture
def journal(cache, root):
    cache.registry.claims.claim(JOB, [b"/a"], {4711, "/slurm/job_17"})
    return root / ".swarmcache" / JOURNAL_NAME


def test_a_line_that_a_crash_has_cut_short_spoils_no_other(cache, journal):
    with journal.open("ab") as file:
        file.write(b'{"type":"cla')
    Claims(cache.store).claim(JOB, [b"/b"])

    assert Claims(cache.store).keys_of(JOB) == {b"/a", b"/b"}


def test_the_anchors_of_a_job_outlast_a_restart_until_they_end(cache, journal):
    cache.registry.claims.claim(JOB, [b"/a"], {4712})
    assert Claims(cache.store).jobs() == {JOB: {4711, 4712, "/slurm/job_17"}}

    cache.registry.claims.end([], {4711})
    cache.flush()

    assert Claims(cache.store).jobs() == {JOB: {4712, "/slurm/job_17"}}


def test_a_reboot_ends_the_jobs(cache, journal, monkeypatch):
    monkeypatch.setattr(claims, "boot_uuid", lambda: "another")

    assert Claims(cache.store).jobs() == {}


def test_the_journal_goes_with_its_last_job(cache, journal):
    cache.registry.claims.end([JOB])

    cache.flush()

    assert not journal.exists()
