"""Read-ahead for uploads. ``tests/cluster/disks/test_cold_uploads.py`` counts a disk's seeks."""

import mmap
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarmcache.system import page_cache
from swarmcache.system.files import read_ahead as module
from swarmcache.system.files.read_ahead import DiskQueue, queue_of, read_ahead

PAGE = mmap.PAGESIZE
PATIENCE_S = 30


@pytest.fixture
def advice(monkeypatch):
    """The ranges that the kernel is asked for. Odd descriptors are in memory, and each hundred
    descriptors are on one rotating disk."""
    asked = []
    queues = [DiskQueue(4 * PAGE, rotates=True) for _ in range(2)]
    monkeypatch.setattr(module, "is_in_memory", lambda fd, *_: fd % 2 == 1)
    monkeypatch.setattr(module, "absent_pages", lambda *_: [])
    monkeypatch.setattr(module, "queue_of", lambda fd: queues[fd // 100])
    monkeypatch.setattr(os, "posix_fadvise", lambda *call: asked.append(call[:3]))
    return asked


def pages(offset, length):
    return range(offset // PAGE, (offset + length - 1) // PAGE + 1)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.integers(0, 20 * PAGE), st.integers(1, 20 * PAGE)), max_size=4))
def test_exactly_the_requested_pages_are_read_in_order(advice, ranges):
    extents = [(2 * number, *each) for number, each in enumerate(ranges)]
    advice.clear()

    read_ahead(extents, nullcontext)

    wanted = [(fd, page) for fd, *each in extents for page in pages(*each)]
    assert [(fd, page) for fd, *each in advice for page in pages(*each)] == wanted
    assert all(len(pages(*each)) <= 4 for _, *each in advice)


@pytest.mark.parametrize(("fds", "is_read"), [([1, 3], False), ([0, 3], True), ([1, 2], True)])
def test_nothing_is_asked_for_if_both_ends_are_in_memory(advice, fds, is_read):
    read_ahead([(fd, 0, PAGE) for fd in fds], nullcontext)

    assert bool(advice) == is_read


def test_a_disk_that_hangs_delays_only_its_own_cold_uploads(advice):
    with ThreadPoolExecutor(2) as threads, module.queue_of(0).queueing_lock():
        # This upload passes the sound disk before it gets to the one that hangs.
        delayed = threads.submit(read_ahead, [(100, 0, PAGE), (0, 0, PAGE)], nullcontext)
        for fd in (102, 1):
            threads.submit(read_ahead, [(fd, 0, PAGE)], nullcontext).result(PATIENCE_S)

        assert not delayed.done()
        assert (102, 0, PAGE) in advice
    assert (0, 0, PAGE) in advice


def test_a_file_that_is_gone_is_left_to_the_read(advice):
    def opened(fd):
        if fd == 2:
            raise FileNotFoundError
        return nullcontext((fd, 0, PAGE))

    read_ahead([0, 2], opened)

    assert advice == [(0, 0, PAGE)]


@pytest.fixture
def describe_disk(tmp_path, monkeypatch):
    """Makes a directory as in sysfs, in which the test's files are on a partition."""
    monkeypatch.setattr(module, "BLOCK_DEVICES", tmp_path)
    device = tmp_path.stat().st_dev

    def describe(**queue):
        (tmp_path / "sda/sda1").mkdir(parents=True)
        (tmp_path / "sda/sda1/partition").write_text("1\n")
        (tmp_path / "sda/queue").mkdir()
        for name, value in queue.items():
            (tmp_path / "sda/queue" / name).write_text(f"{value}\n")
        (tmp_path / f"{os.major(device)}:{os.minor(device)}").symlink_to("sda/sda1")

    module._queue_of_device.cache_clear()
    yield describe
    module._queue_of_device.cache_clear()


@pytest.mark.parametrize("rotational", [0, 1])
@pytest.mark.parametrize("lags", [False, True])
def test_uploads_take_turns_only_on_a_disk_that_rotates_or_lags(
    tmp_path, describe_disk, monkeypatch, rotational, lags
):
    monkeypatch.setattr(module, "is_in_memory", lambda *_: False)
    monkeypatch.setattr(module, "absent_pages", lambda *_: [(0, PAGE)] * lags)
    describe_disk(read_ahead_kb=128, max_sectors_kb=1280, rotational=rotational)

    with (tmp_path / "file").open("wb") as file:
        read_ahead([(file.fileno(), 0, PAGE)], nullcontext)
        queue = queue_of(file.fileno())

    assert isinstance(queue.queueing_lock(), nullcontext) != (rotational or lags)
    assert queue.step_bytes == 1280 * 1024


def test_a_file_system_without_a_block_device_has_no_queue(tmp_path, describe_disk):
    with (tmp_path / "file").open("wb") as file:
        assert queue_of(file.fileno()) is None


@pytest.mark.parametrize("call_number", [page_cache._CACHESTAT, -1], ids=["cachestat", "mincore"])
def test_a_range_is_in_memory_only_if_all_its_pages_are(tmp_path, monkeypatch, call_number):
    monkeypatch.setattr(page_cache, "_CACHESTAT", call_number)
    far = 64 << 20  # beyond what the kernel may cache together with the first page
    with (tmp_path / "sparse").open("w+b", buffering=0) as file:
        file.write(bytes(PAGE))
        file.truncate(2 * far)

        assert page_cache.is_in_memory(file.fileno(), 1, PAGE - 1)
        assert not page_cache.is_in_memory(file.fileno(), 0, far)
        assert not page_cache.is_in_memory(file.fileno(), far, 1)
