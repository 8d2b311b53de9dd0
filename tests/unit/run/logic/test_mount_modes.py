"""Which mounted files get a duplicate with the original's mode."""

import pytest

from swarmcache.run.logic.mount_modes import DUPLICATES_MAX_BYTES, duplicable, lacks_write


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
