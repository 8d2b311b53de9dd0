"""Admission control: a backlog delays neither heartbeats nor other nodes, and keeps the order."""

from random import Random

from swarmcache.engine.logic.tracker import admission, state
from swarmcache.engine.logic.tracker.admission import SLICE_GAP_S, SLICE_WORK
from swarmcache.engine.logic.tracker.events import SendMessage
from swarmcache.engine.wire.control import Joined, Leave, Locate, Located, Peers, Renewed, Replicas
from swarmcache.system.logic.time_passed import TimePassed
from tests.support.engine.daemon.tracker_bench import FILE, Bench

PAGES = [[Random(page * 1000 + n).randbytes(32) for n in range(1000)] for page in range(12)]
TOTAL = sum(map(len, PAGES))


def announcing(*names):
    bench = Bench()
    bench.connect(*names, "other")
    bench.runs_backlog = False
    for name in names:
        bench.say(name, *(Replicas(page, more=True) for page in PAGES), Replicas([], more=False))
    return bench


def replicas(bench):
    return {node["node"]: node["replicas"] for node in bench.state.status(bench.now_s)["nodes"]}


def next_slice(bench):
    bench.now_s += SLICE_GAP_S


def test_announcement_is_indexed_in_slices_and_heartbeats_overtake_it():
    bench = announcing("a")
    bench.say("a", Locate(0, []))
    bench.beat("a")
    assert bench.messages(Renewed, "a")

    indexed = 0
    while not bench.messages(Located):
        assert indexed < replicas(bench)["a"] <= min(indexed + SLICE_WORK + 1000, TOTAL - 1)
        indexed = replicas(bench)["a"]
        next_slice(bench)
    assert replicas(bench)["a"] == TOTAL


def test_join_overtakes_other_nodes_announcements_and_is_reported_as_waiting():
    bench = announcing("a", "b", "c", "d", "e", "f")
    bench.join("other")
    bench.beat("other")
    assert not bench.messages(Joined)
    assert bench.messages(Renewed)[-1].waiting == [FILE]

    next_slice(bench)
    bench.beat("other")
    assert bench.messages(Joined) and bench.leases("other")
    assert bench.messages(Renewed)[-1].waiting == []


def test_leave_does_not_overtake_the_page_that_announces_the_replica():
    bench = announcing("a")
    bench.say("a", Leave(PAGES[-1][0]))
    bench.now_s += 0.1
    assert replicas(bench)["a"] == TOTAL - 1


def test_lost_node_leaves_nothing_behind():
    bench = announcing("a")
    bench.lose("a")
    bench.say("other", Locate(1, PAGES[0][:1]))
    next_slice(bench)
    assert bench.messages(Located)[0].holders[0].count == 0
    bench.now_s += 0.1
    assert bench.state.status(bench.now_s)["statistics"]["replicas"] == 0


def test_heartbeats_do_not_starve_the_queue():
    bench = announcing("a")
    for _ in range(100):
        bench.beat("other")
    next_slice(bench)
    assert replicas(bench)["a"] == TOTAL


def test_only_introductions_to_earlier_members_wait_and_only_in_a_backlog():
    bench = Bench()
    names = [f"n{number}" for number in range(30)]
    bench.connect(*names)
    bench.runs_backlog = False
    bench.join(*names)
    slices = []
    while len(bench.messages(Joined)) < len(names):
        slices.append([it for it in bench.handle(TimePassed()) if isinstance(it, SendMessage)])

    for effects in slices:
        for effect in effects:
            if isinstance(effect.message, Joined):
                joining = effect.session
            last = joining == bench.sessions[names[-1]]
            notifies = isinstance(effect.message, Peers) and effect.session != joining
            assert (effect.delay_max_s > 0) == (notifies and not last)
    assert len(slices) > 1


def test_a_large_cluster_is_asked_for_fewer_heartbeats(monkeypatch):
    monkeypatch.setattr(state, "HEARTBEATS_PER_S", 2)
    bench = Bench()
    for name in "abc":
        bench.connect(name)
        bench.beat(name)
    assert [it.period_s or None for it in bench.messages(Renewed)] == [None, None, 1.5]


def test_queue_is_bounded(monkeypatch):
    monkeypatch.setattr(admission, "QUEUED_MAX_BYTES", 40_000)
    assert replicas(announcing("a"))["a"] == TOTAL - 1000
