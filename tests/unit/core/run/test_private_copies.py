"""Which inputs each job of a shared cache gets for itself."""

from itertools import repeat

from swarmcache.core.run.private_copies import SMALL_ENTRIES_MAX, SMALL_MAX_BYTES, is_small


def test_a_small_input_is_within_both_limits():
    assert is_small([SMALL_MAX_BYTES]) and is_small(repeat(0, SMALL_ENTRIES_MAX))
    assert not is_small([SMALL_MAX_BYTES, 1])
    assert not is_small(repeat(0))
