"""`run --mount` with inputs that exceed the cache."""

import re

import pytest

from swarmcache.api import Client
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.local_daemons import LocalDaemons
from tests.support.run.mounts import originals_under, put

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

MIB = 1 << 20
SHARDS = [f"shards/{number:02}.tar" for number in range(15)]
IMAGES = [f"data/train/{kind:02}/{number}.jpg" for kind in range(40) for number in range(3)]


def limit(room_mib):
    return UNCOUNTED_MAX_BYTES + room_mib * MIB


def lines_about_mounts(said):
    return re.findall("--mount: .*", said)


def test_small_inputs_come_first_and_a_kept_portion_is_used_again(tmp_path):
    nfs = tmp_path / "nfs"
    put(nfs, *IMAGES, size=MIB // 4)
    put(nfs, "model/weights", size=2 * MIB)
    options = ["--keep-cache", "--mount=nfs/data", "--mount=nfs/model", "--mount=nfs/data/train/39"]
    settings = {"SWARMCACHE_CACHE__MAX_USAGE": str(limit(22)), "SWARMCACHE_CACHE__MIN_FREE": "0"}

    originals, said = originals_under(tmp_path, *options, "--verbose", **settings)
    originals_again, said_again = originals_under(tmp_path, *options, **settings)

    assert originals == originals_again < set(IMAGES[:-3])
    assert 15 <= (cached_mib := (len(IMAGES) - len(originals)) / 4) <= 0.9 * 22 - 2
    assert lines_about_mounts(said) == [
        f"--mount: {nfs}/data: cached {cached_mib:.1f} MiB of 30.0 MiB; the rest does not fit,"
        " since cache.max_usage leaves 22.0 MiB: raise $SWARMCACHE_CACHE__MAX_USAGE"
    ]
    phases = " ".join(re.findall(r"(\w+) took", said))
    assert phases == "load prepare start scan copy mount check launch"
    assert "got 0 B from the file server" in said_again


@pytest.mark.parametrize("argument", ["shards", "shards/*.tar"])
def test_a_smaller_cache_gets_all_its_shards_from_a_larger_one(tmp_path, argument):
    put(tmp_path / "nfs", *SHARDS, size=2 * MIB)
    (tmp_path / "nodes").mkdir()
    shared = f'[file_servers.nfs]\npaths = ["{tmp_path}/nfs"]\n[cache]\nmin_free = 0\n'

    with LocalDaemons(tmp_path / "nodes") as local:
        local.start_tracker()
        large = local.start_daemon("large", f"{shared}max_usage = {limit(20)}")
        small = local.start_daemon("small", f"{shared}max_usage = {limit(10)}")
        results = [
            originals_under(tmp_path, f"--mount=nfs/{argument}", socket=node.socket)
            for node in (large, small, small)
        ]
        with Client(small.socket) as client:
            status = client.status()["node"]

    assert [len(SHARDS) - len(originals) for originals, _ in results] == [8, 4, 4]
    assert [len(lines_about_mounts(said)) for _, said in results] == [1, 1, 1]
    assert status["read_bytes"] == 0
    assert status["fallbacks"]["no_space"] == 2, "each job's portion counts once"
    assert status["get_durations"]["hit"]["counts"][-1] > 0


def test_an_input_that_fits_may_fill_the_cache(tmp_path):
    put(tmp_path / "nfs", *SHARDS, size=2 * MIB)
    put(tmp_path / "nfs", "model/weights", size=19 * MIB)

    originals, said = originals_under(
        tmp_path,
        "--mount=nfs/shards",
        "--mount=nfs/model",
        SWARMCACHE_CACHE__MAX_USAGE=str(limit(20)),
    )

    assert originals == set(SHARDS)
    assert "shards: cached 0 B of 30.0 MiB" in said


def test_min_free_is_named_if_max_usage_is_not_the_limit(tmp_path):
    put(tmp_path / "nfs", *SHARDS[:2], size=2 * MIB)
    settings = {"SWARMCACHE_CACHE__MAX_USAGE": "50%", "SWARMCACHE_CACHE__MIN_FREE": "100%"}

    _, said = originals_under(tmp_path, "--mount=nfs/shards", **settings)

    assert "since cache.min_free leaves 0 B: lower $SWARMCACHE_CACHE__MIN_FREE" in said
