"""Batches of small files, on one state machine without a network."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import FileVersion, mask_to_bytes
from swarmcache.engine.logic.node.batches import BATCH_S, BATCHED_MAX, LATER_PAUSE_MIN_S
from swarmcache.engine.logic.node.events import (
    AnswerFiles,
    FilesWanted,
    ReserveSpace,
    SendToTracker,
    SpaceRefused,
    TrackerConnected,
    TrackerLost,
)
from swarmcache.engine.wire.control import HeldBy, WhoHas
from tests.support.engine.daemon.batch_bench import FILES, IDS, REQUEST, BatchBench
from tests.support.engine.daemon.node_bench import of


@pytest.fixture
def bench():
    return BatchBench()


def refuse(bench, group):
    return bench.apply(SpaceRefused(group.version_id, "not enough free space"))


def test_a_batch_takes_one_query_and_ends_with_its_last_group(bench):
    bench.want_together()
    assert bench.query().version_ids == IDS

    first, second = bench.divide([0, 2], [1, 3, 4])

    assert list(first.members) == [FILES[0], FILES[2]]
    assert list(second.members) == [FILES[1], FILES[3], FILES[4]]
    refuse(bench, first)
    assert bench.answers() == 0
    refuse(bench, second)
    assert bench.answers() == 1


def test_a_file_in_no_group_does_not_delay_the_batch(bench):
    bench.want_together()

    assert bench.divide() == []

    assert bench.answers() == 1
    bench.want(FILES[0])
    assert of(ReserveSpace, bench.seen)[-1].version == FILES[0]


def test_a_batch_ends_immediately_without_a_tracker_or_new_files(bench):
    assert BatchBench(connected=False).want_together() == [AnswerFiles(REQUEST)]
    bench.want(FILES[0])
    assert bench.want_together(FILES[0]) == [AnswerFiles(REQUEST)]


def test_a_single_request_waits_until_its_file_leaves_the_batch(bench):
    bench.want_together()
    bench.want(FILES[1], request=1)
    assert not of(ReserveSpace, bench.seen), "fetched on its own and in a batch"

    bench.divide()

    assert [each.version for each in of(ReserveSpace, bench.seen)] == [FILES[1]]


def test_a_file_is_in_only_one_batch(bench):
    bench.want_together(*FILES[:3])
    bench.apply(FilesWanted(REQUEST + 1, FILES, "nfs"))
    assert bench.query().version_ids == IDS[3:]


def test_a_file_named_twice_is_asked_for_once_and_then_forgotten(bench):
    bench.want_together(FILES[0], FILES[1], FILES[0])
    assert bench.query().version_ids == IDS[:2]
    bench.divide()

    bench.want(FILES[0])
    assert of(ReserveSpace, bench.seen)


def test_files_that_another_group_brings_are_asked_for_again_after_a_pause(bench):
    bench.want_together()
    first = bench.query()
    bench.divide(later=[1, 2])
    assert bench.query() == first

    bench.wait_until(bench.now_s + LATER_PAUSE_MIN_S)

    assert bench.query().version_ids == IDS[1:3]


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["want", "group", "later", "wait", "lost", "found", "refuse"]),
        st.integers(0, 31),
    ),
    max_size=40,
)


@pytest.mark.slow
@settings(deadline=None, max_examples=1000, derandomize=True)
@given(STEPS)
def test_every_batch_gets_exactly_one_reply(steps):
    bench = BatchBench()
    groups = []
    requests = 0
    for step, number in steps:
        seen = len(bench.seen)
        match step:
            case "want":
                wanted = [FILES[each] for each in range(5) if number >> each & 1] or FILES
                bench.apply(FilesWanted(REQUEST + requests, wanted, "nfs"))
                requests += 1
            case "group" | "later":
                later = mask_to_bytes(31 - number if step == "later" else 0)
                asked = [sent.message for sent in of(SendToTracker, bench.seen)]
                for query in of(WhoHas, asked)[-2:]:  # one may belong to a batch that has ended
                    bench.from_tracker(HeldBy(query.request_id, [mask_to_bytes(number)], later))
            case "wait":
                bench.wait_until(bench.now_s + LATER_PAUSE_MIN_S * (number + 1))
            case "lost":
                bench.apply(TrackerLost("reset"))
            case "found":
                bench.apply(TrackerConnected())
            case _ if groups:
                refuse(bench, groups.pop(number % len(groups)))
        groups += [effect.version for effect in of(ReserveSpace, bench.seen[seen:])]
    for group in groups:
        refuse(bench, group)
    bench.wait_until(bench.now_s + BATCH_S)

    answered = sorted(answer.request for answer in of(AnswerFiles, bench.seen))
    assert answered == list(range(REQUEST, REQUEST + requests))


def test_a_batch_ends_if_the_tracker_is_lost_or_silent(bench):
    bench.want_together()
    bench.apply(TrackerLost("reset"))
    assert bench.answers() == 1

    silent = BatchBench()
    silent.want_together()
    silent.wait_until(silent.now_s + BATCH_S - 0.01)
    assert silent.answers() == 0
    silent.wait_until(silent.now_s + 0.01)
    assert silent.answers() == 1
    assert silent.divide([0, 1, 2, 3, 4]) == []


def test_an_invalid_tracker_reply_is_harmless(bench):
    bench.want_together()

    (group,) = bench.divide([0, 4, 5, 900], [0, 4])

    assert list(group.members) == [FILES[0], FILES[4]]


def test_files_beyond_the_batch_limit_become_single_downloads(bench):
    many = [FileVersion(b"/nfs/many/%05d" % number, 10, 7) for number in range(BATCHED_MAX + 1)]
    bench.want_together(*many)
    bench.want(many[-1])
    assert [each.version for each in of(ReserveSpace, bench.seen)] == [many[-1]]
    assert bench.apply(FilesWanted(REQUEST + 1, FILES, "nfs")) == [AnswerFiles(REQUEST + 1)]
