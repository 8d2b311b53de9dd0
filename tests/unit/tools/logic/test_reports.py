"""What a node's heartbeats carry for the dashboard."""

import msgspec

from swarmcache.engine.logic.node.events import DiskMeasured
from swarmcache.engine.logic.node.session import HEARTBEAT_IDLE_S, HEARTBEAT_USAGE_S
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


def test_only_a_change_of_the_usage_brings_a_heartbeat_forward():
    bench = Bench()
    pinned = DiskMeasured(DiskStatus(), usage={"pinned": 1})

    bench.apply(pinned)
    first = next_heartbeat(bench, HEARTBEAT_USAGE_S)
    bench.apply(pinned)
    second = next_heartbeat(bench, HEARTBEAT_IDLE_S)

    assert (first.usage, first.usage_age_s) == ({"pinned": 1}, None)
    assert second.clock_s - first.clock_s == HEARTBEAT_IDLE_S


def test_a_heartbeat_has_the_age_of_an_outdated_usage():
    bench = Bench()

    bench.apply(DiskMeasured(DiskStatus(), usage_outdated_since_s=bench.now_s - 40))

    assert next_heartbeat(bench, HEARTBEAT_USAGE_S).usage_age_s == 40 + HEARTBEAT_USAGE_S
