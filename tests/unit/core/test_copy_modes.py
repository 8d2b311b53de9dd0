"""The permission bits of copies."""

import pytest

from swarmcache.core.copy_modes import UNKNOWN, CopyModes, source_mode

CACHES = [CopyModes(), CopyModes(like_source=True), CopyModes(like_source=True, editable=True)]


@pytest.mark.parametrize(
    ("original", "in_each_cache"),
    [
        (0o600, [0o444, 0o400, 0o600]),
        (0o660, [0o444, 0o440, 0o660]),
        (0o444, [0o444, 0o444, 0o644]),
        (0o000, [0o444, 0o400, 0o600]),
        (0o050, [0o555, 0o550, 0o750]),
        (0o6755, [0o555, 0o555, 0o755]),
    ],
)
def test_only_the_copies_of_a_job_follow_their_originals(original, in_each_cache):
    executable = bool(original & 0o111)

    assert [modes.of(executable, source_mode(original)) for modes in CACHES] == in_each_cache


def test_a_scan_without_modes_gives_readable_copies():
    assert [modes.of(False, UNKNOWN) for modes in CACHES] == [0o444, 0o444, 0o644]
