"""The state machine that keeps the site list on one node."""

from random import Random

import pytest

from swarmcache.core.site_list import events as ev
from swarmcache.core.site_list.keeper import (
    CHECKS_MAX,
    RETRY_MAX_S,
    RETRY_MIN_S,
    SILENT_S,
    SiteKeeper,
)
from swarmcache.core.site_list.owners import owner_of

INTERVAL_S = 3600.0
A, B = b"/nfs/a", b"/nfs/b"


def copy(age_s=0.0):
    return ev.PinnedCopy(size_bytes=1000, files=3, originals=0, age_s=age_s)


class Node:
    """A keeper with its disk. ``effects`` collects those that the test must carry out."""

    def __init__(self, *paths, pins=None, connected=True):
        self.keeper, self.now_s, self.pins = SiteKeeper(), 0.0, dict(pins or {})
        self.effects, self.report = [], {}
        self.handle(ev.Listed(paths, INTERVAL_S))
        self.handle(ev.TrackerChanged(connected))

    def handle(self, event):
        for effect in self.keeper.handle(event, self.now_s):
            if isinstance(effect, ev.Survey):
                self.handle(ev.Surveyed(dict(self.pins)))
            elif isinstance(effect, ev.Unpin):
                self.pins = {key: it for key, it in self.pins.items() if key not in effect.owners}
            elif isinstance(effect, ev.Report):
                self.report = {each.path: each for each in effect.copies}
            else:
                self.effects.append(effect)
        self.keeper.check()

    def take(self):
        effects, self.effects = self.effects, []
        return effects

    def wait(self, limit_s=10 * INTERVAL_S):
        """Let time pass until there are effects, and return them."""
        end_s = self.now_s + limit_s
        while not self.effects and (at_s := self.keeper.wake_at_s()) is not None and at_s <= end_s:
            self.now_s = max(self.now_s, at_s)
            self.handle(ev.TimePassed())
        return self.take()

    def succeed(self, path, age_s=0.0):
        self.handle(ev.Got(path, b"/cache" + path))
        assert self.effects.pop() == ev.Pin(path, b"/cache" + path)
        self.pins[owner_of(path)] = copy(age_s)
        self.handle(ev.Pinned(path, copy(age_s)))


def get(path):
    return ev.Get(path, INTERVAL_S / 2)


def test_the_stored_owner_of_a_pin_never_changes():
    assert owner_of(b"/nfs/datasets/imagenet") == 23860367390556244


def test_nothing_is_fetched_without_a_tracker():
    node = Node(A, connected=False)
    assert node.wait() == []

    node.handle(ev.TrackerChanged(True))

    assert node.take() == [get(A)]


@pytest.mark.parametrize(("age_s", "due_s"), [(0, 3600), (1000, 2600), (10**6, 1800)])
def test_the_next_check_is_one_interval_after_the_scan(age_s, due_s):
    node = Node(A)
    node.take()
    node.succeed(A, age_s)

    assert (node.wait(), node.now_s) == ([get(A)], due_s)
    assert node.report[A].checked_s == due_s - INTERVAL_S


def test_failures_are_retried_ever_more_slowly_and_keep_the_pin():
    node = Node(A, pins={owner_of(A): copy(50)})
    times_s = []
    for _ in range(9):
        assert node.wait() == [get(A)]
        times_s.append(node.now_s)
        node.handle(ev.Failed(A, "unreadable", "missing"))

    assert (times_s[1] - times_s[0], times_s[-1] - times_s[-2]) == (RETRY_MIN_S, RETRY_MAX_S)
    assert owner_of(A) in node.pins
    reported = node.report[A]
    assert (reported.reason, reported.failing_s, reported.checked_s) == ("missing", 0, -50)

    node.wait()
    node.succeed(A)
    assert (node.report[A].problem, node.report[A].failing_s) == ("", None)


@pytest.mark.parametrize(
    ("is_file", "problem", "is_given_up"),
    [(True, "no_space", True), (True, "unreadable", False), (False, "no_space", False)],
)
def test_only_an_outdated_file_is_given_up_and_only_for_room(is_file, problem, is_given_up):
    node = Node(A, pins={owner_of(A): ev.PinnedCopy(1000, 1, 0, 0.0, is_file)})
    node.take()

    node.handle(ev.Failed(A, problem, "why"))

    assert (node.pins == {}, node.take() == [get(A)]) == (is_given_up, is_given_up)


def test_a_retry_that_receives_data_no_longer_reports_the_old_problem():
    node = Node(A)
    node.take()
    node.handle(ev.Failed(A, "no_space", "full"))
    node.wait()

    node.handle(ev.GetAdvanced(A, has_data=False))
    assert node.report[A].problem == "no_space"

    node.handle(ev.GetAdvanced(A, has_data=True))
    assert (node.report[A].problem, node.report[A].failing_s) == ("", 0)


def test_hung_paths_give_way_and_are_not_retried_until_their_processes_have_ended():
    hung = [b"/hung/%d" % number for number in range(CHECKS_MAX)]
    node = Node(*hung, A)
    assert node.take() == list(map(get, hung))

    assert (node.wait(), node.now_s) == ([*map(ev.Abandon, hung), get(A)], SILENT_S)
    node.succeed(A)
    assert node.wait(INTERVAL_S / 2) == []

    node.handle(ev.Failed(hung[0], "daemon_failed", "killed"))
    assert node.take() == [get(hung[0])]
    assert node.report[hung[0]].problem == "file_server_hangs"


def test_a_slow_get_is_not_abandoned():
    node = Node(A)
    node.take()
    for _ in range(10):
        assert node.wait(SILENT_S / 2) == []
        node.handle(ev.GetAdvanced(A, has_data=False))
    assert node.now_s > 2 * SILENT_S


def test_a_lost_copy_is_reported_and_fetched_before_the_interval_ends():
    node = Node(A)
    node.take()
    node.succeed(A)

    node.pins.clear()

    assert node.wait(60) == [get(A)]
    assert node.report[A].checked_s is None


def test_pins_of_an_earlier_list_go_even_without_a_tracker():
    node = Node(A, pins={owner_of(A): copy(), owner_of(B): None}, connected=False)

    assert list(node.pins) == [owner_of(A)]


def test_an_empty_list_needs_no_timer():
    assert Node().keeper.wake_at_s() is None


@pytest.mark.parametrize("seed", range(20))
def test_after_any_history_exactly_the_listed_paths_are_pinned(seed):
    rng, paths = Random(seed), [b"/nfs/%d" % number for number in range(8)]
    node, listed, running = Node(), (), {}

    def end(path, *, fails):
        effect = running.pop(path)
        if fails:
            node.handle(ev.Failed(path, "other", "it has failed"))
        elif isinstance(effect, ev.Get):
            node.handle(ev.Got(path, path))
        else:
            node.handle(ev.Pinned(path, copy()))

    def begin(effects):
        for effect in effects:
            if not isinstance(effect, ev.Abandon):
                assert effect.path not in running
                running[effect.path] = effect
            if isinstance(effect, ev.Pin):
                node.pins[owner_of(effect.path)] = copy()

    for _ in range(200):
        pinned, step = set(node.pins), rng.random()
        if step < 0.1:
            listed = tuple(rng.sample(paths, rng.randrange(len(paths))))
            node.handle(ev.Listed(listed, INTERVAL_S))
        elif step < 0.2:
            node.handle(ev.TrackerChanged(rng.random() < 0.7))
        elif step < 0.8 and running:
            end(rng.choice(sorted(running)), fails=rng.random() < 0.3)
        begin(node.wait(rng.choice([0, 5, 100])))
        assert pinned & set(map(owner_of, listed)) <= set(node.pins)

    node.handle(ev.TrackerChanged(True))
    for _ in range(100):
        begin(node.wait(0 if running else RETRY_MAX_S))
        if running:
            end(next(iter(running)), fails=False)
    assert set(node.pins) == set(map(owner_of, listed))
