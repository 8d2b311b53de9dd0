"""The tracker's grace period after a possible failover."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.tracker.handover import (
    ACTING_GRANTS_S,
    ACTING_NOTICES_S,
    AWAY_MAX_S,
    HANDOVER_S,
    JOINS_S,
    MASS_LOSS_S,
    PRESENT_S,
    ROSTER_AGE_MAX_S,
    Handover,
)

T0 = 1000.0


class Life:
    """One tracker process, whose timer fires on time."""

    def __init__(
        self, away_s: float | None = None, grants_from_s: float = 0.0, roster: str = ""
    ) -> None:
        self.now_s = T0
        self.handover = Handover(T0, away_s, grants_from_s, roster)

    def go_on(self, duration_s: float) -> None:
        end_s = self.now_s + duration_s
        while self.handover.present_at_s <= end_s:
            self.now_s = self.handover.present_at_s
            self.handover.at(self.now_s)
            assert self.handover.present(self.now_s) is not self.handover.holding
        self.stand_still(end_s - self.now_s)

    def stand_still(self, duration_s: float) -> None:
        self.now_s += duration_s
        self.handover.at(self.now_s)
        self.handover.check()

    def register(self, node: str, *, from_acting: bool = False) -> None:
        self.handover.registered(node, from_acting, self.now_s)

    def report(self, node: str, acting_trackers: str = "", leases_s: float = 0.0) -> None:
        self.register(node, from_acting=bool(acting_trackers))
        self.handover.reported(node, acting_trackers, self.now_s + leases_s, self.now_s)

    def lose(self, node: str, left: int) -> None:
        self.handover.lost(node, self.now_s, left)

    def held_s(self) -> float:
        """The remaining grace period."""
        begin_s = self.now_s
        while self.handover.holding:
            self.go_on(0.25)
        return self.now_s - begin_s


@pytest.mark.parametrize(
    ("away_s", "held_s"), [(None, 0.0), (AWAY_MAX_S, 0.0), (AWAY_MAX_S + 0.1, HANDOVER_S)]
)
def test_long_downtime_starts_a_grace_period(away_s: float | None, held_s: float) -> None:
    assert Life(away_s).held_s() == held_s


def test_acting_tracker_grants_only_from_its_start_time() -> None:
    assert Life(grants_from_s=T0 + 4.5).held_s() == 4.5


@given(st.floats(0.0, 20.0), st.floats(0.0, 3 * PRESENT_S))
def test_long_stall_starts_a_grace_period(still_s: float, before_s: float) -> None:
    life = Life()
    life.go_on(before_s)

    life.stand_still(still_s)

    if still_s > AWAY_MAX_S:
        assert life.handover.holding
    if still_s < AWAY_MAX_S - PRESENT_S:
        assert not life.handover.holding


@given(st.floats(0.0, 30.0))
def test_nothing_is_granted_while_acting_leases_may_be_outstanding(away_s: float) -> None:
    """An acting tracker grants until it notices the return, and each lease lasts three seconds."""
    life = Life(away_s)
    noticed_s = away_s + ACTING_NOTICES_S
    leases_end_s = noticed_s + 3.0 if noticed_s > ACTING_GRANTS_S else 0.0

    assert away_s + life.held_s() >= leases_end_s


def test_running_tracker_has_no_grace_period() -> None:
    life = Life()
    for _ in range(3):
        life.register("a")
        life.go_on(100.0)
        life.lose("a", 0)
        life.go_on(100.0)

    life.register("a")
    life.register("b")

    assert not life.handover.holding


def test_losing_all_nodes_starts_a_grace_period() -> None:
    life = Life()
    for node in "abc":
        life.register(node)
    life.go_on(60.0)
    for left, node in enumerate("cba"):
        life.lose(node, 2 - left)
        life.go_on(2.0)

    life.register("a")

    assert life.held_s() == HANDOVER_S


def test_node_lost_long_ago_starts_no_grace_period() -> None:
    life = Life()
    life.register("a")
    life.register("b")
    life.lose("b", 1)
    life.go_on(MASS_LOSS_S + 1)
    life.lose("a", 0)

    life.register("a")

    assert not life.handover.holding


def test_report_of_an_acting_tracker_starts_one_grace_period() -> None:
    life = Life()
    life.register("a", from_acting=True)
    life.go_on(2.0)
    life.register("b", from_acting=True)

    assert life.held_s() == HANDOVER_S - 2.0
    life.handover.granted()
    life.register("c", from_acting=True)
    assert not life.handover.holding


def test_granting_in_the_grace_period_fails_an_assertion() -> None:
    life = Life(away_s=10.0)

    with pytest.raises(AssertionError, match="grace period"):
        life.handover.granted()


# --- the roll call --------------------------------------------------------------------------------


@pytest.mark.parametrize("away_s", [1.5, ROSTER_AGE_MAX_S])
@pytest.mark.parametrize(("leases_s", "left_s"), [(0.0, JOINS_S), (3.0, 3.0)])
def test_after_the_last_report_only_the_reported_leases_are_awaited(away_s, leases_s, left_s):
    life = Life(away_s, roster="ab")
    life.report("a", "a", leases_s)
    assert life.handover.until_s == T0 + HANDOVER_S

    life.report("b", "a")

    assert life.handover.until_s == T0 + left_s


def test_an_acting_tracker_that_is_not_on_the_roster_must_report_too():
    life = Life(3.0, roster="a")
    life.report("a", "x")
    assert life.handover.until_s == T0 + HANDOVER_S

    life.report("x", "x")

    assert life.handover.until_s == T0 + JOINS_S


def test_a_node_that_registers_without_a_report_keeps_the_grace_period():
    life = Life(3.0, roster="ab")
    life.register("a")
    life.report("b")

    assert life.held_s() == HANDOVER_S


@pytest.mark.parametrize(("away_s", "roster"), [(3.0, ""), (ROSTER_AGE_MAX_S + 1, "a")])
def test_an_unknown_or_old_roster_ends_no_grace_period(away_s, roster):
    life = Life(away_s, roster=roster)
    life.report("a")

    assert life.held_s() == HANDOVER_S


def test_reports_do_not_end_a_grace_period_with_a_later_cause():
    stalled, cut_off, late = (Life(1.0, roster="abc") for _ in range(3))
    for life in (stalled, cut_off, late):
        life.report("a")
        life.report("b")
    stalled.stand_still(AWAY_MAX_S + 1)
    cut_off.lose("a", 1)
    cut_off.lose("b", 0)
    late.go_on(HANDOVER_S + 1)

    for life in (stalled, cut_off, late):
        life.report("c", "c")
        assert life.held_s() == HANDOVER_S
