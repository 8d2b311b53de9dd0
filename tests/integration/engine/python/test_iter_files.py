"""``iter_files`` against a real daemon whose cache holds three of twelve shards."""

import multiprocessing
import os
from pathlib import Path

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow
MIB = 1 << 20
USAGE_MAX_BYTES = UNCOUNTED_MAX_BYTES + 7 * MIB // 2


@pytest.fixture
def node(tmp_path):
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local.start_daemon("a", f"[cache]\nmax_usage = {USAGE_MAX_BYTES}\nmin_free = 0\n")


@pytest.fixture
def client(node):
    with swarmcache.Client(node.socket) as client:
        yield client


@pytest.fixture
def shards(tmp_path):
    paths = [tmp_path / f"shard-{number}" for number in range(12)]
    for path in paths:
        path.write_bytes(os.urandom(MIB))
    return paths


@pytest.mark.parametrize("ahead", [1, 6])
def test_shards_of_four_times_the_cache_are_all_cached(node, client, shards, ahead):
    for shard, path in zip(
        shards, client.iter_files(iter(shards), ahead, strict=True), strict=True
    ):
        assert Path(path).is_relative_to(node.cache_dir)
        assert Path(path).read_bytes() == shard.read_bytes()
        assert node.status()["node"]["disk"]["used_bytes"] <= USAGE_MAX_BYTES


def test_the_current_and_coming_files_are_fetched_and_held(node, client, shards):
    with client.iter_files(shards, ahead=2) as stream:
        next(stream)
        wait_until(lambda: node.status()["node"]["disk"]["file_count"] == 3, 30, "three copies")
        node.wait_until_idle()
        assert not client.get(shards[-1]).cached

    wait_until(lambda: client.get(shards[-1]).cached, 30, "space from the released files")


def test_copies_that_another_job_was_given_stay_for_min_age(client, shards):
    before = client.get(shards[0], strict=True)
    stream = client.iter_files(shards, ahead=0, strict=True)
    next(stream), next(stream)
    during = client.get(shards[1], strict=True)

    assert len(list(stream)) == 10
    assert os.path.exists(before) and os.path.exists(during)


def count_cached(client, shards):
    assert len(list(client.iter_files(shards, ahead=1, strict=True))) == len(shards)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_process_can_iterate(client, shards, method):
    with client.iter_files(shards, ahead=0) as stream:
        current = next(stream)
        context = multiprocessing.get_context(method)
        worker = context.Process(target=count_cached, args=(client, shards[1:]))
        worker.start()
        worker.join(60)

        assert worker.exitcode == 0
        assert os.path.exists(current)


async def test_the_asyncio_client_iterates(node, shards):
    async with aio.Client(node.socket) as client:
        read = [os.path.basename(path) async for path in client.iter_files(shards, 1, strict=True)]

    assert read == [shard.name for shard in shards]


def test_without_a_daemon_the_original_paths_are_yielded(tmp_path, shards):
    client = swarmcache.Client(tmp_path / "no-daemon")

    assert list(client.iter_files(shards)) == list(map(str, shards))
    with pytest.raises(swarmcache.SourceUnreadable):
        next(client.iter_files([tmp_path / "missing"], strict=True))
    with pytest.raises(TypeError, match="single path"):
        client.iter_files("/data")
    with pytest.raises(ValueError, match="ahead must be"):
        client.iter_files(shards, ahead=-1)
