"""The journal of claims."""

import random

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.store.replicas import claims
from swarmcache.store.replicas.claims import JOURNAL_NAME, Claims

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


def test_a_restart_finds_all_that_has_ended_at_once(cache, journal):
    table, others = cache.registry.claims, [Job(1002, "1"), Job(1002, "2")]
    kept = {b"/a", *(b"/%d" % number for number in range(20))}  # so the journal is not rewritten
    table.claim(JOB, [*kept, b"/x", b"/y"])
    for job in others:
        table.claim(job, [b"/a"])

    table.release_of(JOB, [b"/x", b"/y"])
    table.end(others)
    table.flush()

    restarted = Claims(cache.store)
    assert (list(restarted.jobs()), restarted.keys_of(JOB)) == ([JOB], kept)


def test_a_reboot_ends_the_jobs(cache, journal, monkeypatch):
    monkeypatch.setattr(claims, "boot_uuid", lambda: "another")

    assert Claims(cache.store).jobs() == {}


def test_the_journal_goes_with_its_last_job(cache, journal):
    cache.registry.claims.end([JOB])

    cache.flush()

    assert not journal.exists()


def test_short_jobs_beside_a_large_one_only_append_until_half_is_obsolete(cache, journal):
    table = cache.registry.claims
    table.claim(JOB, [b"/%d" % number for number in range(100)])
    sizes = [journal.stat().st_size]

    with journal.open("rb") as first:
        for number in range(30):
            table.claim(short := Job(1002, session=number), [b"/small"], {number})
            table.end([short], {number})
            table.flush()
            sizes.append(journal.stat().st_size)
            if number == 20:
                assert journal.read_bytes() == first.read()

    assert sizes[-1] < max(sizes)


@pytest.mark.parametrize("seed", range(5))
def test_a_restart_finds_the_claims_of_the_last_flush(cache, journal, seed):
    rng, table = random.Random(seed), cache.registry.claims
    table.claim(JOB, [b"/%d" % number for number in range(20)])
    for _ in range(60):
        job, key, anchor = Job(rng.randrange(2), "7"), rng.choice([b"/x", b"/y"]), rng.randrange(3)
        match rng.randrange(7):
            case 0:
                table.release([job.uid], key)
            case 1:
                table.end([job])
            case 2:
                table.end([], {anchor})
            case 3:
                table.flush()
                restarted = Claims(cache.store)
                assert restarted.jobs() == table.jobs()
                assert all(restarted.keys_of(it) == table.keys_of(it) for it in table.jobs())
            case _:
                table.claim(job, [key], {anchor})
