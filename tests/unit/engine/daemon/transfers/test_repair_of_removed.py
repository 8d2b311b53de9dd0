"""A repair checks a replica that is there. Only a request downloads one that is not."""

from types import SimpleNamespace

import pytest

from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.logic.node.events import ReserveSpace, SpaceRefused, SpaceReserved
from swarmcache.store.replicas.replica_store import Damaged
from tests.support.disk_helpers import CHUNK_BYTES, ME, a_file, publish
from tests.support.engine.daemon.driven_downloads import bench

__all__ = ["bench"]  # fixture


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("is_requested", [False, True])
async def test_a_repair_alone_takes_no_room_for_a_removed_replica(bench, is_removed, is_requested):
    version, data = a_file(3 * CHUNK_BYTES)
    publish(bench.cache.disks.all[0], version, data)
    interest = SimpleNamespace(user="", is_cancelled=False)
    bench.context.state.fetching = lambda _: SimpleNamespace(version=version, interest=interest)
    bench.context.state.is_ending = lambda _: False
    bench.context.examiner = SimpleNamespace(file_server=lambda _: "nfs", volume_of=lambda _: "")
    driver = FileTransfers(bench.context, bench.io)

    driver.repair(Damaged(version, CHUNK_BYTES))
    if is_removed:
        bench.cache.drop(version.version_id)
    if is_requested:
        source = SimpleNamespace(version=version, file_server="nfs")
        driver.want(1, source, ME.name, CHUNK_BYTES, None)
    driver.reserve(ReserveSpace(version, CHUNK_BYTES))

    is_refused = isinstance(await bench.take(SpaceRefused | SpaceReserved), SpaceRefused)
    assert is_refused == (is_removed and not is_requested)
    assert (bench.cache.status().used_bytes == 0) == is_refused
