"""Chunks are hashed from pieces of any size, in any order."""

from itertools import pairwise
from random import Random

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES as CHUNK_BYTES
from swarmcache.chunks import ChunkLayout
from swarmcache.engine.daemon.sources.range_reader import ChunkHashes

DATA = Random(0).randbytes(4 * CHUNK_BYTES + 99)


@pytest.mark.parametrize("seed", range(20))
def test_each_digest_is_right_although_a_buffer_is_overwritten_once_it_is_returned(seed):
    rng = Random(seed)
    cuts = {rng.randrange(1, 17) * CHUNK_BYTES // 4 for _ in range(rng.randrange(20))}
    pieces = list(pairwise([0, *sorted(cuts), len(DATA)]))
    rng.shuffle(pieces)
    hashes, digests, returned = ChunkHashes(ChunkLayout(len(DATA), CHUNK_BYTES)), {}, 0

    for start, end in pieces:
        buffer = memoryview(bytearray(DATA[start:end]))
        hashed = hashes.add(start, buffer, buffer)
        digests |= hashed.digests
        for free in hashed.owners:
            free[:] = bytes(len(free))
            returned += 1

    chunks = [DATA[start : start + CHUNK_BYTES] for start in range(0, len(DATA), CHUNK_BYTES)]
    assert digests == {index: blake3(chunk).digest() for index, chunk in enumerate(chunks)}
    assert returned == len(pieces)
