"""Spans of chunks: their length, their choice, and how a download requests them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MIN_BYTES, chunks_in, range_mask
from swarmcache.engine.logic.node.events import (
    AnswerOriginal,
    KeepWaiting,
    PeerMessage,
    SendToPeer,
    SpanProgressed,
    UploadDelayed,
)
from swarmcache.engine.logic.node.torrenting.pickers import HEDGE_MIN_S
from swarmcache.engine.logic.node.torrenting.spans import (
    SPAN_MAX_BYTES,
    RateMeter,
    commit_interval_s,
    span_around,
    span_bytes,
    span_length,
)
from swarmcache.engine.net.chunk_connections import Timeout
from swarmcache.engine.wire.control import Have
from tests.support.engine.daemon.downloads import CHUNK_BYTES, WINDOW, fresh, right
from tests.support.engine.daemon.node_bench import LOWER, Bench, of, version


def offer(download, node, chunks):
    download.peer_has(node, list(chunks), b"".join(map(right, chunks)))


def with_spans(chunk_count, length, peers="a"):
    download = fresh(chunk_count, peers=peers)
    download.pace.span_length = length
    return download


@given(st.integers(1, 2**70), st.integers(1, 12), st.data())
def test_a_span_has_the_chosen_chunk_and_only_candidates(candidates, count_max, data):
    chunk = data.draw(st.sampled_from(chunks_in(candidates)))

    first, count = span_around(chunk, candidates, count_max)

    assert first <= chunk < first + count <= first + count_max
    assert not range_mask(first, count) & ~candidates
    assert count == count_max or not candidates >> (first + count) & 1


def test_spans_follow_the_link_and_the_size_of_the_torrent():
    def lengths(bytes_per_s, chunk_size_bytes=CHUNK_SIZE_MIN_BYTES):
        sizes_bytes = [span_bytes(bytes_per_s, 256 << 20, partners) for partners in (24, 9, 3)]
        return [span_length(size_bytes, chunk_size_bytes) for size_bytes in sizes_bytes]

    assert lengths(0) == lengths(10e6) == [1, 1, 1]
    assert lengths(125e6) == [1, 2, 16]
    assert lengths(12e9) == [SPAN_MAX_BYTES // CHUNK_SIZE_MIN_BYTES] * 3
    assert lengths(12e9, CHUNK_SIZE_MAX_BYTES) == [1, 1, 1]


def test_idle_time_does_not_lower_the_rate():
    meter = RateMeter()
    for start_s in (0.0, 100.0):
        meter.resume(start_s)
        meter.request_ended(1000, 0.0, start_s + 0.5)

    assert meter.bytes_per_s == 2000


def test_a_node_that_is_short_of_cpu_time_still_finds_a_fast_link():
    meter = RateMeter()
    for second in range(1, 30):
        meter.request_ended(10**6, 0.001, second)

    assert 0.9e9 < meter.bytes_per_s <= 1e9


def test_one_response_that_waited_in_the_socket_hardly_raises_the_rate():
    meter = RateMeter()
    for second, receive_s in enumerate([0.1] * 20 + [0.001], 1):
        meter.request_ended(10**6, receive_s, second)

    assert meter.bytes_per_s < 4e7


def test_a_few_preempted_responses_do_not_lower_the_rate():
    meter = RateMeter()
    for second, receive_s in enumerate([0.001] * 10 + [0.5] * 3, 1):
        meter.request_ended(10**6, receive_s, second)

    assert meter.bytes_per_s == 1e9


def test_a_file_arrives_in_whole_spans():
    download = with_spans(30, 8)
    offer(download, "a", range(30))

    requests = download.requests(0.0, WINDOW)
    for request in requests:
        download.chunk_arrived(request.chunk, "a", 0.001)
        download.check()

    assert sorted((each.chunk, each.count) for each in requests) == [
        (0, 8),
        (8, 8),
        (16, 8),
        (24, 6),
    ]
    assert download.complete
    assert download.from_peers_bytes == 29 * CHUNK_BYTES + 1


def test_a_failed_span_is_requested_again_except_for_what_was_read():
    download = with_spans(8, 8, "ab")
    offer(download, "a", range(8))
    (request,) = download.requests(0.0, WINDOW)
    offer(download, "b", range(8))
    download.chunks_read({0: right(0)})

    download.peer_failed(request.chunk, "a", 0.1)
    download.check()

    (again,) = download.requests(0.1, WINDOW)
    assert (again.address.node, again.chunk, again.count) == ("b", 1, 7)


def test_a_late_span_is_repeated_only_at_a_peer_that_serves_all_of_it():
    download = with_spans(8, 8, "abcd")
    offer(download, "a", range(8))
    download.requests(0.0, WINDOW)
    offer(download, "b", range(7))
    assert not download.requests(HEDGE_MIN_S, WINDOW)

    offer(download, "d", range(8))

    (hedge,) = download.requests(HEDGE_MIN_S, WINDOW)
    assert (hedge.address.node, hedge.chunk, hedge.count) == ("d", 0, 8)


def test_a_span_ends_where_an_older_copy_differs():
    download = with_spans(8, 8)
    download.span_picker.older = (
        tuple(bytes(32) if chunk == 3 else right(chunk) for chunk in range(8)),
    )
    offer(download, "a", range(8))

    requests = download.requests(0.0, WINDOW)

    assert sorted((each.chunk, each.count) for each in requests) == [(0, 3), (3, 1), (4, 4)]


def test_a_span_that_is_still_arriving_keeps_the_job_waiting():
    bench, file = Bench(), version()
    bench.begin(file)
    bench.meet(LOWER, file)

    for _ in range(10):
        bench.wait_until(bench.now_s + 4)
        bench.apply(SpanProgressed(file.version_id, LOWER.node))
    assert not of(AnswerOriginal, bench.seen)

    assert of(AnswerOriginal, bench.wait_until(bench.now_s + 5))


def test_bytes_from_a_peer_that_has_failed_are_no_progress():
    bench, file = Bench(), version()
    bench.begin(file)
    bench.meet(LOWER, file)

    bench.state.fetching(file.version_id).download.peers[LOWER.node].error = "too slow"
    bench.wait_until(bench.now_s + 4)
    bench.apply(SpanProgressed(file.version_id, LOWER.node))
    assert of(AnswerOriginal, bench.wait_until(bench.now_s + 1.1))


@pytest.mark.parametrize("error", ["", "too slow"])
def test_a_peer_that_waits_for_its_disk_keeps_the_job_waiting_unless_it_has_failed(error):
    bench, file = Bench(), version()
    bench.begin(file)
    bench.meet(LOWER, file)
    bench.state.fetching(file.version_id).download.peers[LOWER.node].error = error

    (sent,) = of(SendToPeer, bench.apply(UploadDelayed(file.version_id, LOWER.node)))
    assert sent == SendToPeer(LOWER.node, Have(file.version_id, [], b"", delayed=True))

    bench.wait_until(bench.now_s + 4)
    waits = of(KeepWaiting, bench.apply(PeerMessage(LOWER.node, sent.message)))
    assert waits == ([] if error else [KeepWaiting(file.version_id, LOWER)])
    assert bool(of(AnswerOriginal, bench.wait_until(bench.now_s + 4))) == bool(error)


def test_a_few_bytes_are_progress():
    reports = []
    timeout = Timeout(1000.0, 1000.0, lambda: reports.append(True))
    timeout.moved()
    assert not reports

    timeout.tick_s = 0.0
    timeout.moved()
    assert reports


def test_a_peer_that_has_failed_is_asked_for_single_chunks():
    download = with_spans(8, 8)
    offer(download, "a", range(8))
    download.requests(0.0, WINDOW)

    download.peer_failed(0, "a", 37.0)

    assert {each.count for each in download.requests(60.0, WINDOW)} == {1}


@pytest.mark.parametrize(("partners", "count"), [(2, 25), (9, 16)])
def test_a_large_torrent_shortens_the_spans_of_a_slower_peer_more(partners, count):
    download = with_spans(200, 1, peers="abcdefghi"[:partners])
    for chunk, node, elapsed_s in ((0, "a", 0.0001), (1, "b", 0.02)):
        offer(download, node, [chunk])
        download.requests(0.0, 1)
        download.chunk_arrived(chunk, node, elapsed_s)
    download.pace.span_length = 32
    offer(download, "b", range(8, 200))

    assert download.requests(1.0, 1)[0].count == count


def test_only_a_reader_that_could_fill_a_span_waits_longer_for_it():
    assert commit_interval_s(0.0) == commit_interval_s(125e6) == 0.05
    assert commit_interval_s(1.25e9) == 0.25
