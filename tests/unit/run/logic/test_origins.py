"""The three figures of the closing report add up to the job's inputs."""

from swarmcache.run.logic.origins import InputTally, totals_of_job
from swarmcache.run.logic.protocol import Origins, Totals


def test_what_was_not_transferred_came_from_the_cache_and_counts_once():
    tally = InputTally()
    tally.add("updated", 100, 3, 7)
    tally.add("hit", 50, 0, 0)
    tally.add("updated", 100, 0, 0)
    tally.add("hit", 60, 4, 0)

    assert tally.origins() == Origins(7, 7, 146)


def test_only_a_daemon_of_the_job_alone_adds_its_figures():
    of_daemon = Totals(100, 200, 300, 5, [1])

    assert totals_of_job(of_daemon, Origins(1, 2, 3)) == Totals(100, 200, 303, 5, [1])
    assert totals_of_job(of_daemon, Origins(1, 2, 3, True)) == Totals(1, 2, 3, 5, [1])
