"""When a costly measurement is repeated."""

import pytest

from swarmcache.engine.logic.pacing import QUIET_PAUSE_S, Pacing


def measurements(state_at, duration_s, cost_s=1.0):
    """The seconds at which a daemon measures that looks for a change once a second."""
    pacing, times_s = Pacing(100), []
    for now_s in range(duration_s):
        if pacing.is_due(state_at(now_s), now_s):
            pacing.measured(state_at(now_s), cost_s, now_s)
            times_s.append(now_s)
    return times_s


def test_without_a_change_it_measures_every_five_minutes():
    assert measurements(lambda _: "same", 700) == [0, 300, 600]


def test_a_few_changes_on_a_quiet_node_are_measured_at_once():
    assert measurements(lambda now_s: (now_s >= 10, now_s >= 12), 200) == [0, 10, 12]


@pytest.mark.parametrize("cost_s", [0.1, 1.0, 20.0])
def test_endless_changes_cost_a_bounded_share_of_the_time(cost_s):
    total_s = len(measurements(lambda now_s: now_s, 10_000, cost_s)) * cost_s

    assert 100 <= total_s <= 100 + QUIET_PAUSE_S / 100 + cost_s


def test_requests_come_sooner_and_do_not_add_up_to_a_long_pause():
    pacing = Pacing(100)
    for now_s in range(0, 1001, 4):
        assert pacing.allows_request(now_s)
        pacing.measured("same", 1.0, now_s)
        assert not pacing.allows_request(now_s + 3)

    assert [pacing.is_due("other", now_s) for now_s in (1099, 1100)] == [False, True]


def test_under_endless_changes_a_result_is_as_old_as_the_start_of_its_measurement():
    pacing = Pacing(100)
    pacing.looked("first", 0)
    pacing.measured("first", 20, 21)
    pacing.renewed(1)
    pacing.looked("second", 22)

    assert pacing.outdated_since_s == 1
