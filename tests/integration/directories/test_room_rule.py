"""A new directory takes its room once, whatever its files, the cache, the disks and the nodes.

The model: a directory that fits is cached with no fallback, the file server sends its data once,
the cache evicts no more than its size, and no more files travel singly than in a large cache.
"""

import filecmp
import functools
import os
import random
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.engine.wire.local import LOOK_UP_MAX
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.directories import listing_daemon
from tests.support.local_daemons import LocalDaemons

pytestmark = [pytest.mark.slow, pytest.mark.long]

KIB, MIB = 1 << 10, 1 << 20
PACKED, GROUPED, SINGLE = 96 * KIB, MIB + 4 * KIB, 17 * MIB
SIZES = {
    "packed": [PACKED] * 200,
    "grouped": [GROUPED] * 20,
    "single": [SINGLE] * 2,
    "mixed": [PACKED] * 50 + [GROUPED] * 16 + [SINGLE],
    "three-batches": [GROUPED] * (2 * LOOK_UP_MAX + 16),
}
OLD_BYTES = MIB
# The room of each disk, as a multiple of the directory's size. That of a full cache would allow
# a directory to take its room twice.
ROOMS = {"empty": 10, "full": 2.2, "tight": 1.1, "limited": 10}
USER_LIMIT = 1.1

CELLS = [
    *product(["packed", "grouped", "single", "mixed"], ROOMS, [1, 2], [1, 3]),
    ("three-batches", "tight", 1, 1),
]


@dataclass
class Cost:
    """What a directory has cost a cluster. The last two are those of its worst node."""

    sent_bytes: int
    evicted_bytes: int
    singles: int


def start_node(daemons, directory, settings, disks):
    for number in range(disks):
        (directory / f"disk{number}").mkdir(parents=True)
    (directory / "singles").touch()

    code = (
        f"import sys; sys.path.insert(0, {str(Path(__file__).parents[3])!r})\n"
        f"from {listing_daemon.__name__} import attach; attach({str(directory)!r}, {disks})\n"
        "from swarmcache.cli import main; sys.exit(main())"
    )
    command = [sys.executable, "-c", code]
    return daemons.start_daemon(directory.name, settings, directory / "disk0", command, forked=True)


def settings_for(sources, cache, size_bytes):
    usage_bytes = UNCOUNTED_MAX_BYTES + int(ROOMS[cache] * size_bytes)
    limit = f'max_usage_per_user = "{int(USER_LIMIT * size_bytes)}B"\n' * (cache == "limited")
    return (
        f'[file_servers.nfs]\npaths = ["{sources}"]\n'
        f'[cache]\nmin_age = "0s"\nmin_free = "0B"\nmax_usage = "{usage_bytes}B"\n{limit}'
    )


def write_files(top, sizes):
    rng = random.Random(top.name)
    top.mkdir()
    for number, size_bytes in enumerate(sizes):
        (top / f"{number:04}").write_bytes(rng.randbytes(4 * KIB) * (size_bytes // (4 * KIB)))


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    top = tmp_path_factory.mktemp("sources")
    for name, sizes in SIZES.items():
        write_files(top / name, sizes)
    write_files(top / "old", [OLD_BYTES] * int(2 * ROOMS["full"] * sum(SIZES["mixed"]) / OLD_BYTES))
    yield top
    shutil.rmtree(top)


def fill(node, sources, room_bytes):
    """Cache as many old single files as the room takes."""
    files = sorted((sources / "old").iterdir())[: room_bytes // OLD_BYTES - 4]
    with Client(node.socket) as client:
        client.connections.claims = False
        for start in range(0, len(files), 8):
            list(client.get_many(files[start : start + 8], strict=True))
    node.wait_until_idle()


def get(node, source):
    """Cache a directory, and check that the copy is whole and on one disk."""
    with Client(node.socket) as client:
        copy = Path(client.get(source, strict=True))

    names = sorted(os.listdir(source))
    assert sorted(os.listdir(copy)) == names
    assert filecmp.cmpfiles(source, copy, names, shallow=False)[0] == names
    assert [name for name in names if (copy / name).is_symlink()] == []


def totals(node):
    status = node.status()["node"]
    return status["read_bytes"], status["evictions"]["evicted_bytes"]


def measure(top, sources, files, cache, disks, node_count):
    """Let all nodes of a new cluster get a directory at once."""
    size_bytes = sum(SIZES[files])
    settings = settings_for(sources, cache, size_bytes)
    directories = [top / f"node{number}" for number in range(node_count)]

    with LocalDaemons(top) as daemons, ThreadPoolExecutor(node_count) as threads:
        daemons.start_tracker()
        nodes = [start_node(daemons, directory, settings, disks) for directory in directories]
        for node in nodes if cache == "full" else ():
            fill(node, sources, int(disks * ROOMS[cache] * size_bytes))
        for node in nodes:
            node.wait_until_idle()

        before = list(map(totals, nodes))
        list(threads.map(get, nodes, [sources / files] * node_count))
        after = list(map(totals, nodes))

    singles = [(directory / "singles").read_text().splitlines() for directory in directories]
    shutil.rmtree(top)
    return Cost(
        sent_bytes=sum(new[0] - old[0] for old, new in zip(before, after, strict=True)),
        evicted_bytes=max(new[1] - old[1] for old, new in zip(before, after, strict=True)),
        singles=max(sum(f"/{files}/" in path for path in set(paths)) for paths in singles),
    )


@pytest.fixture(scope="module")
def cost_of(tmp_path_factory, sources):
    @functools.cache
    def cost_of(*cell):
        return measure(tmp_path_factory.mktemp("room"), sources, *cell)

    return cost_of


@pytest.mark.parametrize(("files", "cache", "disks", "nodes"), CELLS)
def test_a_new_directory_takes_its_room_once(cost_of, files, cache, disks, nodes):
    size_bytes = sum(SIZES[files])

    cost = cost_of(files, cache, disks, nodes)

    assert size_bytes <= cost.sent_bytes <= 1.05 * size_bytes
    assert cost.evicted_bytes <= 1.1 * size_bytes
    assert (cost.evicted_bytes > 0) == (cache == "full")
    assert cost.singles <= cost_of(files, "empty", 1, nodes).singles
