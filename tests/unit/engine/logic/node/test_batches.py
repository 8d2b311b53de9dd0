"""Batches of small files, on one state machine without a network."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import FileVersion, mask_of, mask_to_bytes
from swarmcache.engine.logic.node.batches import (
    BATCH_S,
    BATCHED_MAX,
    BUSY_PAUSE_S,
    FETCH_MAX_BYTES,
    SINGLE_S,
)
from swarmcache.engine.logic.node.events import (
    AnswerCached,
    AnswerFiles,
    DistrustPeer,
    FetchFiles,
    FilesArrived,
    FilesCorrupt,
    FilesNotKept,
    FilesWanted,
    HolderBusy,
    HolderFailed,
    NodeEvent,
    ReserveSpace,
    SendToTracker,
    TrackerConnected,
    TrackerLost,
)
from swarmcache.engine.wire.control import BatchHolder, HeldBy, Replicas, ReportCorrupt, WhoHas
from tests.support.engine.daemon.batch_bench import FILES, IDS, REQUEST, BatchBench
from tests.support.engine.daemon.node_bench import HIGHER, LOWER, of


def arrived(fetch: FetchFiles, *numbers: int) -> FilesArrived:
    return FilesArrived(fetch.fetch, fetch.address.node, [IDS[each] for each in numbers], 1000)


@pytest.fixture
def bench() -> BatchBench:
    return BatchBench()


def test_a_batch_takes_one_query_and_one_request_per_holder(
    bench: BatchBench,
) -> None:
    bench.want_together()
    assert bench.query().version_ids == IDS

    lower, higher = bench.held_by((LOWER, [0, 2]), (HIGHER, [1, 3, 4]))

    assert (lower.address, lower.versions) == (LOWER, [FILES[0], FILES[2]])
    assert (higher.address, higher.versions) == (HIGHER, [FILES[1], FILES[3], FILES[4]])
    assert bench.apply(arrived(lower, 0, 2)) == [SendToTracker(Replicas([IDS[0], IDS[2]]))]
    last = bench.apply(arrived(higher, 1, 3, 4))
    assert last == [SendToTracker(Replicas([IDS[1], IDS[3], IDS[4]])), AnswerFiles(REQUEST)]
    totals = bench.state.session.totals()
    assert (totals.from_peers_chunks, totals.from_peers_bytes, totals.requests) == (5, 2000, 5)


def test_a_file_without_a_holder_does_not_delay_the_batch(bench: BatchBench) -> None:
    bench.want_together()

    assert bench.held_by() == []

    assert bench.answers() == 1
    bench.want(FILES[0])
    assert of(ReserveSpace, bench.seen)[-1].version == FILES[0]


def test_a_file_that_its_holder_lacks_leaves_the_batch(bench: BatchBench) -> None:
    bench.want_together()
    (fetch,) = bench.held_by((LOWER, [0, 1, 2]))
    bench.apply(arrived(fetch, 0))

    assert bench.answers() == 1
    bench.want(FILES[1])
    assert len(of(ReserveSpace, bench.seen)) == 1


def test_a_batch_ends_immediately_without_a_tracker_or_new_files(bench: BatchBench) -> None:
    assert BatchBench(connected=False).want_together() == [AnswerFiles(REQUEST)]
    bench.want(FILES[0])
    assert bench.want_together(FILES[0]) == [AnswerFiles(REQUEST)]


def test_a_single_request_for_a_batched_file_completes_with_the_batch(
    bench: BatchBench,
) -> None:
    bench.want_together()
    bench.want(FILES[1], request=1)
    assert not of(ReserveSpace, bench.seen), "fetched on its own and in a batch"

    (fetch,) = bench.held_by((LOWER, [0, 1, 2, 3, 4]))
    effects = bench.apply(arrived(fetch, 0, 1, 2, 3, 4))

    assert of(AnswerCached, effects) == [AnswerCached(1, IDS[1])]


def test_a_single_request_starts_a_download_if_the_batch_misses_its_file(bench: BatchBench) -> None:
    bench.want_together()
    bench.want(FILES[1], request=1)
    (fetch,) = bench.held_by((LOWER, [0, 1]))

    effects = bench.apply(HolderFailed(fetch.fetch, LOWER.node, "reset"))
    effects += bench.held_by()

    assert [each.version for each in of(ReserveSpace, bench.seen)] == [FILES[1]]
    assert bench.answers() == 1


def test_a_file_is_in_only_one_batch(bench: BatchBench) -> None:
    bench.want_together(*FILES[:3])
    bench.apply(FilesWanted(REQUEST + 1, FILES))
    assert bench.query().version_ids == IDS[3:]


def test_a_file_named_twice_is_fetched_once_and_then_forgotten(bench: BatchBench) -> None:
    bench.want_together(FILES[0], FILES[1], FILES[0])
    (fetch,) = bench.held_by((LOWER, [0, 1]))
    bench.apply(arrived(fetch, 0, 1))

    assert bench.answers() == 1
    bench.want(FILES[0])  # as if it had been evicted since
    assert of(ReserveSpace, bench.seen)


def test_a_busy_holder_is_retried_after_a_pause(bench: BatchBench) -> None:
    bench.want_together()
    (fetch,) = bench.held_by((LOWER, [0, 1, 2, 3, 4]))
    asked_before = bench.query().request_id
    bench.apply(HolderBusy(fetch.fetch, LOWER.node))
    assert bench.query().request_id == asked_before

    bench.wait_until(bench.now_s + BUSY_PAUSE_S)

    (again,) = bench.held_by((LOWER, [0, 1, 2, 3, 4]))
    assert again.versions == FILES
    bench.apply(arrived(again, 0, 1, 2, 3, 4))
    assert bench.answers() == 1


def test_a_failed_holder_is_replaced_by_another(bench: BatchBench) -> None:
    bench.want_together()
    (fetch,) = bench.held_by((LOWER, [0, 1, 2, 3, 4]))
    bench.apply(HolderFailed(fetch.fetch, LOWER.node, "no byte for 2 s"))

    (other,) = bench.held_by((LOWER, [0, 1]), (HIGHER, [2, 3, 4]))

    assert other.address == HIGHER
    bench.apply(arrived(other, 2, 3, 4))
    assert bench.answers() == 1


def test_a_holder_with_corrupt_data_is_reported_and_avoided(bench: BatchBench) -> None:
    bench.want_together()
    (fetch,) = bench.held_by((LOWER, [0, 1, 2, 3, 4]))

    effects = bench.apply(FilesCorrupt(fetch.fetch, LOWER.node, IDS[2]))

    assert DistrustPeer(LOWER.node) in effects
    assert SendToTracker(ReportCorrupt(IDS[2], LOWER.node)) in effects
    assert bench.held_by((LOWER, [0, 1, 2, 3, 4])) == []
    assert bench.answers() == 1
    bench.want_together()
    assert bench.held_by((LOWER, [0, 1, 2, 3, 4])) == []


def test_a_full_disk_ends_the_batch(bench: BatchBench) -> None:
    bench.want_together()
    lower, higher = bench.held_by((LOWER, [0, 1]), (HIGHER, [2, 3]))
    bench.apply(FilesNotKept(lower.fetch, LOWER.node, "not enough free space"))
    assert bench.answers() == 0, "something is under way still"
    bench.apply(arrived(higher, 2, 3))
    assert bench.answers() == 1


def test_a_tracker_reply_after_the_end_of_the_batch_is_ignored(
    bench: BatchBench,
) -> None:
    """One holder is busy, and the disk has no space for the files from another."""
    bench.want_together()
    lower, higher = bench.held_by((LOWER, [0, 1]), (HIGHER, [2, 3, 4]))
    bench.apply(HolderBusy(lower.fetch, LOWER.node))
    bench.wait_until(bench.now_s + BUSY_PAUSE_S)
    late = bench.query()
    bench.apply(FilesNotKept(higher.fetch, HIGHER.node, "not enough free space"))
    assert bench.answers() == 1

    assert bench.from_tracker(HeldBy(late.request_id, [])) == []


ENDINGS = ["arrived", "busy", "failed", "corrupt", "no space"]
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["want", "held", "wait", "lost", "found", *ENDINGS]), st.integers(0, 31)
    ),
    max_size=40,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=1000)
@given(STEPS)
def test_every_batch_gets_exactly_one_reply(steps: list[tuple[str, int]]) -> None:
    bench = BatchBench()
    flying: list[FetchFiles] = []
    requests = 0
    for step, number in steps:
        seen = len(bench.seen)
        match step:
            case "want":
                wanted = [FILES[each] for each in range(5) if number >> each & 1] or FILES
                bench.apply(FilesWanted(REQUEST + requests, wanted))
                requests += 1
            case "held":
                masks = {LOWER: number, HIGHER: 31 - number}
                holders = [BatchHolder(each, mask_to_bytes(mask)) for each, mask in masks.items()]
                asked = [sent.message for sent in of(SendToTracker, bench.seen)]
                for query in of(WhoHas, asked)[-2:]:  # one may belong to a batch that has ended
                    bench.from_tracker(HeldBy(query.request_id, holders))
            case "wait":
                bench.wait_until(bench.now_s + BUSY_PAUSE_S * (number + 1))
            case "lost":
                bench.apply(TrackerLost("reset"))
            case "found":
                bench.apply(TrackerConnected())
            case _ if flying:
                fetch = flying.pop(number % len(flying))
                bench.apply(_ending(step, fetch, number))
        flying += of(FetchFiles, bench.seen[seen:])
    for fetch in flying:
        bench.apply(HolderFailed(fetch.fetch, fetch.address.node, "reset"))
    bench.wait_until(bench.now_s + BATCH_S)

    answered = sorted(answer.request for answer in of(AnswerFiles, bench.seen))
    assert answered == list(range(REQUEST, REQUEST + requests))


def _ending(step: str, fetch: FetchFiles, number: int) -> NodeEvent:
    node = fetch.address.node
    match step:
        case "arrived":
            some = [each.version_id for each in fetch.versions[: number % 4]]
            return FilesArrived(fetch.fetch, node, some, 1000)
        case "busy":
            return HolderBusy(fetch.fetch, node)
        case "failed":
            return HolderFailed(fetch.fetch, node, "reset")
        case "corrupt":
            return FilesCorrupt(fetch.fetch, node, fetch.versions[0].version_id)
        case _:  # no space
            return FilesNotKept(fetch.fetch, node, "not enough free space")


def test_a_batch_ends_if_the_tracker_is_lost_or_silent(bench: BatchBench) -> None:
    bench.want_together()
    bench.apply(TrackerLost("reset"))
    assert bench.answers() == 1

    silent = BatchBench()
    silent.want_together()
    stale = silent.query()
    silent.wait_until(silent.now_s + BATCH_S - 0.01)
    assert silent.answers() == 0
    silent.wait_until(silent.now_s + 0.01)
    assert silent.answers() == 1
    late = BatchHolder(LOWER, mask_to_bytes(mask_of(range(5))))
    assert silent.from_tracker(HeldBy(stale.request_id, [late])) == []


def test_a_batch_of_one_file_waits_only_briefly_for_the_tracker(bench: BatchBench) -> None:
    bench.want_together(FILES[0])
    assert bench.answers() == 0
    bench.wait_until(bench.now_s + SINGLE_S)
    assert bench.answers() == 1


def test_an_invalid_tracker_reply_is_harmless(bench: BatchBench) -> None:
    bench.want_together()
    query = bench.query()
    far = BatchHolder(LOWER, mask_to_bytes(mask_of([0, 4, 5, 900])))
    again = BatchHolder(HIGHER, mask_to_bytes(mask_of([0, 4])))

    (fetch,) = of(FetchFiles, bench.from_tracker(HeldBy(query.request_id, [far, again])))

    assert fetch.versions == [FILES[0], FILES[4]]
    bench.apply(arrived(fetch, 0, 4))
    assert bench.answers() == 1


def test_a_request_stays_within_the_size_limit(bench: BatchBench) -> None:
    size_bytes = FETCH_MAX_BYTES // 16
    versions = [FileVersion(b"/nfs/big%d" % number, size_bytes, 7) for number in range(33)]
    bench.want_together(*versions)
    query = bench.query()
    everything = BatchHolder(LOWER, mask_to_bytes(mask_of(range(33))))

    fetches = of(FetchFiles, bench.from_tracker(HeldBy(query.request_id, [everything])))

    assert [len(fetch.versions) for fetch in fetches] == [16, 16, 1]
    for fetch in fetches:
        bench.apply(HolderFailed(fetch.fetch, LOWER.node, "reset"))
    for _ in range(2):  # first one file alone, then the others, which have failed in the meantime
        bench.from_tracker(HeldBy(bench.query().request_id, []))
    assert bench.answers() == 1


def test_files_beyond_the_batch_limit_become_single_downloads(
    bench: BatchBench,
) -> None:
    many = [FileVersion(b"/nfs/many/%d" % number, 10, 7) for number in range(BATCHED_MAX + 1)]
    bench.want_together(*many)
    bench.want(many[-1])
    assert [each.version for each in of(ReserveSpace, bench.seen)] == [many[-1]]
    assert bench.apply(FilesWanted(REQUEST + 1, FILES)) == [AnswerFiles(REQUEST + 1)]
