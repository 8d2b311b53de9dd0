"""What a node's heartbeats carry for the dashboard."""

import msgspec

from swarmcache.engine.logic.node.events import DiskMeasured
from swarmcache.engine.wire.control import (
    PROGRESS_MAX,
    DiskStatus,
    Heartbeat,
    decode_to_tracker,
    encode,
)
from tests.support.engine.daemon.node_bench import Bench, sent, version


def next_heartbeat(bench, within_s):
    return decode_to_tracker(encode(sent(Heartbeat, bench.wait_until(bench.now_s + within_s))[0]))


def test_a_heartbeat_has_the_progress_of_the_largest_downloads():
    bench = Bench()
    files = [version(str(chunks), chunks) for chunks in range(PROGRESS_MAX + 2)]
    for request, file in enumerate(files):
        bench.begin(file, request)
    bench.lease(files[4], 1, 0, 4)
    bench.read(files[4], 1, 0, 1, 2)

    expected = {file.version_id: 75 if file is files[4] else 0 for file in files[2:]}
    assert next_heartbeat(bench, 1).progress == expected


def test_a_heartbeat_mentions_progress_and_lost_disks_only_if_there_are_any():
    bench = Bench()

    bench.apply(DiskMeasured(DiskStatus(), lost=1))
    assert next_heartbeat(bench, 10).disks_lost == 1
    bench.apply(DiskMeasured(DiskStatus()))
    keys = msgspec.msgpack.decode(encode(next_heartbeat(bench, 10))).keys()
    assert not keys & {"progress", "disks_lost"}
