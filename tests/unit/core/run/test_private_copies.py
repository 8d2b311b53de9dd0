"""Which inputs each job of a shared cache gets for itself."""

from itertools import repeat

from swarmcache.core.run.private_copies import (
    PRIVATE_COPY_ENTRIES_MAX,
    PRIVATE_COPY_MAX_BYTES,
    fits_private_copy,
)


def test_a_private_copy_is_within_both_limits():
    assert fits_private_copy([PRIVATE_COPY_MAX_BYTES]) and fits_private_copy(
        repeat(0, PRIVATE_COPY_ENTRIES_MAX)
    )
    assert not fits_private_copy([PRIVATE_COPY_MAX_BYTES, 1])
    assert not fits_private_copy(repeat(0))
