"""A request outlasts each kind of disk work that grows with the size of its file.

The work takes longer than a request waits for a silent disk. To save time, both the file and that
timeout are scaled down, unless ``LARGE_FULL_SIZE`` is set.
"""

import os
import signal

import pytest

from swarmcache.engine.logic.node.fetching import DISK_TIMEOUT_FACTOR
from testbed.box import wait_until
from testbed.modelled_bytes.cluster import make_file, make_shards
from testbed.modelled_bytes.hardware import GB, Hardware
from tests.support.outcomes import succeed

SIZE_BYTES, STALL_S = (500 * GB, 5) if os.environ.get("LARGE_FULL_SIZE") else (20 * GB, 2)
SETTINGS = {"get.stall": f"{STALL_S}s"}
TIMEOUT_S = DISK_TIMEOUT_FACTOR * STALL_S
WORK_S = 1.25 * TIMEOUT_S
RATE = SIZE_BYTES / WORK_S
STEP_MAX_S = 6 * WORK_S

pytestmark = pytest.mark.timeout(3 * STEP_MAX_S)


@pytest.fixture
def node(cluster):
    return cluster.start_nodes(1, SETTINGS)[0]


@pytest.fixture
def file(cluster):
    return make_file(cluster.export / "corpus", SIZE_BYTES)


def interrupt_download(node, path, after_bytes):
    get = node.get(path)
    wait_until(lambda: node.read_bytes > after_bytes, STEP_MAX_S, "the bytes", pause_max_s=0.01)
    get.signal(signal.SIGKILL)
    node.restart(signal.SIGKILL)


def test_a_partial_file_is_resumed(cluster, node, file):
    # A crash loses the chunks of the last few tenths of a second, which are not committed yet.
    # At this rate, the 5 % that may be read again are those of one second.
    cluster.set_server(SIZE_BYTES / 20)
    interrupt_download(node, file, 0.9 * SIZE_BYTES)
    node.set_hardware(Hardware(disk=RATE))

    succeed(node.get(file), within_s=STEP_MAX_S)

    assert node.read_bytes < 1.05 * SIZE_BYTES


def test_a_disk_that_hangs_during_a_check_is_noticed(cluster, node, file):
    cluster.set_server(SIZE_BYTES / 20)  # so that chunks are committed before the crash
    interrupt_download(node, file, 0.1 * SIZE_BYTES)
    node.set_hardware(Hardware(disk=RATE / 10))
    get = node.get(file)
    with pytest.raises(TimeoutError):
        get.wait(3)

    node.set_hardware(Hardware(disk=1))

    assert get.wait(TIMEOUT_S + 2) != 0
    assert "the cache disk does not respond" in get.stderr


def test_more_unverified_shards_than_threads_are_checked(cluster, node):
    model = make_shards(cluster.export / "model", 4, SIZE_BYTES // 4)
    node.set_hardware(Hardware(sync=1e6))  # so the crash finds no shard synced
    succeed(node.get(*model.iterdir()), within_s=STEP_MAX_S)
    node.set_hardware(Hardware(disk=0.9 * RATE))
    node.restart(signal.SIGKILL)

    get = node.get(model)
    succeed(get, within_s=STEP_MAX_S)

    assert node.read_bytes <= SIZE_BYTES
    assert "waiting for the check of an earlier copy" in get.stderr_file.read_text()


def test_an_older_copy_is_reused(cluster, node, file):
    (reader,) = cluster.start_nodes(1)
    succeed(node.get(file), within_s=STEP_MAX_S)
    file.chmod(0o444)
    succeed(reader.get(file), within_s=STEP_MAX_S)
    node.set_hardware(Hardware(disk=2 * RATE, link=RATE / 100))

    succeed(node.get(file), within_s=STEP_MAX_S)


def test_no_request_waits_for_a_sync(cluster, node, file):
    (peer,) = cluster.start_nodes(1)
    other = make_file(cluster.export / "other", GB)
    node.set_hardware(Hardware(sync=RATE / 100))
    succeed(node.get(file), within_s=STEP_MAX_S)

    succeed(node.get(file), node.get(other), peer.get(file), within_s=STEP_MAX_S)

    assert peer.read_bytes == 0


def test_a_dataset_is_evicted_for_one_file(cluster, file):
    """Its few files take as long to remove as the millions that a dataset of this size has."""
    limits = {"cache.max_usage": SIZE_BYTES + (12 << 20), "cache.min_age": "0s"}
    (node,) = cluster.start_nodes(1, SETTINGS | limits)
    old, count = cluster.export / "old", 1000
    old.mkdir()
    for index in range(count):
        (old / str(index)).write_bytes(os.urandom(100_000))
    succeed(node.get(old), within_s=STEP_MAX_S)
    node.set_hardware(Hardware(removals=count / WORK_S))

    succeed(node.get(file), within_s=STEP_MAX_S)


def test_a_request_waits_for_the_replica_of_what_cp_wrote(cluster, node):
    result = make_file(node.directory / "result", SIZE_BYTES)
    saved = cluster.export / "result"
    cp = node.start("cp", result, saved)
    partial_files = node.directory / "cache/.swarmcache/partial"
    wait_until(lambda: any(partial_files.glob("*.chunks")), STEP_MAX_S, "the replica", 0.01)
    node.set_hardware(Hardware(hash=2 * RATE))  # each byte is hashed twice

    succeed(node.get(saved), cp, within_s=STEP_MAX_S)

    assert node.read_bytes < 0.01 * SIZE_BYTES
