"""The driver of groups of packs hands over each pack once, with its own bytes and digest."""

import asyncio
from itertools import combinations
from random import Random

import pytest
from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.core.group_layout import GroupLayout
from swarmcache.core.groups import PackGroup
from swarmcache.core.node import events
from swarmcache.daemon.transfers.pack_groups import FragmentsRead, PackGroupTransfers
from tests.support.disk_helpers import ME
from tests.support.driver_bench import DEADLINE_S
from tests.support.engine.daemon.driven_downloads import bench

__all__ = ["bench"]  # fixture

CHUNKS = [Random(seed).randbytes(100 + seed) for seed in range(4)]
DIGESTS = [blake3(chunk).digest() for chunk in CHUNKS]
PACKS = [CHUNKS[0], CHUNKS[1] + CHUNKS[2], CHUNKS[3]]
GROUP = PackGroup.of(
    [FileVersion(b"/nfs/%d" % member, len(pack), 0) for member, pack in enumerate(PACKS)],
    GroupLayout.of(list(map(len, PACKS)), list(map(len, CHUNKS))),
    split=True,
)


async def read_as_client(fragments, _lease_id):
    data = b"".join(PACKS[fragment.member][fragment.in_member] for fragment in fragments)
    yield FragmentsRead(fragments, lambda: memoryview(data), len(data))


async def from_the_source(bench, driver, start, stop):
    assert isinstance(await bench.read(driver, GROUP, start, stop - start), events.RangeReadDone)

    reported = await bench.take(events.ChunksRead)
    assert reported.digests == dict(enumerate(DIGESTS[start:stop], start))


async def from_a_peer(bench, driver, start, stop):
    data = b"".join(CHUNKS[start:stop])
    ended = await bench.fetch(driver, GROUP, start, data, DIGESTS[start:stop])
    assert isinstance(ended, events.ChunkArrived)


@pytest.mark.parametrize("first_span", list(combinations(range(len(CHUNKS) + 1), 2)), ids=str)
@pytest.mark.parametrize("get_span", [from_the_source, from_a_peer])
async def test_each_pack_arrives_once_and_intact_from_any_spans(bench, get_span, first_span):
    driver = PackGroupTransfers(bench.context, None, bench.io)
    deliveries, has_all = [], asyncio.Event()

    async def unpack(delivery):
        deliveries.append(delivery)
        if sum(len(each.offsets) for each in deliveries) >= len(PACKS):
            has_all.set()
        await asyncio.Event().wait()  # so that the packs stay in memory

    bench.tasks.spawn(driver.get(GROUP, "nfs", ME.name, read_as_client, unpack, is_counted=True))
    await bench.take(events.FileWanted)
    await bench.reserve(driver, GROUP, GROUP.layout.chunk_size_bytes)

    for start, stop in first_span, (0, 2), (2, 4), (0, 2), (2, 4):
        await get_span(bench, driver, start, stop)

    assert sum(len(each.version_ids) for each in bench.submitted(events.PacksArrived)) == len(PACKS)
    await asyncio.wait_for(has_all.wait(), DEADLINE_S)
    assert sorted(member for delivery in deliveries for member in delivery.offsets) == [0, 1, 2]
    for delivery in deliveries:
        for member, offset in delivery.offsets.items():
            assert bytes(delivery.data[offset:]).startswith(PACKS[member])

    for pack_id, data in zip(GROUP.member_ids, PACKS, strict=True):
        pack = bench.context.packs.find(pack_id)
        assert (pack.data, pack.digest) == (data, blake3(data).digest())

    driver.publish(GROUP.version_id)
    driver.load_manifest(GROUP.version_id)
    assert (await bench.take(events.ManifestLoaded)).digests == tuple(DIGESTS)
