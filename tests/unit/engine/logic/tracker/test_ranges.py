"""The length of a lease's range."""

from types import SimpleNamespace

import pytest

from swarmcache.chunks import ChunkLayout, full_mask
from swarmcache.engine.logic.tracker.ranges import choose_range, least_busy

MIB = 1 << 20


@pytest.mark.parametrize(
    ("file_server", "members", "expected_mib"),
    [("s3://store", "a", 200), ("s3://store", "ab", 50), ("nfs01:/export", "a", 50)],
)
def test_only_a_lone_reader_of_a_bucket_gets_long_ranges(file_server, members, expected_mib):
    layout = ChunkLayout(4096 * MIB, MIB)
    torrent = SimpleNamespace(
        file_server=file_server, members=members, layout=layout, pack_ends=0, span_bytes=0
    )

    chosen = choose_range(torrent, None, full_mask(4096), 100 * MIB, slots=8, downloads=1)

    assert chosen == (0, expected_mib)


@pytest.mark.parametrize(
    ("file_server", "expected_mib"), [("s3://store", 8), ("nfs01:/export", 16)]
)
def test_a_range_of_packs_is_shorter_at_a_bucket(file_server, expected_mib):
    layout, ends = ChunkLayout(1024 * MIB, MIB), full_mask(1024)
    torrent = SimpleNamespace(
        file_server=file_server, members="a", layout=layout, pack_ends=ends, span_bytes=0
    )
    reader = SimpleNamespace(file_workers=2)

    chosen = choose_range(torrent, reader, full_mask(512) << 512, 100 * MIB, slots=8, downloads=1)

    assert chosen == (512, expected_mib)


@pytest.mark.parametrize(
    ("file_server", "members", "expected_mib"),
    [("s3://store", "a", 24), ("s3://store", "ab", 21), ("nfs01:/export", "a", 21)],
)
def test_a_lone_reader_of_a_bucket_leaves_no_short_rest(file_server, members, expected_mib):
    layout = ChunkLayout(24 * MIB, MIB)
    torrent = SimpleNamespace(
        file_server=file_server, members=members, layout=layout, pack_ends=0, span_bytes=0
    )

    chosen = choose_range(torrent, None, full_mask(24), 100 * MIB, slots=8, downloads=14)

    assert chosen == (0, expected_mib)


# Who may pass the first node in a torrent's line of readers.


def node(leases, *, has_kept_up=True, rate=100.0):
    return SimpleNamespace(leases=range(leases), has_kept_up=has_kept_up, read_bytes_per_s=rate)


@pytest.mark.parametrize(
    ("line", "position"),
    [
        pytest.param([node(7, has_kept_up=False)], 0, id="a lone node"),
        pytest.param([node(1), node(1)], 0, id="equally busy"),
        pytest.param([node(3), node(1), node(0), node(0)], 2, id="the first with the fewest"),
        pytest.param([node(3), node(0, rate=0)], 1, id="one that has not read yet"),
        pytest.param([node(3), node(0, has_kept_up=False), node(2)], 2, id="a slow link"),
        pytest.param([node(3), node(0, rate=49), node(2, rate=50)], 2, id="a slow mount"),
    ],
)
def test_the_least_busy_node_that_is_not_slow_reads(line, position):
    assert least_busy(iter(line)) is line[position]
