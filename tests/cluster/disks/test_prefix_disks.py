"""A bucket's prefix in a cache with two disks."""

import os
from contextlib import ExitStack

import pytest

from swarmcache import Client
from tests.support.inputs.buckets import content, server, store
from tests.support.loop_disks import loop_disk
from tests.support.store.real_disks import MIB, Setting

__all__ = ["server"]  # fixture

pytestmark = [pytest.mark.box, pytest.mark.slow]


def test_a_prefix_may_be_larger_than_each_disk(tmp_path, server):
    """A long listing is given up once it exceeds the cache, whose size is that of all disks."""
    large = {f"large{number}": os.urandom(8 * MIB) for number in range(4)}
    objects = large | {"small": b"on the second page"}
    store(server, "spread/", objects)
    server.page_size = len(large)

    with ExitStack() as stack:
        disks = [stack.enter_context(loop_disk(tmp_path, "ext4", 32)) for _ in range(2)]
        assert all(disk.capacity_bytes < sum(map(len, large.values())) for disk in disks)
        site = Setting(tmp_path, disks, stack)
        limits = ("SWARMCACHE_CACHE__MIN_FREE=0%", "SWARMCACHE_CACHE__MAX_USAGE=100%")
        client = stack.enter_context(Client(site.node("a", site.roots, *limits).socket))
        for name in large:  # singly, they go to both disks
            client.get(server.url(f"spread/{name}"))

        assert content(client.get(server.url("spread/"))) == objects

    assert server.bytes_sent() == sum(map(len, objects.values()))
