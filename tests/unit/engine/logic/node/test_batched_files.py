"""How a group ends on one state machine, for its batch and for single requests of its files."""

import pytest

from swarmcache.engine.logic.node import events
from swarmcache.engine.wire.control import (
    HeldBy,
    Leave,
    RangeFailed,
    Renewed,
    Replicas,
)
from swarmcache.errors import ReasonCode
from tests.support.engine.daemon.batch_bench import REQUEST, BatchBench
from tests.support.engine.daemon.groups import ALL, FILES, GROUP
from tests.support.engine.daemon.node_bench import of


def sent(kind, bench):
    return of(kind, [effect.message for effect in of(events.SendToTracker, bench.seen)])


@pytest.fixture
def bench():
    """The group has been joined, and request 1 waits for its last file."""
    bench = BatchBench()
    bench.apply(events.FilesWanted(REQUEST, FILES, "nfs", "ada"))
    bench.from_tracker(HeldBy(bench.query().request_id, [ALL], unheld=True))
    bench.apply(events.SpaceReserved(GROUP.version_id, GROUP.layout.chunk_size_bytes))
    bench.apply(events.ChunksRecovered(GROUP.version_id, {}))
    bench.want(FILES[2])
    bench.seen.clear()
    return bench


def test_a_single_request_is_answered_as_soon_as_its_file_has_arrived(bench):
    bench.lease(GROUP, 5, 2, 1)

    assert events.AnswerCached(1, FILES[2].version_id) in bench.read(GROUP, 5, 2)
    assert not bench.answers()


def test_a_stalled_group_times_out_once_for_all_who_wait(bench):
    bench.lease(GROUP, 5, 0, 1)
    bench.read(GROUP, 5, 0)
    bench.apply(events.RangeReadDone(GROUP.version_id, 5, 300_000, 0.1))

    bench.wait_with_replies(bench.now_s + 5.1)

    (batch,), (single,) = of(events.AnswerFiles, bench.seen), of(events.AnswerOriginal, bench.seen)
    assert batch.timed_out == tuple(GROUP.member_ids[1:])
    assert batch.reason_code == single.reason_code == ReasonCode.STALLED
    assert sent(Replicas, bench) == [Replicas(GROUP.member_ids[:1])]
    assert not bench.state.downloads()


def test_a_single_request_waits_as_long_as_its_group_waits_for_a_slot(bench):
    for _ in range(100):
        bench.from_tracker(Renewed(bench.now_s + 3, [GROUP.version_id]))
        bench.wait_until(bench.now_s + 1)

    assert not of(events.AnswerOriginal, bench.seen)
    assert bench.state.batched_files.awaited(FILES[2].version_id).membership.waiting_for_slot


def test_files_are_downloaded_singly_only_when_no_read_can_store_them_any_more(bench):
    bench.lease(GROUP, 5, 0, 3)

    bench.apply(events.WriteFailed(GROUP.version_id, "input/output error"))
    assert bench.answers() == 1
    assert sent(Leave, bench) == [Leave(GROUP.version_id)]
    assert not of(events.ReserveSpace, bench.seen)

    bench.apply(events.RangeReadFailed(GROUP.version_id, 5, "input/output error"))
    assert [each.version for each in of(events.ReserveSpace, bench.seen)] == [FILES[2]]


def test_a_hung_read_ends_the_group_and_frees_its_files_once_it_is_detached(bench):
    bench.lease(GROUP, 5, 0, 3)
    for _ in range(11):
        bench.from_tracker(Renewed(bench.now_s + 3, []))
        bench.wait_until(bench.now_s + 1)

    assert [(each.hung, each.source_changed) for each in sent(RangeFailed, bench)] == [(True, True)]
    assert events.DetachReader(5) in bench.seen
    assert bench.answers() == 1
    assert not of(events.ReserveSpace, bench.seen)

    bench.apply(events.ReaderDetached(5))
    assert [each.version for each in of(events.ReserveSpace, bench.seen)] == [FILES[2]]
    assert bench.state.session.hung_mounts(bench.now_s)

    bench.apply(events.RangeReadFailed(GROUP.version_id, 5, "too late"))
    assert not bench.state.session.hung_mounts(bench.now_s)
    assert not of(events.AnswerOriginal, bench.seen)
