"""The estimate of the time that a transfer still needs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.terminal.tally import time_left_s, work_bytes


@given(size_bytes=st.integers(0, 1 << 40), done=st.integers(1, 10**6), left=st.integers(1, 10**6))
def test_the_estimate_is_exact_for_files_of_one_size(size_bytes, done, left):
    recent, remaining = (work_bytes(count * size_bytes, count) for count in (done, left))

    assert time_left_s(recent, 30.0, remaining) == pytest.approx(30.0 * left / done)


def test_a_million_small_files_take_time_after_the_large_ones():
    large, small = work_bytes(30 << 30, 3), work_bytes(200 * 10**6, 10**6)

    assert 60 < time_left_s(large, 30.0, small) < 600


@pytest.mark.parametrize(("recent_bytes", "left_bytes"), [(0, 9), (-5, 9), (900, 0), (900, -1)])
def test_a_stalled_or_finished_transfer_has_no_estimate(recent_bytes, left_bytes):
    assert time_left_s(recent_bytes, 30.0, left_bytes) is None
