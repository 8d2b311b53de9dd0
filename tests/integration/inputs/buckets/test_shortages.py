"""URLs when the cache is short of room, or its daemon crashes. They have no original."""

import io
import itertools
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.engine.client import streaming
from swarmcache.errors import NotCached, ReasonCode
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.inputs.mock_bucket import Pause
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

SHARD_BYTES = 2 << 20


@pytest.fixture
def local(tmp_path):
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


def start_node(local, shards, settings=""):
    """A daemon with room for so many shards."""
    usage_max_bytes = UNCOUNTED_MAX_BYTES + shards * SHARD_BYTES + SHARD_BYTES // 2
    return local.start_daemon(
        "a", f"[cache]\nmax_usage = {usage_max_bytes}\nmin_free = 0\n{settings}"
    )


def content_of(url):
    return url.encode().ljust(SHARD_BYTES, b".")


def store(bucket, name, count):
    urls = [bucket.url(f"{name}/{number}") for number in range(count)]
    for number, url in enumerate(urls):
        bucket.put(f"{name}/{number}", content_of(url))
    return urls


def wait_for_copies(node, count):
    wait_until(lambda: node.status()["node"]["disk"]["file_count"] == count, PATIENCE_S, "copies")
    node.wait_until_idle()


def test_iterators_in_step_need_room_only_for_their_current_objects(bucket, local):
    node = start_node(local, shards=3)
    lists = [store(bucket, name, 4) for name in "abc"]

    with Client(node.socket) as client:
        iterators = [client.iter_files(urls, ahead=2) for urls in lists]
        first = next(iterators[0])
        wait_for_copies(node, 3)
        iterators[0] = itertools.chain([first], iterators[0])

        for urls, paths in zip(zip(*lists, strict=True), zip(*iterators, strict=True), strict=True):
            assert [Path(path).read_bytes() for path in paths] == list(map(content_of, urls))


def test_a_download_of_read_ahead_gives_way_before_it_ends(bucket, local):
    node = start_node(local, shards=2)
    early, (late,) = store(bucket, "early", 2), store(bucket, "late", 1)
    may_end = threading.Event()
    bucket.hook = lambda it: Pause(may_end) if (it.method, it.key) == ("GET", "early/1") else None

    with Client(node.socket) as client, client.iter_files(early, ahead=1) as first:
        current = next(first)
        wait_until(
            lambda: any((it.method, it.key) == ("GET", "early/1") for it in bucket.requests),
            PATIENCE_S,
            "the read-ahead",
        )
        with client.iter_files([late]) as second:
            assert Path(next(second)).read_bytes() == content_of(late)
        assert Path(current).read_bytes() == content_of(early[0])

        may_end.set()
        assert Path(next(first)).read_bytes() == content_of(early[1])


@pytest.mark.parametrize("min_age", ["0s", "1h"])
def test_read_ahead_stays_while_finished_objects_make_room(bucket, local, min_age):
    node = start_node(local, shards=4, settings=f'min_age = "{min_age}"')
    slow, fast = store(bucket, "slow", 3), store(bucket, "fast", 5)

    with Client(node.socket) as client, client.iter_files(slow, ahead=2) as waiting:
        next(waiting)
        wait_for_copies(node, 3)
        for url in fast:
            assert len(list(client.iter_files([url]))) == 1
            node.wait_until_idle()
        assert len(list(waiting)) == 2

    assert bucket.bytes_sent() == (len(slow) + len(fast)) * SHARD_BYTES


def test_read_ahead_gives_way_only_to_an_iterator_and_only_as_far_as_needed(bucket, local):
    node = start_node(local, shards=3)
    early, (late,) = store(bucket, "early", 3), store(bucket, "late", 1)

    with Client(node.socket) as client, client.iter_files(early, ahead=2) as first:
        next(first)
        wait_for_copies(node, 3)
        with pytest.raises(NotCached):
            client.get(late)
        assert len(list(client.iter_files([late]))) == 1
        node.wait_until_idle()
        assert len(list(first)) == 2

    fetched_twice = bucket.bytes_sent() // SHARD_BYTES - len([*early, late])
    assert fetched_twice == 1


def test_read_ahead_does_not_give_way_to_a_file_which_has_an_original(bucket, local, tmp_path):
    node = start_node(local, shards=2)
    urls, file = store(bucket, "set", 2), tmp_path / "file"
    file.write_bytes(bytes(SHARD_BYTES))

    with Client(node.socket) as client, client.iter_files(urls, ahead=1) as objects:
        next(objects)
        wait_for_copies(node, 2)
        with client.iter_files([file]) as files:
            assert next(files) == str(file)
        assert len(list(objects)) == 1

    assert bucket.bytes_sent() == len(urls) * SHARD_BYTES


def test_current_objects_that_do_not_fit_together_are_an_error(bucket, local):
    node = start_node(local, shards=1)
    first, second = store(bucket, "set", 2)

    with Client(node.socket) as client, client.iter_files([first]) as holding:
        current = next(holding)
        with pytest.raises(NotCached) as raised:
            next(client.iter_files([second]))

        assert raised.value.reason_code == ReasonCode.NO_SPACE
        assert Path(current).read_bytes() == content_of(first)


def test_an_object_waits_longer_than_a_file_for_a_transfer_to_free_room(bucket, local, monkeypatch):
    node = start_node(local, shards=1)
    first, second = store(bucket, "set", 2)
    polls = itertools.count()

    def is_busy(_connections):
        if next(polls) == streaming.IDLE_ATTEMPTS_MAX:
            holding.close()
        return True

    monkeypatch.setattr(streaming, "BUSY_MAX_S", 0)
    monkeypatch.setattr(streaming, "daemon_is_busy", is_busy)
    with Client(node.socket) as client, client.iter_files([first]) as holding:
        next(holding)
        with client.iter_files([second]) as waiting:
            assert Path(next(waiting)).read_bytes() == content_of(second)


@pytest.mark.parametrize("key", ["set/", "set/1"])
def test_the_error_for_lack_of_room_names_iter_files(bucket, local, key):
    node = start_node(local, shards=1)
    first, *_ = store(bucket, "set", 3)

    with Client(node.socket) as client, client.hold(first):
        with pytest.raises(NotCached, match="iter_files") as raised:
            client.get(bucket.url(key))
        assert raised.value.reason_code == ReasonCode.NO_SPACE


def across_a_crash(bucket, local, method, url):
    """The result of a client's method, whose daemon is killed and started again during a read."""
    has_crashed = threading.Event()
    bucket.hook = lambda request: Pause(has_crashed) if request.method == "GET" else None
    held = local.hold_socket()

    with ThreadPoolExecutor() as jobs, Client(held.getsockname()) as client:
        former = local.start_daemon(held=held)
        asked = jobs.submit(method, client, url, timeout_s=PATIENCE_S)
        wait_until(lambda: bucket.requests[1:], PATIENCE_S, "a read")
        former.kill()
        has_crashed.set()
        local.start_daemon(held=held)
        return Path(asked.result())


def test_a_request_for_an_object_is_repeated_after_a_crash_of_the_daemon(bucket, local):
    (url,) = store(bucket, "set", 1)

    assert across_a_crash(bucket, local, Client.get, url).read_bytes() == content_of(url)


def test_an_extraction_is_repeated_after_a_crash_of_the_daemon(bucket, local):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("f"))
    bucket.put("a.tar", packed.getvalue(), modified_s=1000)

    copy = across_a_crash(bucket, local, Client.extract, bucket.url("a.tar"))

    assert [each.name for each in copy.iterdir()] == ["f"]
