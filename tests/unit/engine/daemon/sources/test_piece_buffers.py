"""The memory that idle buffers keep is bounded."""

import pytest

from swarmcache.engine.daemon.sources.piece_buffers import (
    IDLE_MAX_BYTES,
    drop_idle_buffers,
    give_back_buffer,
    take_buffer,
)

PIECE_BYTES = 1 << 20


@pytest.mark.parametrize("further_requests", [0, 3])
def test_idle_buffers_are_kept_only_up_to_the_limit(further_requests):
    first = [take_buffer(PIECE_BYTES) for _ in range(2 * IDLE_MAX_BYTES // PIECE_BYTES)]
    for buffer in first:
        give_back_buffer(buffer, further_requests)

    second = [take_buffer(PIECE_BYTES) for _ in first]
    drop_idle_buffers()

    reused = set(map(id, first)) & set(map(id, second))
    assert len(reused) == IDLE_MAX_BYTES // len(first[0]) + further_requests
