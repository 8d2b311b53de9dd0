"""The state machine that keeps the site list on one node."""

from random import Random

import pytest

from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.logic.pin_owners import owner_of
from swarmcache.engine.wire.directories import Need
from swarmcache.site_list.logic import events as ev
from swarmcache.site_list.logic.keeper import CHECKS_MAX, RELOAD_DELAY_S, SILENT_S, SiteKeeper
from swarmcache.site_list.logic.path_state import RETRY_MAX_S, RETRY_MIN_S
from swarmcache.site_list.logic.room import CapacityAndPins, giving_way
from swarmcache.system.logic.time_passed import TimePassed

INTERVAL_S = 3600.0
A, B = b"/nfs/a", b"/nfs/b"


def copy(age_s=0.0, originals=0, snapshot_id=b"1"):
    return ev.PinnedCopy(1000, 3, originals, age_s, root=A, snapshot_id=snapshot_id)


class Node:
    """A keeper with its disk. ``effects`` collects those that the test must carry out."""

    def __init__(self, *paths, pins=None, connected=True, max_stale_s=0.0):
        self.keeper, self.now_s, self.pins = SiteKeeper(), 0.0, dict(pins or {})
        self.effects, self.report = [], {}
        self.handle(ev.Listed(paths, INTERVAL_S, max_stale_s))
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
            self.handle(TimePassed())
        return self.take()

    def succeed(self, path, age_s=0.0, mtime_ns=0, lacks="", **fields):
        self.handle(ev.Got(path, b"/cache" + path, mtime_ns=mtime_ns, lacks=lacks))
        assert self.effects.pop() == ev.Pin(path, b"/cache" + path)
        self.pins[owner_of(path)] = copy(age_s, **fields)
        self.handle(ev.Pinned(path, copy(age_s, **fields)))

    def lack_room(self, path, need, capacity_bytes):
        self.handle(ev.Failed(path, "no_space", "full", need))
        assert self.take() == [ev.MeasureRoom(path)]
        pinned = {frozenset({owner}): Size(it.size_bytes) for owner, it in self.pins.items()}
        self.handle(ev.RoomMeasured(path, CapacityAndPins(Size(capacity_bytes), pinned)))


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
    ("need", "going"),
    [
        (Need((40, 0), growth=(10, 0)), ""),  # only copies without a pin are in its way
        (Need((40, 0), growth=(11, 0)), "a"),
        (Need((40, 0)), "a"),
        (Need((50, 0), growth=(20, 0)), "c"),
        (Need((60, 0), growth=(30, 0)), "b"),  # the last path still fits
        (Need((80, 0)), "abc"),
        (Need((81, 0), growth=(51, 0)), "a"),  # it never fits
        (Need((1, 9)), "ab"),
    ],
)
def test_just_the_pins_in_the_way_of_a_path_go(need, going):
    """The list is "abc". A user pins a copy too, which the last path shares."""
    sizes = {"a": Size(30), "b": Size(30, 2), "c": Size(10), "cu": Size(20)}
    room = CapacityAndPins(
        Size(100, 10), {frozenset(owners): size for owners, size in sizes.items()}
    )

    assert giving_way(room, need, "a", "bc") == set(going)


def test_a_later_path_gives_way_and_does_not_take_the_room_back():
    node = Node(A, B, pins={owner_of(B): copy()})
    node.take()

    node.lack_room(A, Need((1000, 0)), capacity_bytes=1500)

    assert (node.pins, node.take()) == ({}, [ev.Abandon(B), get(A)])
    assert (node.report[B].problem, node.report[B].checked_s) == ("no_space", None)
    node.handle(ev.Failed(B, "daemon_failed", "killed"))
    assert node.wait(3 * RETRY_MIN_S) == []


@pytest.mark.parametrize(
    "event", [ev.GetAdvanced(A, has_data=True), ev.Failed(A, "unreadable", "missing")]
)
def test_an_empty_node_gives_its_room_away_in_the_order_of_the_list(event):
    node = Node(A, B)
    assert node.take() == [get(A)]

    node.handle(event)

    assert node.take() == [get(B)]


def test_an_outdated_copy_that_keeps_its_pin_is_not_counted():
    node = Node(A, pins={owner_of(A): copy()})
    node.take()

    node.lack_room(A, Need((1100, 0), growth=(100, 0)), capacity_bytes=1500)

    assert (node.wait(), node.now_s) == ([get(A)], RETRY_MIN_S)
    assert (list(node.pins), node.report[A].checked_s) == ([owner_of(A)], None)


@pytest.mark.parametrize("is_checking", [False, True])
def test_a_reload_waits_for_other_nodes_and_accepts_no_earlier_scan(is_checking):
    node = Node(A)
    node.take()
    if not is_checking:
        node.succeed(A)

    node.handle(ev.Listed((A,), INTERVAL_S))
    if is_checking:
        node.succeed(A)

    assert (node.wait(), node.now_s) == ([ev.Get(A, RELOAD_DELAY_S)], RELOAD_DELAY_S)


@pytest.mark.parametrize(
    ("found", "oldest_s"),
    [({}, 0), ({"snapshot_id": b"2"}, 3600), ({"mtime_ns": 1}, 3600), ({"originals": 1}, 3650)],
)
def test_a_recent_check_confirms_the_scans_since_the_last_change(found, oldest_s):
    node = Node(A, max_stale_s=100)
    node.take()
    node.succeed(A)
    node.wait()
    node.succeed(A, **found)

    def confirmed_s(root, now_s, stored=(b"1", b"2")):
        confirmation = node.keeper.confirmation(root, stored, now_s)
        return confirmation.oldest_scan_s if confirmation else now_s

    assert confirmed_s(A, 3650, stored=[b"of a prefetch"]) == 3650
    assert confirmed_s(A + b"/part", 3650) == oldest_s
    assert confirmed_s(A + b"-other", 3650) == confirmed_s(b"/nfs", 3650) == 3650
    assert confirmed_s(A, 3701) == 3701


def test_no_scan_is_confirmed_by_default():
    node = Node(A)
    node.succeed(A)

    assert node.keeper.confirmation(A, [b"1"], 1) is None


def test_no_scan_is_confirmed_for_more_than_a_day():
    node = Node(A, max_stale_s=10**9)
    node.succeed(A)

    assert node.keeper.confirmation(A, [b"1"], 10**6).oldest_scan_s == 10**6 - 24 * 3600


def test_after_a_reload_only_a_later_check_confirms_a_scan():
    node = Node(A, max_stale_s=10**9)
    node.take()
    node.succeed(A)
    assert node.wait() == [get(A)]

    node.now_s += 1
    node.handle(ev.Listed((A,), INTERVAL_S, 10**9))
    assert node.keeper.confirmation(A, [b"1"], node.now_s) is None

    node.succeed(A, age_s=1)  # it began before the reload
    assert node.keeper.confirmation(A, [b"1"], node.now_s) is None

    node.wait()
    node.succeed(A)
    assert node.keeper.confirmation(A, [b"1"], node.now_s).oldest_scan_s == 0


@pytest.mark.parametrize(
    ("path", "oldest_s"), [(A, 50), (A + b"/labels", 50), (b"/", 50), (A + b"-other", 0)]
)
def test_a_prefetch_ends_the_earlier_scans_of_a_path_that_it_overlaps(path, oldest_s):
    node = Node(A, max_stale_s=100)
    node.succeed(A)

    node.now_s = 50
    node.handle(ev.Prefetched(path))

    assert node.keeper.confirmation(A, [b"1"], 60).oldest_scan_s == oldest_s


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
    node = Node(*hung, A, pins={owner_of(path): copy() for path in hung})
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
