"""When a node lists the parents of a job's mounts, and which mounts it drops."""

import random
from math import inf

import pytest

from swarmcache.run.logic import name_watch
from swarmcache.run.logic.name_watch import PAUSE_MAX_S, PAUSE_MIN_S, Cover
from swarmcache.system.logic.time_passed import TimePassed

COVERS = [Cover(number, b"/%d" % (number % 3), b"%d" % number) for number in range(30)]


class Node:
    """A file system with timestamps in whole seconds. ``replaced_s``: when each name goes stale."""

    def __init__(self, replaced_s, covers=COVERS):
        self.replaced_s, self.covers = replaced_s, set(covers)
        self.denied, self.unreachable = set(), set()
        self.machine = name_watch.NameWatch()
        self.dropped_s, self.listings = {}, []

    def run(self, until_s):
        while True:
            self.machine.handle(name_watch.CoversListed(self.covers), 0)
            if self.machine.wake_at_s() > until_s:
                return
            self.round(self.machine.wake_at_s())

    def round(self, now_s, duration_s=0):
        past = {cover: at_s for cover, at_s in self.replaced_s.items() if at_s <= now_s}
        (examine,) = self.machine.handle(TimePassed(), now_s)
        stamps = dict.fromkeys(examine.parents, (1, -1, -1))
        for cover in sorted(past, key=past.get):
            if cover.parent in stamps:
                second = int(past[cover] + 0.5)  # so that rounds fall within a second
                stamps[cover.parent] = (1, second, second)

        (compare,) = self.machine.handle(name_watch.ParentsExamined(stamps), now_s)
        self.listings += compare.covers
        listed = compare.covers.keys() - self.denied - self.unreachable
        stale = {parent: compare.covers[parent] & past.keys() for parent in listed}

        result = name_watch.Compared(stale, self.denied & compare.covers.keys())
        for drop in self.machine.handle(result, now_s + duration_s):
            self.dropped_s |= {cover: now_s for cover in self.covers if cover.point in drop.points}
            self.covers -= self.dropped_s.keys()
        self.machine.check()


@pytest.mark.parametrize("seed", range(50))
def test_exactly_the_replaced_names_are_dropped_within_one_pause(seed):
    rng = random.Random(seed)
    node = Node({cover: rng.uniform(0, 20) for cover in rng.sample(COVERS, 20)})

    node.run(60)

    assert node.dropped_s.keys() == node.replaced_s.keys()
    assert all(node.dropped_s[each] <= at_s + PAUSE_MIN_S for each, at_s in node.replaced_s.items())


def test_an_unchanged_parent_is_listed_twice_in_all():
    node = Node({})
    node.run(600)
    assert sorted(node.listings) == [b"/0", b"/0", b"/1", b"/1", b"/2", b"/2"]


def test_without_covers_there_is_no_round():
    assert name_watch.NameWatch().wake_at_s() == inf


def test_a_late_mount_on_a_name_that_was_stale_already_is_dropped():
    node = Node({COVERS[0]: 1}, COVERS[1:])
    node.run(20)

    node.covers.add(COVERS[0])
    node.run(22)

    assert list(node.dropped_s) == [COVERS[0]]


def test_a_failed_listing_is_repeated():
    node = Node({COVERS[0]: 11})
    node.run(10)
    node.unreachable = {b"/0"}
    node.run(20)

    node.unreachable = set()
    node.run(30)

    assert node.dropped_s == {COVERS[0]: 22}


def test_a_parent_that_cannot_be_listed_loses_its_mounts_when_it_changes():
    node = Node({COVERS[0]: 11})
    node.denied = {b"/0", b"/1"}

    node.run(60)

    assert node.dropped_s == dict.fromkeys(COVERS[::3], 12)


def test_the_mounts_of_all_parents_are_dropped_together_and_deepest_first():
    covers = [Cover(1, b"/a", b"b"), Cover(2, b"/a/b", b"c"), Cover(3, b"/a/b/c", b"d")]
    machine = name_watch.NameWatch()
    machine.handle(name_watch.CoversListed(covers), 0)

    def end_of_round(stamp, stale):
        machine.handle(name_watch.ParentsExamined({cover.parent: stamp for cover in covers}), 0)
        return machine.handle(name_watch.Compared({b"/a": stale}, [b"/a/b", b"/a/b/c"]), 0)

    assert end_of_round((1, 1, 1), []) == []
    assert end_of_round((1, 2, 2), covers[:1]) == [
        name_watch.Drop([b"/a/b/c/d", b"/a/b/c", b"/a/b"])
    ]


@pytest.mark.parametrize(("duration_s", "pause_s"), [(0, PAUSE_MIN_S), (3, 12), (300, PAUSE_MAX_S)])
def test_slow_rounds_are_further_apart(duration_s, pause_s):
    node = Node({})
    node.run(0)

    node.round(10, duration_s)

    assert node.machine.wake_at_s() == 10 + duration_s + pause_s
