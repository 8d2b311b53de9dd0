"""The quick form of the test of right bytes.

``tests/support/right_bytes/history.py`` states the rules.
``BYTES_SEEDS=100:400`` selects other seeds.
"""

import os

import pytest

from tests.support.right_bytes.history import check_history
from tests.support.users import ANN, BEN

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("BYTES_SEEDS", "0:9").split(":")))
STEPS = 4


def smoke_if_first(seed):
    return pytest.param(seed, marks=() if seed else pytest.mark.smoke)


@pytest.mark.parametrize("seed", [smoke_if_first(seed) for seed in SEEDS if seed % 3 == 0])
def test_one_user_gets_right_bytes(root, seed):
    check_history(root.parent, seed, STEPS, [None])


@pytest.mark.as_root
@pytest.mark.parametrize("seed", [seed for seed in SEEDS if seed % 3 == 1])
def test_two_users_get_right_bytes(root, seed):
    check_history(root.parent, seed, STEPS, [ANN, BEN])


@pytest.mark.box
@pytest.mark.parametrize("seed", [seed for seed in SEEDS if seed % 3 == 2])
def test_two_users_get_right_bytes_from_disks_on_which_writes_fail(root, seed):
    check_history(root.parent, seed, STEPS, [ANN, BEN], on_loop_disks=True)
