"""Which inputs each job of a shared cache gets for itself."""

from itertools import repeat

from swarmcache.run.logic.private_copies import (
    PRIVATE_COPY_ENTRIES_MAX,
    PRIVATE_COPY_MAX_BYTES,
    fits_private_copy,
    smallest_that_fit,
)


def test_a_private_copy_is_within_both_limits():
    assert fits_private_copy([PRIVATE_COPY_MAX_BYTES]) and fits_private_copy(
        repeat(0, PRIVATE_COPY_ENTRIES_MAX)
    )
    assert not fits_private_copy([PRIVATE_COPY_MAX_BYTES, 1])
    assert not fits_private_copy(repeat(0))


def test_the_smallest_files_are_chosen_until_the_limit():
    half = PRIVATE_COPY_MAX_BYTES // 2

    assert smallest_that_fit({b"c": half + 1, b"a": half, b"b": half}) == {b"a", b"b"}
    assert smallest_that_fit({b"large": PRIVATE_COPY_MAX_BYTES + 1, b"small": 1}) == {b"small"}
