"""The depth of request pipelines."""

import heapq

import pytest

from tests.support.engine.daemon.downloads import WINDOW, announce, fresh

CHUNKS = 600


def transfer(round_trip_s, chunk_s):
    """Download from one peer over a link that carries a chunk in ``chunk_s``.

    Returns the link's utilisation and the most requests in flight.
    """
    download = fresh(CHUNKS, peers="a")
    announce(download, "a", *range(CHUNKS))
    arrivals, now_s, free_s, most = [], 0.0, 0.0, 0
    while not download.complete:
        for request in download.requests(now_s, WINDOW):
            free_s = max(free_s, now_s + round_trip_s) + chunk_s
            heapq.heappush(arrivals, (free_s, request.chunk))
        most = max(most, len(arrivals))
        now_s, chunk = heapq.heappop(arrivals)
        download.chunk_arrived(chunk, "a", now_s, round_trip_s)
    download.check()
    return CHUNKS * chunk_s / now_s, most


@pytest.mark.parametrize("chunks_per_round_trip", [1, 5, 20])
def test_requests_in_flight_follow_the_bandwidth_delay_product(chunks_per_round_trip):
    utilisation, most = transfer(chunks_per_round_trip * 0.001, 0.001)

    assert utilisation > 0.85
    assert most <= 2 * chunks_per_round_trip + 3 * WINDOW


def test_a_negligible_round_trip_is_not_pipelined():
    assert transfer(0.0002, 0.01)[1] == WINDOW


@pytest.mark.parametrize("end", ["peer_busy", "peer_failed", "chunk_corrupt"])
def test_a_pipeline_is_not_refilled_after_a_refusal_or_failure(end):
    download = fresh(CHUNKS, peers="a")
    announce(download, "a", *range(CHUNKS))
    download.chunk_arrived(download.requests(0.0, 1)[0].chunk, "a", 0.01, 0.01)
    first, *pipelined = download.requests(0.01, 1)

    getattr(download, end)(first.chunk, "a", 0.02)

    assert pipelined
    assert download.requests(0.02, 0) == []
