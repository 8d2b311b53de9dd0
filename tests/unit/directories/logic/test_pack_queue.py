"""How many packs a request has under way."""

import pytest

from swarmcache.directories.logic.pack_queue import PackBudget
from swarmcache.engine.wire.snapshot import PACK_MAX_BYTES


@pytest.mark.parametrize("size_bytes", [1, PACK_MAX_BYTES])
def test_packs_begin_in_groups_and_most_of_the_limit_stays_in_use(size_bytes):
    budget, held = PackBudget(), []
    while budget.take(size_bytes, held):
        held.append(size_bytes)

    most = max(count for count in range(len(held)) if budget.is_time_to_refill(held[:count]))

    assert len(held) / 2 < most <= len(held) - 2
