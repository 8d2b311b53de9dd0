"""The failure detector in isolation: the order, timing and results of probes."""

from __future__ import annotations

import pytest

from swarmcache.engine.logic.timers import Timers
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip.failure_detector import (
    DIRECT_PINGS,
    DIRECT_S,
    INDIRECT_S,
    ProbeResult,
    Probes,
)
from swarmcache.membership.logic.gossip.records import BODY_BYTES, NodeProfile, StatusRecord
from swarmcache.membership.logic.gossip.view import View

TARGET = 7


def admit(view: View, *subjects: int) -> View:
    profile = NodeProfile(NodeAddress("other:1", 2), "", "", 0)
    for subject in subjects:
        view.insert(StatusRecord(subject, 1, 1, 0, bytes(BODY_BYTES)), 0.0, profile)
    return view


def test_nodes_that_start_together_probe_different_members() -> None:
    ids = {3, 5, 8, 13, 21}
    nodes = [(Probes(Timers()), admit(View(own, 1), *ids - {own})) for own in ids]

    for _ in range(2 * len(ids)):
        assert {probes.next_target(view) for probes, view in nodes} == ids


def test_a_new_member_is_probed_this_round_and_a_priority_target_next() -> None:
    probes, view = Probes(Timers()), admit(View(5, 1), 2, 6, 8)
    assert probes.next_target(view) == 6

    admit(view, 9)
    probes.ask_next(2)

    assert [probes.next_target(view) for _ in range(5)] == [2, 8, 9, 2, 6]


@pytest.mark.parametrize(
    ("nodes", "final", "rounds"),
    [(2, False, 2), (100, False, 2), (1000, False, 3), (10_000, False, 4), (100, True, 3)],
)
def test_a_silent_target_is_pinged_twice_and_then_indirectly(
    nodes: int, final: bool, rounds: int
) -> None:
    timers: Timers[tuple[str, int]] = Timers()
    probes = Probes(timers)
    probes.begin(TARGET, nodes, 0.0, final=final)
    asked: list[tuple[float, int, int]] = []
    verdict = None

    while (now_s := timers.next_at_s()) is not None:
        for _, number in timers.pop_due(now_s):
            due = probes.due(number, now_s)
            if isinstance(due, ProbeResult):
                verdict = due
            else:
                asked.append((now_s, due.pings, due.rounds))
        probes.check()

    direct_s = DIRECT_PINGS * DIRECT_S
    assert asked == [(DIRECT_S, 2, 0)] + [
        (direct_s + number * INDIRECT_S, 2, number + 1) for number in range(rounds)
    ]
    assert verdict is not None and (verdict.probe.target, verdict.alive) == (TARGET, False)


def test_an_indirect_ack_overrides_a_refused_connection() -> None:
    probes = Probes(Timers())
    probe = probes.begin(TARGET, 8, 0.0, final=False)
    assert probe is not None
    probes.next_round(probe, 0.0)

    probes.refused(TARGET)

    assert probes.acked(probe.number) == ProbeResult(probe, alive=True, reliable=True)


def test_a_local_pause_cancels_probes_and_lengthens_timeouts() -> None:
    timers: Timers[tuple[str, int]] = Timers()
    probes = Probes(timers)
    probes.begin(TARGET, 8, 0.0, final=False)

    probes.on_local_pause()

    assert timers.next_at_s() is None
    assert probes.health_multiplier > 1
