"""Which inputs and mounted files each job of a shared cache gets for itself."""

from itertools import repeat

import pytest

from swarmcache.run.logic.private_copies import (
    DUPLICATES_MAX_BYTES,
    PRIVATE_COPY_ENTRIES_MAX,
    PRIVATE_COPY_MAX_BYTES,
    duplicable,
    fits_private_copy,
    lacks_write,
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


@pytest.mark.parametrize(
    ("copy", "original", "expected"),
    [
        (0o444, 0o644, True),
        (0o555, 0o555, False),
        (0o640, 0o640, False),
        (0o644, 0o444, False),
    ],
)
def test_only_a_copy_without_its_originals_write_permission_needs_one(copy, original, expected):
    assert lacks_write(copy, original) == expected


def test_a_template_comes_before_the_smaller_files_of_a_dataset_and_the_room_is_kept():
    dataset = {b"/data/%d" % number: 100 for number in range(3000)}

    chosen = duplicable({**dataset, b"/job/template": 50_000, b"/job/model": 2 << 20})

    assert chosen - dataset.keys() == {b"/job/template"}
    assert 1000 < len(chosen) <= DUPLICATES_MAX_BYTES // 4096
