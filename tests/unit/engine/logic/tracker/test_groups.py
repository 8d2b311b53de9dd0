"""How the tracker divides a batch. ``tests/simulation/test_groups.py`` has whole transfers."""

import pytest

from swarmcache.chunks import chunks_in, mask_from_bytes
from swarmcache.engine.logic.groups import group_id
from swarmcache.engine.logic.tracker.groups import CLAIM_S
from swarmcache.engine.wire.control import Leave, Replicas, ServeGroup, WhoHas
from tests.support.engine.daemon.tracker_bench import Bench

IDS = [bytes([number]) * 32 for number in range(6)]


@pytest.fixture
def bench():
    bench = Bench()
    bench.connect("a", "b")
    return bench


def ask(bench, name, ids):
    """The groups and the files to ask for later, by their places in ``ids``."""
    bench.say(name, WhoHas(1, ids))
    reply = bench.told[-1][1]
    *groups, later = [chunks_in(mask_from_bytes(it)) for it in (*reply.groups, reply.later)]
    return groups, later


def test_an_overlapping_batch_waits_for_claimed_files_and_groups_the_rest(bench):
    assert ask(bench, "a", IDS[:4]) == ([[0, 1, 2, 3]], [])
    assert ask(bench, "b", IDS[:4]) == ([[0, 1, 2, 3]], [])
    assert ask(bench, "b", IDS[2:]) == ([[2, 3]], [0, 1])


@pytest.mark.parametrize("leaves", [True, False])
def test_a_claim_ends_if_its_group_is_never_joined(bench, leaves):
    ask(bench, "a", IDS[:4])

    if leaves:
        bench.say("a", Leave(group_id(IDS[:4])))
    else:
        bench.now_s += CLAIM_S

    assert ask(bench, "b", IDS[2:]) == ([[0, 1, 2, 3]], [])


def told_to_serve(bench):
    return [(name, it.member_ids) for name, it in bench.told if isinstance(it, ServeGroup)]


def test_the_files_of_each_holder_become_a_group_that_it_serves(bench):
    bench.connect("c")
    bench.say("a", Replicas(IDS))
    bench.say("b", Replicas(IDS[:3]))
    bench.say("c", Replicas(IDS[2:5]))

    assert ask(bench, "a", IDS) == ([[0, 1, 2], [3, 4]], [])
    assert told_to_serve(bench) == [("b", IDS[:3]), ("c", IDS[3:5])]


def test_requests_for_different_files_are_spread_over_all_holders(bench):
    holders = [f"h{number:02}" for number in range(20)]
    ids = [b"%032d" % number for number in range(201)]
    bench.connect(*holders)
    for holder in holders:
        bench.say(holder, Replicas(ids))

    served = set()
    for number in range(200):
        ask(bench, "a", ids[number : number + 2])
        served.update(name for name, _ in told_to_serve(bench))

    assert len(served) >= 15


def test_a_file_that_is_named_twice_is_not_claimed(bench):
    assert ask(bench, "a", [IDS[0], IDS[0]]) == ([], [])


def test_a_request_that_cannot_split_waits_for_a_split_group_and_one_that_can_joins_any(bench):
    bench.say("a", WhoHas(1, IDS[:3], split=True))
    assert bench.told[-1][1].split
    assert ask(bench, "b", IDS[:3]) == ([], [0, 1, 2])

    ask(bench, "b", IDS[3:])
    bench.say("a", WhoHas(1, IDS[3:], split=True))
    reply = bench.told[-1][1]
    assert (reply.groups, reply.split) == ([b"\x07"], False)
