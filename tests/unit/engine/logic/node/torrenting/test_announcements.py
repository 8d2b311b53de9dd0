"""Which partners hear of a chunk, and when."""

import math
from random import Random

import pytest

from swarmcache.engine.logic.node.torrenting.announcements import DELAY_MAX_S, FANOUT, Announcer
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.wire.control import NodeAddress


def with_partners(count):
    peers = {str(number): PeerView(NodeAddress(str(number), 1)) for number in range(count)}
    return Announcer(peers, Random(1))


@pytest.mark.parametrize("partners", [8, 9, 40])
def test_a_span_costs_the_same_messages_with_any_number_of_partners(partners):
    announcer = with_partners(partners)
    told = []
    for chunk in range(20):
        announcer.add(1 << chunk, urgent=0)
        told += announcer.take_round((2 << chunk) - 1, 0.04, 0.01 * chunk)

    assert len(told) == 20 * FANOUT
    assert len({peer.address for peer, _ in told}) == partners
    assert sum(chunks for peer, chunks in told if peer is told[-1][0]) == (1 << 20) - 1


def test_an_urgent_chunk_goes_to_all_partners_with_the_delayed_ones():
    announcer = with_partners(FANOUT + 3)
    announcer.add(0b01, urgent=0)
    announcer.take_round(0b01, 1.0, 0.0)

    announcer.add(0b10, urgent=0b10)
    told = announcer.take_round(0b11, 1.0, 0.01)

    assert sorted(chunks for _, chunks in told) == [0b10] * FANOUT + [0b11] * 3
    assert announcer.wake_at_s() == math.inf


@pytest.mark.parametrize(("request_s", "delay_s"), [(0.02, 0.02), (5.0, DELAY_MAX_S)])
def test_the_last_partner_hears_sooner_on_a_fast_link_and_never_late(request_s, delay_s):
    announcer = with_partners(3 * FANOUT)
    announcer.add(1, urgent=0)
    times_s = []
    while announcer.wake_at_s() < math.inf:
        now_s = max(announcer.wake_at_s(), 0.0)
        times_s += [now_s] * len(announcer.take_round(1, request_s, now_s))

    assert len(times_s) == 3 * FANOUT
    assert times_s[-1] == pytest.approx(delay_s)
