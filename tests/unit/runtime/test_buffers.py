"""Buffers whose memory is used again."""

import random

from swarmcache.runtime.buffers import SPARE_MAX_BYTES, Mappings

MIB = 1 << 20


def test_memory_is_used_again_only_after_its_last_view_has_gone():
    mappings = Mappings()
    first = mappings.lend(MIB)
    first[:3] = b"old"
    part = first[:3]
    del first

    second = mappings.lend(MIB)
    assert (bytes(second[:3]), bytes(part)) == (bytes(3), b"old")

    del part
    third = mappings.lend(2 * MIB + 1)
    third[-1] = 1
    assert (bytes(third[:3]), len(third)) == (b"old", 2 * MIB + 1)


def test_buffers_never_overlap_and_spare_memory_is_bounded_and_released():
    mappings, chance, held = Mappings(), random.Random(1), {}
    for number in range(60):
        held[number] = mappings.lend(chance.randrange(1, 4 * MIB))
        held[number][0] = held[number][-1] = number
        if chance.random() < 0.5:
            del held[chance.choice(sorted(held))]
    assert all(view[0] == view[-1] == number for number, view in held.items())

    spare_bytes = []
    while held:
        held.popitem()
        spare_bytes.append(mappings.spare_bytes)
    assert SPARE_MAX_BYTES / 2 < max(spare_bytes) <= SPARE_MAX_BYTES
    assert spare_bytes[-1] == 0
