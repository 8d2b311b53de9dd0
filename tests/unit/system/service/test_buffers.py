"""Buffers whose memory is used again."""

import os
import random
import resource

import pytest

from swarmcache.system.service.buffers import (
    SPARE_MAX_BYTES,
    Mappings,
    new_shared_memory,
    private_buffer,
    shared_place,
)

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
    third = mappings.lend(MIB // 2)
    assert (bytes(third[:3]), len(third)) == (b"old", MIB // 2)


def test_a_small_buffer_does_not_keep_the_pages_of_a_large_one():
    mappings = Mappings()
    other, large = mappings.lend(1), mappings.lend(8 * MIB)
    large[:] = bytes(8 * MIB)
    fd, _ = shared_place(large)
    del large

    small = mappings.lend(MIB)

    assert shared_place(small)[0] == fd != shared_place(other)[0]
    assert 512 * os.fstat(fd).st_blocks == MIB


def test_any_part_of_a_buffer_can_be_reached_through_its_descriptor():
    part = Mappings().lend(MIB)[5000:][7:10]
    fd, offset = shared_place(part)

    os.pwrite(fd, b"new", offset)

    assert (bytes(part), offset) == (b"new", 5007)
    assert shared_place(private_buffer(MIB)) is None


@pytest.mark.parametrize("size_bytes", [0, 2 * MIB])
def test_a_process_that_is_given_shared_memory_cannot_resize_it(size_bytes):
    with open(new_shared_memory(MIB), "r+b") as memory, pytest.raises(PermissionError):
        memory.truncate(size_bytes)


def test_buffers_leave_most_descriptors_to_others_and_return_theirs(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (160, 160))
    mappings, before = Mappings(), len(os.listdir("/proc/self/fd"))

    held = [mappings.lend(1000) for _ in range(30)]

    assert sum(shared_place(view) is not None for view in held) == 10
    del held
    assert len(os.listdir("/proc/self/fd")) <= before


def test_buffers_never_overlap_and_spare_memory_is_bounded_and_released():
    mappings, chance, held = Mappings(), random.Random(1), {}
    for number in range(200):
        held[number] = mappings.lend(chance.randrange(1, 4 * MIB))
        held[number][0] = held[number][-1] = number
        if chance.random() < 0.5:
            del held[chance.choice(sorted(held))]
    assert all(view[0] == view[-1] == number for number, view in held.items())

    spare_bytes = []
    while held:
        held.popitem()
        spare_bytes.append(mappings.spare_bytes)
    assert SPARE_MAX_BYTES / 2 < max(spare_bytes) <= mappings.spare_max_bytes
    assert spare_bytes[-1] == 0
