"""A download reuses the chunks of an older copy, but only those that match their digests."""

import os
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
from blake3 import blake3

from swarmcache.engine.daemon.transfers.local_chunks import Predecessors
from swarmcache.engine.logic.node.events import FetchChunk
from swarmcache.engine.wire.control import NodeAddress
from tests.support.directories.cached_trees import open_cache
from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, publish, write

__all__ = ["open_cache"]  # fixture

OLD, DATA = a_file(4 * CHUNK_BYTES)
NEW, _ = a_file(4 * CHUNK_BYTES, seed=2)


def middle_digests(data):
    """The digests of chunks 1 and 2."""
    chunks = [data[start : start + CHUNK_BYTES] for start in (CHUNK_BYTES, 2 * CHUNK_BYTES)]
    return b"".join(blake3(chunk).digest() for chunk in chunks)


def middle_span():
    """A request for chunks 1 and 2, in two sections."""
    span = (NEW.version_id, 1, 2 * CHUNK_BYTES, middle_digests(DATA))
    return FetchChunk(*span, NodeAddress("a:1", 2), 0, 5.0, 5.0, 0, CHUNK_BYTES)


def test_a_span_is_read_one_section_at_a_time(open_cache):
    cache = open_cache()
    publish(cache.disks.all[0], OLD, DATA)
    predecessors, partial = Predecessors(cache, NEW), cache.begin(NEW, CHUNK_BYTES)

    with closing(partial), mock.patch("os.pread", wraps=os.pread) as pread:
        assert predecessors.copy_span(OLD.version_id, middle_span(), partial)

    assert max(call.args[1] for call in pread.mock_calls) == CHUNK_BYTES


def test_each_section_from_an_older_copy_is_progress(open_cache):
    cache, on_progress = open_cache(), mock.Mock()
    publish(cache.disks.all[0], OLD, DATA)

    with closing(cache.begin(NEW, CHUNK_BYTES)) as partial:
        Predecessors(cache, NEW).copy_span(OLD.version_id, middle_span(), partial, on_progress)

    assert on_progress.call_count == 2


def test_a_span_comes_from_the_older_copy_that_has_its_digests(open_cache):
    cache = open_cache()
    other, other_data = a_file(4 * CHUNK_BYTES, seed=3)
    publish(cache.disks.all[0], OLD, DATA)
    publish(cache.disks.all[0], other, other_data)
    predecessors, partial = Predecessors(cache, NEW), cache.begin(NEW, CHUNK_BYTES)

    assert predecessors.holder(1, middle_digests(DATA)) == OLD.version_id
    assert predecessors.holder(1, middle_digests(other_data)) == other.version_id
    assert predecessors.holder(2, middle_digests(DATA)[32:]) == OLD.version_id
    assert predecessors.holder(0, middle_digests(DATA)) is None
    assert predecessors.copy_span(OLD.version_id, middle_span(), partial)

    write(partial, DATA, 0)
    write(partial, DATA, 3)
    assert Path(partial.publish([ME])[ME.uid]).read_bytes() == DATA


@pytest.mark.parametrize("offset", [CHUNK_BYTES, 3 * CHUNK_BYTES - 1])
def test_a_span_with_a_flipped_bit_is_not_reused(open_cache, offset):
    cache, corrupt = open_cache(), bytearray(DATA)
    corrupt[offset] ^= 1
    older = cache.begin(OLD, CHUNK_BYTES)
    write(older, DATA, 0)
    older.write_span(1, bytes(corrupt[CHUNK_BYTES:-CHUNK_BYTES]), middle_digests(DATA))
    write(older, DATA, 3)
    older.publish([ME])
    predecessors = Predecessors(cache, NEW)

    with closing(cache.begin(NEW, CHUNK_BYTES)) as partial:
        assert predecessors.holder(1, middle_digests(DATA)) == OLD.version_id
        assert not predecessors.copy_span(OLD.version_id, middle_span(), partial)
        assert not partial.has(1) and not partial.has(2)


def test_a_copy_that_is_gone_gives_no_span(open_cache):
    cache = open_cache()

    with closing(cache.begin(NEW, CHUNK_BYTES)) as partial:
        predecessors = Predecessors(cache, NEW)
        assert not predecessors.copy_span(OLD.version_id, middle_span(), partial)
