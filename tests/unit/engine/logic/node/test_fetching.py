"""The phases of a download, and its timeouts for any order of events."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.fetching import (
    ABANDON_S,
    DISK_TIMEOUT_FACTOR,
    REPORT_MISSING_S,
    Fetching,
    Interest,
    Progress,
)
from swarmcache.engine.logic.node.phases import TRANSITIONS, Phase, Step

STALL_S = 5.0
ACTIONS = ("want", "gone", "progress", "next phase", "restart", "join", "wait")
NEXT_STEPS = {
    Phase.BLOCKED: Step.UNBLOCKED,
    Phase.RESERVING: Step.SPACE_RESERVED,
    Phase.RECOVERING: Step.CHUNKS_RECOVERED,
    Phase.TRANSFERRING: Step.COMPLETED,
    Phase.PUBLISHING: Step.PUBLISHED,
}


def fetching(phase: Phase = Phase.RESERVING) -> Fetching:
    """A download without requests that has begun at the time 100."""
    version = FileVersion(b"/nfs/file", 3000, 1)
    interest = Interest({"ada": None}, can_read=True)
    wanted = Fetching(version, "nfs01:/export", 1000, STALL_S, interest, Progress(100.0))
    if phase is Phase.ABANDONED:
        wanted.take(Step.GIVEN_UP)
    while wanted.phase is not phase:
        wanted.take(NEXT_STEPS[wanted.phase])
    return wanted


def test_a_step_that_the_table_lacks_is_refused_and_changes_nothing() -> None:
    refused = [(phase, step) for phase in Phase for step in Step if step not in TRANSITIONS[phase]]
    assert (Phase.RECOVERING, Step.COMPLETED) in refused

    for phase, step in refused:
        wanted = fetching(phase)
        with pytest.raises(AssertionError, match=f"{phase.name} cannot take {step.name}"):
            wanted.take(step)
        assert wanted.phase is phase


@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.floats(0.001, 20.0)), max_size=30))
def test_a_request_times_out_neither_early_nor_late(
    steps: list[tuple[str, float]],
) -> None:
    wanted = fetching(Phase.RECOVERING)
    now_s = 100.0
    since_s: dict[int, float] = {}
    for number, (action, wait_s) in enumerate(steps):
        match action:
            case "want":
                wanted.interest.add_request(number, now_s)
                since_s[number] = now_s
            case "gone" if wanted.interest.requests:
                wanted.interest.end_request(next(iter(wanted.interest.requests)))
            case "progress":
                wanted.progress.made(now_s)
            case "next phase" if wanted.phase is not Phase.PUBLISHING:
                wanted.take(NEXT_STEPS[wanted.phase])
            case "restart":
                wanted.change_chunk_size(500)
            case "join":
                wanted.membership.join()
            case "wait":
                until_s = now_s + wait_s
                while (due_s := wanted.due_s(now_s)) <= until_s:
                    now_s = max(now_s, due_s)
                    if wanted.is_abandoned(now_s):
                        assert not wanted.interest.requests
                        assert now_s >= wanted.progress.at_s + ABANDON_S
                        return
                    for request in wanted.take_timed_out(now_s):
                        waited_s = now_s - max(wanted.progress.at_s, since_s[request])
                        assert waited_s >= wanted.timeout_s - 1e-6
                    wanted.take_missing_report(now_s)
                    wanted.take_reachability_check(now_s)
                    assert wanted.due_s(now_s) > now_s, "woken for ever"
                now_s = until_s
        wanted.check()
        for request in wanted.interest.requests:
            waited_s = now_s - max(wanted.progress.at_s, since_s[request])
            assert action != "wait" or waited_s < wanted.timeout_s


def test_the_disk_has_a_longer_timeout_than_peers() -> None:
    assert fetching(Phase.RESERVING).timeout_s == STALL_S * DISK_TIMEOUT_FACTOR
    assert fetching(Phase.TRANSFERRING).timeout_s == STALL_S
    assert fetching(Phase.PUBLISHING).timeout_s == STALL_S * DISK_TIMEOUT_FACTOR


def test_a_retry_takes_over_the_waiting_requests() -> None:
    wanted = fetching(Phase.TRANSFERRING)
    wanted.interest.add_request(1, 100.0)

    again = wanted.retry(103.0)

    assert again.interest.requests == {1: 100.0}
    assert not wanted.interest.requests
    assert (again.failures, again.phase, again.progress.at_s) == (1, Phase.BLOCKED, 103.0)
    assert again.due_s(103.0) == 103.0 + STALL_S * DISK_TIMEOUT_FACTOR


def test_missing_chunks_are_reported_only_after_a_stall() -> None:
    wanted = fetching(Phase.TRANSFERRING)
    wanted.interest.add_request(1, 100.0)
    assert wanted.due_s(100.0) == 100.0 + STALL_S

    wanted.membership.join()
    wanted.reports.postpone_reachability_check(100.0)
    assert wanted.due_s(100.0) == 100.0 + REPORT_MISSING_S
    wanted.take_missing_report(100.0 + REPORT_MISSING_S)
    assert wanted.due_s(101.0) == 101.0 + REPORT_MISSING_S


def test_untried_peers_are_trusted_after_a_chunk_but_not_until_the_timeout() -> None:
    reports = fetching().reports
    assert not reports.trusts_untried_peers(100.0)

    reports.chunk_delivered(100.0)

    assert reports.trusts_untried_peers(100.0 + reports.unreachable_after_s)
    assert not reports.trusts_untried_peers(100.0 + STALL_S - reports.unreachable_after_s)
