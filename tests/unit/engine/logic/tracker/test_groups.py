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
    bench.say(name, WhoHas(1, ids, b"\xff"))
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


def test_a_node_of_another_chunk_size_is_not_told_to_serve_a_group(bench):
    bench.say("a", Replicas(IDS))

    assert ask(bench, "b", IDS) == ([], [])
    assert not any(isinstance(message, ServeGroup) for _, message in bench.told)


def test_a_file_that_is_named_twice_is_not_claimed(bench):
    assert ask(bench, "a", [IDS[0], IDS[0]]) == ([], [])


def test_a_request_that_cannot_split_waits_for_a_split_group_and_one_that_can_joins_any(bench):
    bench.say("a", WhoHas(1, IDS[:3], b"\xff", split=True))
    assert bench.told[-1][1].split
    assert ask(bench, "b", IDS[:3]) == ([], [0, 1, 2])

    ask(bench, "b", IDS[3:])
    bench.say("a", WhoHas(1, IDS[3:], b"\xff", split=True))
    reply = bench.told[-1][1]
    assert (reply.groups, reply.split) == ([b"\x07"], False)
