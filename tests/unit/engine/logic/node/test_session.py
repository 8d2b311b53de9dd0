"""Registration and heartbeats."""

from __future__ import annotations

import pytest

from swarmcache.engine.logic.node.events import (
    AnnounceReplicas,
    DiskMeasured,
    FallbacksCounted,
    KeysChanged,
    SendToTracker,
    TrackerConnected,
    TrackerLost,
)
from swarmcache.engine.wire.control import (
    LOADS_MAX,
    DiskStatus,
    EvictionReport,
    Heartbeat,
    Join,
    NodeIncrease,
    Register,
    Renewed,
    encode,
)
from tests.support.engine.daemon.node_bench import Bench, of, sent, version


def test_a_restarted_tracker_receives_leases_downloads_and_replicas() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)
    bench.read(file, 5, 0)
    bench.apply(TrackerLost("gone"))
    assert bench.state.leases.may_read(5, 101.0), "the lease goes on without the tracker"

    effects = bench.apply(TrackerConnected())

    (register,) = sent(Register, effects)
    assert register.clock_s == bench.now_s
    assert [(held.lease_id, held.first, held.count) for held in register.leases] == [(5, 0, 2)]
    assert [join.held for join in sent(Join, effects)] == [b"\x01"]
    assert len(of(AnnounceReplicas, effects)) == 1
    assert isinstance(effects[0], SendToTracker)
    assert effects[0].message is register


def test_more_leases_than_one_message_holds_are_not_all_announced() -> None:
    bench = Bench()
    files = [version(f"file {number}") for number in range(LOADS_MAX + 5)]
    for number, file in enumerate(files):
        bench.begin(file, number + 1)
        bench.lease(file, number, 0, 1)
    bench.apply(TrackerLost("gone"))

    (register,) = sent(Register, bench.apply(TrackerConnected()))

    assert len(register.leases) == LOADS_MAX


def test_heartbeats_come_every_second_while_there_is_work_and_rarely_otherwise() -> None:
    bench = Bench()
    idle = sent(Heartbeat, bench.wait_until(130.0))
    bench.begin(version())
    busy = sent(Heartbeat, bench.wait_until(134.5))

    assert len(idle) == 3
    assert len(busy) in (4, 5)
    assert [beat.clock_s for beat in busy] == sorted(beat.clock_s for beat in busy)


@pytest.mark.parametrize(("asked_s", "period_s"), [(0.1, 1.0), (1.5, 1.5), (60.0, 2.0)])
def test_the_tracker_slows_the_heartbeats_of_a_download_until_it_gets_a_lease(
    asked_s: float, period_s: float
) -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.from_tracker(Renewed(102.5, period_s=asked_s))
    first, second, *_ = sent(Heartbeat, bench.wait_until(104.5))
    bench.lease(file, 5, 0, 2)
    third, fourth, *_ = sent(Heartbeat, bench.wait_until(106.5))

    assert second.clock_s - first.clock_s == period_s
    assert fourth.clock_s - third.clock_s == 1.0


def test_a_key_change_is_sent_immediately_if_the_tracker_is_connected() -> None:
    bench = Bench()
    assert len(sent(Heartbeat, bench.apply(KeysChanged()))) == 1
    assert sent(Heartbeat, bench.wait_until(bench.now_s + 0.5)) == []

    bench.apply(TrackerLost("it is away"))
    assert bench.apply(KeysChanged()) == []


def increases(bench: Bench, duration_s: float) -> list[NodeIncrease]:
    beats = sent(Heartbeat, bench.wait_until(bench.now_s + duration_s))
    return [beat.increase for beat in beats if beat.increase]


def test_fallbacks_are_reported_once_within_a_second_and_later_heartbeats_do_not_grow() -> None:
    bench = Bench()
    bench.state.session.count_hits(1, 500)
    bench.apply(FallbacksCounted({"timeout": 2}))
    bench.apply(FallbacksCounted({"timeout": 1, "unknown": 4}))

    assert increases(bench, 1.0) == [NodeIncrease(500, {"timeout": 3, "other": 4})]
    later = sent(Heartbeat, bench.wait_until(bench.now_s + 30.0))
    assert [b"increase" in encode(beat) for beat in later] == [False] * 3


def test_each_eviction_is_reported_once() -> None:
    bench = Bench()
    first = EvictionReport(100, 0, (1,), 30)
    bench.apply(DiskMeasured(DiskStatus(), 0, first))
    assert increases(bench, 30.0) == [NodeIncrease(evictions=first)]

    bench.apply(DiskMeasured(DiskStatus(), 0, EvictionReport(300, 50, (1, 1), 130)))
    assert increases(bench, 30.0) == [NodeIncrease(evictions=EvictionReport(200, 50, (0, 1), 100))]

    bench.apply(FallbacksCounted({"timeout": 1}))
    assert increases(bench, 30.0) == [NodeIncrease(0, {"timeout": 1})]


def test_the_tracker_learns_of_the_fallbacks_during_its_absence() -> None:
    bench = Bench()
    bench.apply(FallbacksCounted({"timeout": 1}))
    assert increases(bench, 1.0) == [NodeIncrease(0, {"timeout": 1})]
    bench.apply(TrackerLost("gone"))
    bench.apply(FallbacksCounted({"no_tracker": 2}))

    for stand_in in (True, False):
        bench.apply(TrackerConnected(is_acting=stand_in))
        assert increases(bench, 1.0) == [NodeIncrease(0, {"no_tracker": 2})]
        bench.apply(TrackerLost("gone"))
