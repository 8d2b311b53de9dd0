"""The timeouts of a download, for any order of events."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.chunks import FileVersion
from swarmcache.core.node.fetching import (
    ABANDON_S,
    DISK_TIMEOUT_FACTOR,
    REPORT_MISSING_S,
    Fetching,
    Membership,
    Phase,
)

STALL_S = 5.0
ACTIONS = ("want", "gone", "progress", "on disk", "publishing", "join", "wait")


def fetching(now_s: float = 100.0) -> Fetching:
    """A new download without requests."""
    version = FileVersion(b"/nfs/file", 3000, 1)
    return Fetching(
        version, "nfs01:/export", {"ada": None}, 1000, True, STALL_S, progress_at_s=now_s
    )


@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.floats(0.001, 20.0)), max_size=30))
def test_a_request_times_out_neither_early_nor_late(
    steps: list[tuple[str, float]],
) -> None:
    wanted = fetching()
    now_s = 100.0
    since_s: dict[int, float] = {}
    for number, (action, wait_s) in enumerate(steps):
        match action:
            case "want":
                wanted.requests[number] = since_s[number] = now_s
            case "gone" if wanted.requests:
                del wanted.requests[next(iter(wanted.requests))]
            case "progress":
                wanted.progress_at_s = now_s
            case "on disk":
                wanted.phase = Phase.TRANSFERRING
            case "publishing":
                wanted.phase = Phase.PUBLISHING
            case "join":
                wanted.membership = Membership.JOINED
            case "wait":
                until_s = now_s + wait_s
                while (due_s := wanted.due_s(now_s)) <= until_s:
                    now_s = max(now_s, due_s)
                    if wanted.is_abandoned(now_s):
                        assert not wanted.requests
                        assert now_s >= wanted.progress_at_s + ABANDON_S
                        return
                    for request in wanted.take_timed_out(now_s):
                        waited_s = now_s - max(wanted.progress_at_s, since_s[request])
                        assert waited_s >= wanted.timeout_s - 1e-6
                    wanted.take_missing_report(now_s)
                    wanted.take_reachability_check(now_s)
                    assert wanted.due_s(now_s) > now_s, "woken for ever"
                now_s = until_s
        wanted.check()
        for request in wanted.requests:
            waited_s = now_s - max(wanted.progress_at_s, since_s[request])
            assert action != "wait" or waited_s < wanted.timeout_s


def test_the_disk_has_a_longer_timeout_than_peers() -> None:
    wanted = fetching()

    assert wanted.timeout_s == STALL_S * DISK_TIMEOUT_FACTOR
    wanted.phase = Phase.TRANSFERRING
    assert wanted.timeout_s == STALL_S
    wanted.phase = Phase.PUBLISHING
    assert wanted.timeout_s == STALL_S * DISK_TIMEOUT_FACTOR


def test_a_retry_takes_over_the_waiting_requests() -> None:
    wanted = fetching()
    wanted.requests[1] = 100.0
    wanted.phase = Phase.TRANSFERRING

    again = wanted.retry(103.0)

    assert again.requests == {1: 100.0}
    assert not wanted.requests
    assert (again.failures, again.phase, again.progress_at_s) == (1, Phase.RESERVING, 103.0)
    assert again.due_s(103.0) == 103.0 + STALL_S * DISK_TIMEOUT_FACTOR


def test_missing_chunks_are_reported_only_after_a_stall() -> None:
    wanted = fetching()
    wanted.requests[1] = 100.0
    wanted.phase = Phase.TRANSFERRING
    assert wanted.due_s(100.0) == 100.0 + STALL_S

    wanted.membership = Membership.JOINED
    wanted.postpone_reachability_check(100.0)
    assert wanted.due_s(100.0) == 100.0 + REPORT_MISSING_S
    wanted.take_missing_report(100.0 + REPORT_MISSING_S)
    assert wanted.due_s(101.0) == 101.0 + REPORT_MISSING_S


def test_untried_peers_are_trusted_after_a_chunk_but_not_until_the_timeout() -> None:
    wanted = fetching()
    assert not wanted.trusts_untried_peers(100.0)

    wanted.delivered_at_s = 100.0

    assert wanted.trusts_untried_peers(100.0 + wanted.unreachable_after_s)
    assert not wanted.trusts_untried_peers(100.0 + STALL_S - wanted.unreachable_after_s)
