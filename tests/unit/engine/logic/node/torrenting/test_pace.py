"""Which peers are asked for long spans."""

import pytest

from swarmcache.chunks import ChunkLayout
from swarmcache.engine.logic.node.torrenting.pace import Pace
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.logic.node.torrenting.spans import PeerRates
from swarmcache.engine.wire.control import NodeAddress

MIB = 1 << 20
PEER = PeerView(NodeAddress("a", 1), source=True)


def pace_of(rates, *, link_bytes_per_s=12e9, downloads=16):
    """The pace of a file of 640 chunks of 1 MiB, with seven partners and buffers of 16 MiB."""
    pace = Pace(ChunkLayout(640 * MIB, MIB), rates, of_packs=False)
    pace.count_partners(7)
    pace.set_rate(link_bytes_per_s, downloads, 16 * MIB)
    return pace


def after_a_span_of(request_s, receive_s=0.0):
    rates = PeerRates()
    pace_of(rates).measure("a", 16, 16 * MIB, request_s, receive_s, 0.0)
    return rates


@pytest.mark.parametrize(("request_s", "length"), [(0.005, 128), (0.04, 32), (0.15, 16), (9, 16)])
def test_a_long_span_follows_the_peers_rate_in_another_download(request_s, length):
    pace = pace_of(after_a_span_of(request_s))

    assert pace.span_length_of(PEER) == length
    assert pace.buffer_bytes == 16 * MIB


def test_the_nodes_own_hashing_and_writing_do_not_shorten_a_long_span():
    assert pace_of(after_a_span_of(0.08, receive_s=0.02)).span_length_of(PEER) == 64
    assert pace_of(after_a_span_of(0.08, receive_s=0.075)).span_length_of(PEER) == 16


def test_a_response_that_has_waited_in_the_socket_does_not_make_a_slow_peer_seem_fast():
    assert pace_of(after_a_span_of(0.3, receive_s=0.001)).span_length_of(PEER) == 16


def test_a_span_from_an_unknown_or_failed_peer_fits_a_buffer():
    rates = after_a_span_of(0.005)
    pace_of(rates).forget_rate("a")

    assert pace_of(rates).span_length_of(PEER) == pace_of(PeerRates()).span_length_of(PEER) == 16


def test_a_span_of_a_group_fits_a_buffer():
    pace = pace_of(None)
    pace.measure("a", 16, 16 * MIB, 0.005, 0.0, 0.0)

    assert (pace.span_length_of(PEER), pace.span_max_bytes) == (16, 16 * MIB)


def test_spans_are_short_for_a_single_file_and_on_a_slow_link():
    rates = after_a_span_of(0.005)

    assert pace_of(rates, downloads=1).span_length_of(PEER) == 8
    assert pace_of(rates, link_bytes_per_s=25e6).span_length_of(PEER) == 1
