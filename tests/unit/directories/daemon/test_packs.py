"""The driver of packs hands over each pack once, with its own bytes and digest."""

import asyncio
from itertools import combinations
from random import Random

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion
from swarmcache.directories.daemon.packs import FragmentsRead, PackTransfers, Received
from swarmcache.engine.logic.groups import GroupLayout, PackGroup
from swarmcache.engine.logic.node import events
from swarmcache.store.directories.packs import Pack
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
    driver = PackTransfers(bench.context, bench.io)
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


SINGLE = GROUP.members[0]
ALIAS = GROUP.member_ids[2]


def get_single(driver, received):
    async def unpack(delivery):
        received.append(delivery.received[0])
        return [SINGLE.version_id, ALIAS]

    getting = driver.get(SINGLE, "nfs", ME.name, read_as_client, unpack, is_counted=True)
    return asyncio.create_task(getting)


@pytest.mark.parametrize("is_reader", [True, False])
async def test_a_single_pack_travels_and_is_served_under_its_own_id(bench, is_reader):
    driver, received = PackTransfers(bench.context, bench.io), []
    getting = get_single(driver, received)
    wanted = await bench.take(events.FileWanted)
    assert (wanted.version, wanted.chunk_size_bytes) == (SINGLE, CHUNK_SIZE_MIN_BYTES)
    await bench.reserve(driver, SINGLE, wanted.chunk_size_bytes)
    assert not driver.serves(SINGLE.version_id)

    if is_reader:
        await bench.read(driver, SINGLE, 0, 1)
    else:
        await bench.fetch(driver, SINGLE, 0, PACKS[0], DIGESTS[:1])
    assert (await bench.take(events.ReplicasRecovered)).version_ids == [ALIAS]
    driver.publish(SINGLE.version_id)
    getting.cancel()

    sizes_bytes = (0, len(PACKS[0])) if is_reader else (len(PACKS[0]), 0)
    assert received == [Received(Pack.of(memoryview(PACKS[0])), *sizes_bytes)]
    assert driver.open_source(SINGLE.version_id).view(0) == PACKS[0]
    driver.load_manifest(SINGLE.version_id)
    assert (await bench.take(events.ManifestLoaded)).digests == (DIGESTS[0],)


async def test_a_pack_that_the_node_has_is_not_downloaded(bench):
    pack, received = Pack.of(memoryview(PACKS[0])), []
    bench.context.packs.add(SINGLE.version_id, pack)

    await get_single(PackTransfers(bench.context, bench.io), received)

    assert received == [Received(pack)]
    assert not bench.submitted(events.FileWanted)


async def test_a_torrent_that_splits_a_single_pack_is_refused(bench):
    PackTransfers(bench.context, bench.io).reserve(events.ReserveSpace(SINGLE, 10))

    assert "split a pack" in (await bench.take(events.SpaceRefused)).reason


async def test_a_lease_for_a_request_that_has_timed_out_is_no_internal_error(bench):
    driver = PackTransfers(bench.context, bench.io)
    await bench.reserve(driver, SINGLE, CHUNK_SIZE_MIN_BYTES)

    failed = await bench.read(driver, SINGLE, 0, 1)

    assert failed.reason == "no client on this node can read the pack"
