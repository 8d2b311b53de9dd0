"""Writes to a partial file reach exactly its absent chunks."""

import os
from itertools import combinations

import pytest
from blake3 import blake3

from swarmcache.errors import LocalError
from tests.support.disk_helpers import CHUNK_BYTES, a_file, write

VERSION, DATA = a_file(3 * CHUNK_BYTES)
BOUNDS = [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES - 1, 2 * CHUNK_BYTES + 1, len(DATA)]


@pytest.mark.parametrize("present", [(), (0,), (1,), (2,), (0, 1), (0, 2), (1, 2)], ids=str)
def test_a_piece_is_written_everywhere_but_in_present_chunks(cache, present):
    partial = cache.downloads.begin(VERSION, CHUNK_BYTES)
    expected = bytearray(len(DATA))
    for chunk in present:
        write(partial, DATA, chunk)

    for seed, (start, stop) in enumerate(combinations(BOUNDS, 2)):
        _, piece = a_file(stop - start, seed=seed)
        partial.write_piece(start, piece)

        expected[start:stop] = piece
        for chunk in present:
            place = slice(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES)
            expected[place] = DATA[place]
        assert os.pread(partial.file.fd, len(DATA), 0) == expected


def test_a_closed_file_takes_neither_a_piece_nor_a_commit(cache):
    partial = cache.downloads.begin(VERSION, CHUNK_BYTES)
    partial.close()

    with pytest.raises(LocalError, match="no longer open"):
        partial.write_piece(0, DATA)
    with pytest.raises(LocalError, match="no longer open"):
        partial.commit_chunk(0, blake3(DATA[:CHUNK_BYTES]).digest())
