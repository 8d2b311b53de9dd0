"""Who may pass the first node in a torrent's line of readers."""

from types import SimpleNamespace

import pytest

from swarmcache.engine.logic.tracker.reader_choice import least_busy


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
