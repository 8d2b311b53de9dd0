"""When a node repairs the mounts and links of a running job."""

import random

import pytest

from swarmcache.run.logic import watch
from swarmcache.run.logic.protocol import Link, Mount
from swarmcache.system.logic.time_passed import TimePassed

A, B = Mount(b"/a", b"/a", b"/1/a", b"/1"), Mount(b"/b", b"/b", b"/2/b", b"/2")
LINK = Link(0, b"/1/c", b"/1")


@pytest.fixture
def machine():
    machine = watch.Watch(random.Random(1))
    machine.handle(watch.Added([A, B, LINK]), 0)
    return machine


def remounts_in_an_hour(machine, points, *, outage_s=0, outdated=()):
    """The time and the points of each attempt."""
    attempts = []
    while (now_s := machine.wake_at_s()) < 3600:
        match machine.handle(TimePassed(), now_s):
            case [watch.Inspect()]:
                machine.handle(watch.MountsListed(points), now_s)
            case [watch.Remount(mounts)]:
                asked = {mount.point for mount in mounts}
                attempts.append((now_s, asked))
                restored = asked.difference(outdated) if now_s >= outage_s else set()
                points |= restored
                machine.handle(watch.Remounted(restored, outdated), now_s)
        machine.check()
    return attempts


def test_intact_mounts_cost_the_file_server_nothing(machine):
    assert remounts_in_an_hour(machine, {b"/a", b"/b"}) == []


def test_a_vanished_mount_is_retried_with_backoff_until_it_is_back(machine):
    attempts = remounts_in_an_hour(machine, {b"/b"}, outage_s=1800)

    assert all(points == {b"/a"} for _, points in attempts)
    assert len(attempts) < 20 and attempts[-2][0] < 1800 <= attempts[-1][0]


def test_a_changed_original_is_given_up(machine):
    assert len(remounts_in_an_hour(machine, {b"/b"}, outdated={b"/a"})) == 1


@pytest.mark.parametrize("cause", watch.Loss)
def test_only_the_copies_in_a_lost_cache_go_and_they_never_return(machine, cause):
    lost = watch.CacheLost(b"/1", cause)

    assert machine.handle(lost, 0) == [watch.Abandon(b"/1", [A], [LINK], cause)]
    assert machine.handle(lost, 0) == []
    assert [points for _, points in remounts_in_an_hour(machine, set())] == [{b"/b"}]


def test_nothing_at_or_below_a_dropped_point_is_mounted_again(machine):
    machine.handle(watch.MountsListed(set()), 0)
    machine.handle(watch.Dropped([b"/a", b"/anchor"]), 0)
    machine.handle(watch.Added([Mount(b"/anchor/f", b"/anchor/f", b"/1/f", b"/1")]), 0)

    assert [points for _, points in remounts_in_an_hour(machine, set())] == [{b"/b"}]
