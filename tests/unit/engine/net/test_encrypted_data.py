"""The data of a response, received into buffers that end anywhere."""

import io
import random

import pytest

from swarmcache.engine.net.encrypted_data import BLOCK_BYTES, EncryptedData, send_encrypted
from swarmcache.engine.wire.noise import CipherState
from swarmcache.engine.wire.records import RECORD_BYTES, Records


def records():
    return Records(CipherState(bytes(32)), CipherState(bytes(32)))


@pytest.mark.parametrize("seed", range(60))
def test_any_buffers_get_the_data_and_leave_nothing_on_the_wire(seed):
    draw = random.Random(seed)
    edges = [max(0, n * RECORD_BYTES + step) for n in range(12) for step in (-1, 0, 0, 1)]
    assert max(edges) > 2 * BLOCK_BYTES
    *cuts, size = sorted(draw.choices(edges, k=draw.randint(1, 5)))
    data, wire = memoryview(draw.randbytes(size)), io.BytesIO()
    send_encrypted(records(), size, lambda at, part: data[at : at + len(part)], wire.write)
    wire.seek(0)

    received, response = memoryview(bytearray(size)), EncryptedData(records(), size)
    for start, end in zip([0, *cuts], [*cuts, size], strict=True):
        response.fill(received[start:end], wire.readinto)

    assert received == data
    assert wire.read() == b""
