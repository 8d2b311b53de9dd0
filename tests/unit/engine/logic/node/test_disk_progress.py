"""Work on the cache disk counts as progress for as long as it advances."""

import pytest

from swarmcache.engine.logic.node.events import (
    AnswerOriginal,
    ChunksRecovered,
    DiskProgressed,
    DiskWork,
    RequestGone,
)
from swarmcache.errors import ReasonCode
from tests.support.engine.daemon.node_bench import FILE, Bench, of, waiting_for


def advance(bench, work, step_s):
    for done in range(1, 21):
        bench.wait_until(bench.now_s + step_s)
        bench.apply(DiskProgressed(FILE.version_id, work, done))


@pytest.mark.parametrize("work", DiskWork)
def test_a_request_falls_back_a_minute_after_the_last_step_of_the_disk(work):
    bench = waiting_for(work)

    advance(bench, work, step_s=50)
    bench.wait_until(bench.now_s + 59)
    assert not of(AnswerOriginal, bench.seen)

    (answer,) = of(AnswerOriginal, bench.wait_until(bench.now_s + 1))
    assert answer.reason_code == ReasonCode.DISK_FAILED


def test_a_check_continues_without_a_client():
    bench = waiting_for(DiskWork.CHECKING)
    bench.apply(RequestGone(1))

    advance(bench, DiskWork.CHECKING, step_s=50)

    assert bench.state.fetching(FILE.version_id) is not None


def test_disk_work_is_no_progress_for_a_download_that_waits_for_chunks():
    bench = Bench()
    bench.begin(FILE)

    advance(bench, DiskWork.EVICTING, step_s=0.25)

    assert of(AnswerOriginal, bench.seen)


def test_the_last_report_is_kept_until_the_work_ends():
    bench = waiting_for(DiskWork.CHECKING)
    fetching = bench.state.fetching(FILE.version_id)

    advance(bench, DiskWork.CHECKING, step_s=1)
    assert fetching.progress.disk_work.done == 20

    bench.apply(ChunksRecovered(FILE.version_id, {}))
    assert fetching.progress.disk_work is None
