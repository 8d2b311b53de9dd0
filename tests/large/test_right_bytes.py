"""The long form of the test of right bytes: two users, real disks, and caches with a long past.

``tests/support/right_bytes/history.py`` states the rules.
``LARGE_BYTES_SEEDS=2000:2100`` selects other seeds.
"""

import os

import pytest

from tests.support.right_bytes.history import check_history
from tests.support.users import ANN, BEN

SEEDS = range(*map(int, os.environ.get("LARGE_BYTES_SEEDS", "1000:1010").split(":")))
STEPS = 40


@pytest.mark.box
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", SEEDS)
def test_two_users_get_right_bytes_through_a_long_history(root, seed):
    check_history(root.parent, seed, STEPS, [ANN, BEN], on_loop_disks=True)
