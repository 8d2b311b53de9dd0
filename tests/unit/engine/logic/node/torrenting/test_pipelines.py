"""The depth of request pipelines."""

from __future__ import annotations

import heapq
from collections import Counter

import pytest

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, FileVersion
from swarmcache.engine.config.schema import TransferSettings
from swarmcache.engine.logic.node.events import (
    ChunkArrived,
    ChunksRecovered,
    FetchChunk,
    SpaceReserved,
)
from swarmcache.engine.logic.node.torrenting.pipelines import PIPELINES_MAX
from swarmcache.engine.wire.control import Have, NodeAddress
from tests.support.engine.daemon.downloads import WINDOW, announce, fresh
from tests.support.engine.daemon.node_bench import (
    CHUNK_BYTES,
    HIGHER,
    Bench,
    digest,
    have,
    of,
    version,
)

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


# The limits on concurrent chunk requests.


def test_requests_in_flight_are_limited_over_all_downloads_and_none_starves() -> None:
    bench = Bench()
    files = [version(f"file {number}", chunks=20) for number in range(PIPELINES_MAX + 4)]
    peers = [NodeAddress(f"n{number}:1", 2) for number in range(3)]
    for number, file in enumerate(files):
        bench.begin(file, number + 1)
    for peer in peers:
        bench.meet(peer, *files)
    bench.seen.clear()
    for file in files:
        for peer in peers:
            bench.from_peer(peer, have(file, *range(20)))

    flying = of(FetchChunk, bench.seen)
    assert len(flying) == PIPELINES_MAX
    done: Counter[bytes] = Counter()
    while flying:
        fetch = flying.pop(0)
        done[fetch.version_id] += 1
        arrived = ChunkArrived(fetch.version_id, fetch.chunk, fetch.address.node)
        flying += of(FetchChunk, bench.apply(arrived))
        assert len(flying) <= PIPELINES_MAX

    assert done == Counter({file.version_id: 20 for file in files})


def test_the_buffers_fit_a_full_window_of_the_largest_chunks() -> None:
    uploads_max = TransferSettings().uploads_max
    chunks = 2 * uploads_max
    file = FileVersion(b"/nfs/large", chunks * CHUNK_SIZE_MAX_BYTES, 1)
    bench = Bench(buffers_bytes_max=TransferSettings().buffers_max_bytes)
    bench.want(file)
    bench.apply(SpaceReserved(file.version_id, CHUNK_SIZE_MAX_BYTES))
    bench.apply(ChunksRecovered(file.version_id, {}))
    bench.meet(HIGHER, file)
    digests = b"".join(digest(chunk) for chunk in range(chunks))
    bench.from_peer(HIGHER, Have(file.version_id, list(range(chunks)), digests))

    assert len(of(FetchChunk, bench.seen)) == uploads_max


def test_pipelined_requests_need_no_further_buffers() -> None:
    bench = Bench(buffers_bytes_max=2 * CHUNK_BYTES)
    file = version(chunks=40)
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, have(file, *range(40)))
    flying = of(FetchChunk, bench.seen)
    most = 0
    while flying:
        fetch = flying.pop(0)
        bench.now_s += 0.001
        arrived = ChunkArrived(file.version_id, fetch.chunk, HIGHER.node, turnaround_s=0.005)
        flying += of(FetchChunk, bench.apply(arrived))
        most = max(most, len(flying))
        assert len({fetch.pipeline for fetch in flying}) <= 2

    assert most > 8


def test_bytes_in_flight_are_limited_over_all_downloads() -> None:
    bench = Bench(buffers_bytes_max=5 * CHUNK_BYTES + 1)
    file, other = version(chunks=9), version("other", chunks=9)
    bench.begin(file)
    bench.begin(other, 2)
    bench.meet(HIGHER, file, other)
    bench.from_peer(HIGHER, have(file, *range(9)), have(other, *range(9)))

    flying = of(FetchChunk, bench.seen)
    assert sum(fetch.length_bytes for fetch in flying) == 5 * CHUNK_BYTES
    total = len(flying)
    while flying:
        fetch = flying.pop(0)
        arrived = ChunkArrived(fetch.version_id, fetch.chunk, HIGHER.node)
        new = of(FetchChunk, bench.apply(arrived))
        total += len(new)
        flying += new
        assert sum(fetch.length_bytes for fetch in flying) <= 5 * CHUNK_BYTES

    assert total == 18
