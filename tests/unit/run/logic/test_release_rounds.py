"""A release reaches all nodes before its tool begins."""

import random

import msgspec
import pytest

from swarmcache.run.logic.protocol import Granted, Release, Released, ReleaseWanted, Wish
from swarmcache.run.logic.release_rounds import ROUND_MAX_S, ReleaseRounds
from swarmcache.run.reports import parts_of

A, B = (0, 0), (0, 1)


def parts(key):
    wish = Wish(key, [b"a", key.encode() * 900], [b"b", b"kept " + key.encode()])
    return [ReleaseWanted(part) for part in parts_of(msgspec.msgpack.encode(wish))]


def wish(rounds, node, key):
    for part in parts(key):
        rounds.hear(node, part)


@pytest.mark.parametrize("seed", range(20))
def test_each_wish_is_granted_once_and_after_all_nodes_have_carried_it_out(seed):
    rng, rounds = random.Random(seed), ReleaseRounds()
    nodes = [(0, index) for index in range(rng.randint(1, 6))]
    keys = [f"{node}{number}" for node in nodes for number in range(3)]
    outboxes = {node: [it for n in range(3) for it in parts(f"{node}{n}")] for node in nodes}
    inboxes, done = {node: [] for node in nodes}, {node: set() for node in nodes}
    granted = []

    while any(outboxes.values()) or any(inboxes.values()) or not rounds.is_idle:
        node = rng.choice(nodes)
        if outboxes[node]:
            rounds.hear(node, outboxes[node].pop(0))
        if inboxes[node] and rng.random() < 0.3:
            release = inboxes[node].pop(0)
            done[node].update(release.points, release.kept)
            outboxes[node].append(Released(release.round))
        for order in rounds.advance(set(nodes), 0):
            if isinstance(order, Release):
                for inbox in inboxes.values():
                    inbox.append(order)
                continue
            granted += order.keys
            for key in order.keys:
                wanted = {key.encode() * 900, b"kept " + key.encode()}
                assert all(wanted <= each for each in done.values())

    assert sorted(granted) == keys


def test_a_node_that_hangs_delays_one_round_and_is_awaited_again_once_it_has_caught_up():
    rounds = ReleaseRounds()
    wish(rounds, A, "first")
    (first,) = rounds.advance({A, B}, 5)
    rounds.hear(A, Released(first.round))
    wish(rounds, A, "second")
    assert rounds.advance({A, B}, 5 + ROUND_MAX_S - 0.1) == []

    granted, second = rounds.advance({A, B}, 5 + ROUND_MAX_S)
    assert (granted, rounds.late) == (Granted(["first"]), {B})

    rounds.hear(B, Released(first.round))
    assert rounds.late == {B}
    rounds.hear(A, Released(second.round))
    assert rounds.advance({A, B}, 30) == [Granted(["second"])]

    rounds.hear(B, Released(second.round))
    assert not rounds.late


def test_a_node_that_exits_is_not_awaited():
    rounds = ReleaseRounds()
    wish(rounds, A, "key")
    (release,) = rounds.advance({A, B}, 0)
    rounds.hear(A, Released(release.round))

    assert rounds.advance({A}, 0) == [Granted(["key"])]
    assert not rounds.late


def test_a_late_node_stays_late_while_others_become_so():
    rounds = ReleaseRounds()
    for now_s, awaited in (0, {A}), (100, {A, B}):
        wish(rounds, A, "key")
        rounds.advance(awaited, now_s)
        rounds.advance(awaited, now_s + ROUND_MAX_S)

    assert rounds.late == {A, B}


def test_other_reports_and_idle_times_cause_no_order():
    rounds = ReleaseRounds()
    rounds.hear(A, "a line of a login script")

    assert rounds.advance(set(), 0) == []
