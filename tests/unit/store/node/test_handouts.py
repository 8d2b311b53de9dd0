"""A request for a copy and its removal never overlap unnoticed."""

import threading

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.store.node.handouts import Handouts

JOB = Job(1000, "7")


@pytest.mark.parametrize(
    ("removed", "jobs"),
    [(b"/data", {JOB}), (b"/data/set", {JOB}), (b"/data/set/x", {JOB}), (b"/data/set2", set())],
)
def test_a_removal_sees_the_requests_above_and_below_it(removed, jobs):
    handouts = Handouts()
    handouts.begin("earlier", Job(1000, "8"), [b"/elsewhere"])
    with handouts.getting(JOB, [b"/other", b"/data/set"]):
        assert handouts.jobs_at(removed) == jobs
    assert not handouts.jobs_at(removed)


def test_only_a_request_for_the_users_file_waits_for_its_removal():
    handouts, events = Handouts(), []

    def get(job, source):
        with handouts.getting(job, [source]):
            events.append((job.uid, source))

    with handouts.removing(JOB.uid, b"/other"), handouts.removing(JOB.uid, b"/x"):
        (waiting := threading.Thread(target=get, args=(JOB, b"/x"))).start()
        get(JOB, b"/y")
        get(Job(1001), b"/x")
        waiting.join(0.05)
        events.append("removed")
    waiting.join()

    assert events == [(1000, b"/y"), (1001, b"/x"), "removed", (1000, b"/x")]


def test_a_request_without_a_job_neither_waits_nor_keeps_a_copy():
    handouts = Handouts()
    with handouts.removing(JOB.uid, b"/x"), handouts.getting(None, [b"/x"]):
        assert not handouts.jobs_at(b"/x")
