"""The sizes of reads, and the bounds on what a range has at the server and in memory."""

from random import Random

import pytest

from swarmcache.engine.logic.further_requests import (
    REQUEST_BYTES,
    SLOW_KEPT_S,
    FurtherRequests,
    further_request_count,
)
from swarmcache.engine.logic.read_sizes import (
    PIECE_MIN_BYTES,
    BucketWindow,
    RangePlan,
    ReadWindow,
    ServerReads,
    SpareMemory,
)

MIB = 1 << 20


@pytest.mark.parametrize("latency_s", [0.0005, 0.02, 0.3])
@pytest.mark.parametrize("rate_bytes_per_s", [3e6, 25e6, 1e9])
def test_the_window_fills_the_link_and_keeps_the_queue_short(latency_s, rate_bytes_per_s):
    limit_bytes = 16 * MIB
    for start_bytes in (PIECE_MIN_BYTES, limit_bytes):
        window = ReadWindow(16)
        window.size_bytes = start_bytes
        for _ in range(20):
            elapsed_s = max(latency_s, window.size_bytes / rate_bytes_per_s)
            window.update(window.size_bytes, elapsed_s, latency_s)

        assert min(rate_bytes_per_s * latency_s, limit_bytes) <= window.size_bytes <= limit_bytes
        assert window.size_bytes / rate_bytes_per_s < latency_s + 0.13


@pytest.mark.parametrize(
    ("window_mib", "mib_takes_s", "piece_mib"),
    [(32, 0.001, 4), (32, 0.005, 2), (32, 0.01, 1), (16, 0.001, 2), (8, 0.001, 1), (2, 0.001, 0.5)],
)
def test_a_piece_is_long_only_if_a_stream_is_fast_and_the_window_large(
    window_mib, mib_takes_s, piece_mib
):
    window = ReadWindow(32, ServerReads())
    window.size_bytes = window_mib * MIB

    window.note_call(MIB, mib_takes_s, now_s=5.0)

    assert window.piece_bytes == piece_mib * MIB


def test_pieces_are_longer_while_the_node_reads_several_ranges():
    window = ReadWindow(32, ServerReads())
    window.size_bytes = 32 * MIB
    window.note_call(MIB, 0.001, now_s=5.0)

    plans = [RangePlan(0, 99 * MIB, window, SpareMemory(0)) for _ in range(2)]
    assert plans[0].begin().size_bytes == 8 * MIB

    plans[1].close()
    assert plans[0].begin().size_bytes == 4 * MIB


def test_a_range_fills_its_window_and_goes_on_if_that_is_smaller_than_a_piece(monkeypatch):
    monkeypatch.setattr(ReadWindow, "piece_bytes", MIB)
    for window_bytes, calls in ((4 * MIB, 4), (PIECE_MIN_BYTES, 1)):
        window = ReadWindow(32)
        window.size_bytes = window_bytes
        plan = RangePlan(0, 99 * MIB, window, SpareMemory(0))

        assert len(list(iter(plan.begin, None))) == calls


def test_a_call_that_waited_shortens_the_pieces_only_when_the_fast_ones_are_long_past():
    window = ReadWindow(32, ServerReads())
    window.size_bytes = 32 * MIB
    window.note_call(MIB, 0.001, now_s=5.0)

    window.note_call(MIB, 0.1, now_s=6.5)
    assert window.piece_bytes == 4 * MIB

    window.note_call(MIB, 0.1, now_s=7.0)
    assert window.piece_bytes == MIB


@pytest.mark.parametrize("seed", range(40))
def test_pieces_cover_the_range_within_the_limits_of_the_server_and_the_memory(seed):
    rng = Random(seed)
    streams_max, spare_count = rng.choice([1, 3, 32, 64]), rng.choice([0, 2, 64])
    offset = rng.randrange(100) * PIECE_MIN_BYTES
    end = offset + rng.randrange(1, 300 * MIB)
    spare = SpareMemory(spare_count)
    plan = RangePlan(offset, end, ReadWindow(streams_max, ServerReads()), spare)
    at_server, arrived, now_s = [], [], 0.0

    while not plan.is_finished:
        while piece := plan.begin():
            assert piece.offset == offset and offset % PIECE_MIN_BYTES == 0
            offset += piece.size_bytes
            at_server.append(piece)

        plan.check()
        assert len(at_server) <= streams_max
        assert sum(piece.size_bytes for piece in at_server) <= streams_max * MIB
        memory_bytes = sum(piece.size_bytes for piece in at_server + arrived)
        assert memory_bytes <= streams_max * MIB + spare_count * MIB

        now_s += 0.01
        if at_server and (not arrived or rng.random() < 0.6):
            arrived.append(at_server.pop(rng.randrange(len(at_server))))
            plan.read(arrived[-1], rng.choices([0.001, 0.02, 0.5], [30, 5, 1])[0], now_s)
        else:
            plan.finish(arrived.pop(rng.randrange(len(arrived))))

    assert offset == end
    assert sum(spare.take(1) for _ in range(spare_count + 1)) == spare_count


@pytest.mark.parametrize(
    ("streams_max", "has_memory", "ranges", "pieces_mib"),
    [
        (32, True, 1, [8] * 16),
        (32, True, 2, [8] * 8),
        (32, True, 8, [8] * 4),
        (32, False, 1, [8] * 4),
        (3, False, 1, [2]),
    ],
)
def test_an_object_gets_long_pieces_at_any_delay_within_the_nodes_memory(
    streams_max, has_memory, ranges, pieces_mib
):
    server = ServerReads() if has_memory else None
    windows = [BucketWindow(streams_max, server) for _ in range(ranges)]
    plans = [RangePlan(0, 1 << 30, window, SpareMemory(0)) for window in windows]
    plan, first = plans[0], plans[0].begin()
    plan.read(first, 30.0, 0.0)
    plan.finish(first)

    assert [piece.size_bytes >> 20 for piece in iter(plan.begin, None)] == pieces_mib
    plan.check()


@pytest.mark.parametrize(("limit_gib", "count"), [(1, 0), (3.9, 0), (4, 8), (24, 48), (512, 48)])
def test_further_requests_take_a_32nd_of_the_memory_at_most(limit_gib, count):
    limit_bytes = int(limit_gib * 1024 * MIB)

    assert further_request_count(limit_bytes) == count
    assert count * REQUEST_BYTES <= limit_bytes / 32


@pytest.mark.parametrize(
    ("kind", "call_s", "size_bytes", "is_taken"),
    [
        (BucketWindow, 0.13, 8 * MIB, True),
        (BucketWindow, None, 8 * MIB, False),
        (BucketWindow, 1.5, 8 * MIB, False),
        (BucketWindow, 0.13, MIB, False),
        (ReadWindow, 0.13, 8 * MIB, False),
    ],
)
def test_only_long_pieces_of_a_quick_bucket_get_further_requests(
    kind, call_s, size_bytes, is_taken
):
    further = [FurtherRequests(1)] if kind is BucketWindow else []
    window = kind(32, ServerReads(), *further)
    if call_s is not None:
        window.note_call(8 * MIB, call_s, 0.0)

    assert window.take_further(size_bytes) == is_taken


@pytest.mark.parametrize(("later_s", "count"), [(SLOW_KEPT_S - 1, 7), (SLOW_KEPT_S + 1, 10)])
def test_each_recent_slow_call_takes_a_further_request_away(later_s, count):
    window = BucketWindow(32, ServerReads(), FurtherRequests(10))
    for _ in range(3):
        window.note_call(8 * MIB, 2.0, 100.0)

    window.note_call(8 * MIB, 0.1, 100.0 + later_s)

    assert sum(window.take_further(8 * MIB) for _ in range(11)) == count


@pytest.mark.parametrize("seed", range(20))
def test_the_ranges_of_a_node_share_its_further_requests_and_return_them(seed):
    rng, server, further = Random(seed), ServerReads(), FurtherRequests(10)
    ends = [rng.randrange(400, 800) * MIB for _ in range(rng.randint(1, 4))]
    windows = [BucketWindow(32, server, further) for _ in ends]
    plans = [RangePlan(0, *each, SpareMemory(0)) for each in zip(ends, windows, strict=True)]
    begun_bytes = dict.fromkeys(plans, 0)
    at_server, arrived, most = [], [], 0

    while not all(plan.is_finished for plan in plans):
        for plan in plans:
            for piece in iter(plan.begin, None):
                assert piece.offset == begun_bytes[plan]
                begun_bytes[plan] += piece.size_bytes
                at_server.append((plan, piece))
            plan.check()
        beyond_windows = sum(not piece.own_bytes for _, piece in at_server + arrived)
        most = max(most, beyond_windows)

        if at_server and (not arrived or rng.random() < 0.5):
            plan, piece = at_server.pop(rng.randrange(len(at_server)))
            plan.read(piece, 0.1, 0.0)
            arrived.append((plan, piece))
        else:
            plan, piece = arrived.pop(rng.randrange(len(arrived)))
            plan.finish(piece)
        if rng.random() < 0.002:  # its lease ends
            plan.close()
            ends[plans.index(plan)] = begun_bytes[plan]
            at_server, arrived = (
                [e for e in it if e[0] is not plan] for it in (at_server, arrived)
            )

    assert list(begun_bytes.values()) == ends
    assert most == 10
    assert sum(further.take() for _ in range(11)) == 10
