"""Caches after many changes, requests, removals and restarts, on disks that are too small.

The model knows which state of which file each node was given, and sees on the disk whether it is
still there. After each request the bytes are right, and the server has sent only what the node
lacked; nothing, if another node had it all. In the end nothing is corrupt, and nothing is left.
"""

import itertools
import os
import random
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.engine.client import route
from swarmcache.engine.layout.manifest_files import SUFFIX
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES, SYNTHETIC_PREFIX
from testbed.box import wait_until
from tests.support.directories.snapshots import some_names
from tests.support.local_daemons import PATIENCE_S, LocalDaemons
from tests.support.trees import contents, put

pytestmark = pytest.mark.long

STEPS = int(os.environ.get("AGED_STEPS", "40"))
SEEDS = int(os.environ.get("AGED_SEEDS", "2"))
NODES = "abc"
LISTED_MIN = 8
SIZES = [0, 1, 3000, 3000, 60_000, 60_000]
LARGE_BYTES = PACKED_FILE_MAX_BYTES + 1


class Datasets:
    """Three directories that change at random. Together they do not fit into a cache."""

    def __init__(self, top, rng):
        self.rng = rng
        self.numbers = itertools.count()
        self.tops = [top / f"set{next(self.numbers)}" for _ in range(3)]
        self.names = [name for run in some_names(boundaries=3, between=6) for name in run]
        for directory, part in itertools.product(self.tops, "xy"):
            for name in self.names:
                put(directory / part / name, rng.choice(SIZES))
            put(directory / part / "shard", 2 * LARGE_BYTES)

    def change(self, number):
        rng, top = self.rng, self.tops[number]
        file = rng.choice(files_below(top))
        match rng.choice(
            ["rewrite", "rewrite", "hide", "add", "remove", "chmod", "move", "rename"]
        ):
            case "rewrite":
                put(file, rng.choice([*SIZES, LARGE_BYTES]))
            case "hide":
                before = file.stat()
                os.utime(put(file, before.st_size), ns=(before.st_atime_ns, before.st_mtime_ns))
            case "add":
                put(file.with_name(f"{file.name}-{next(self.numbers)}"), rng.choice(SIZES))
            case "remove":
                file.unlink()
            case "chmod":
                file.chmod(file.stat().st_mode ^ 0o004)
            case "move":
                file.parent.rename(top / f"part{next(self.numbers)}")
            case "rename":
                self.tops[number] = top.rename(top.with_name(f"set{next(self.numbers)}"))


def files_below(top):
    return sorted(path for path in top.rglob("*") if path.is_file())


def state_of(path):
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def stamp_of(copy):
    return state_of(copy)[:3] if copy.is_file() and not copy.is_symlink() else None


class Cluster:
    """The nodes. ``given``: by node and source, its state, its copy and the stamp of that."""

    def __init__(self, daemons, settings):
        self.daemons, self.settings = daemons, settings
        self.nodes = {name: daemons.start_daemon(name, settings) for name in NODES}
        self.given = {name: {} for name in NODES}
        self.directories = {name: {} for name in NODES}  # the states of each one's files

    def restart(self, name, *, is_killed):
        if is_killed:  # what was not synced is fetched again
            self.nodes[name].kill()
            self.given[name].clear()
        else:
            self.nodes[name].end()
        self.directories[name].clear()  # it may not have announced them yet
        self.nodes[name] = self.daemons.start_daemon(name, self.settings)

    def has(self, name, source):
        state, copy, stamp = self.given[name].get(source, (None, None, None))
        return state == state_of(source) and stamp_of(copy) == stamp

    def has_directory(self, name, top):
        files = files_below(top)
        is_current = self.directories[name].get(top) == list(map(state_of, files))
        return is_current and all(self.has(name, file) for file in files)

    def get(self, name, files, top=None):
        """Request a directory or else a list, and compare the result and its cost."""
        for node in self.nodes.values():
            node.wait_until_idle()
        had = [file for file in files if self.has(name, file)]
        has_peer = top and any(self.has_directory(other, top) for other in NODES if other != name)
        before = self.nodes[name].status()["node"]

        with Client(self.nodes[name].socket) as client:
            client.connections.claims = False  # each request stands for a job that then ends
            if top is None:
                copies = [Path(copy) for copy in client.get_many(files, strict=True)]
            else:
                copy = Path(client.get(top, strict=True))
                assert contents(copy) == contents(top)
                copies = [copy / file.relative_to(top) for file in files]
                self.directories[name][top] = list(map(state_of, files))

        after = self.nodes[name].status()["node"]
        for file, copy in zip(files, copies, strict=True):
            assert copy.read_bytes() == file.read_bytes()
            self.given[name][file] = (state_of(file), copy, stamp_of(copy))

        lacked_bytes = sum(file.stat().st_size for file in files if file not in had)
        sent_bytes = after["read_bytes"] - before["read_bytes"]
        assert not (has_peer and sent_bytes)
        if after["evictions"] == before["evictions"]:  # or it may have lost files to make room
            assert sent_bytes <= lacked_bytes


def take_step(cluster, datasets, rng):
    number, name = rng.randrange(len(datasets.tops)), rng.choice(NODES)
    for _ in range(rng.choice([0, 1, 1, 3])):
        datasets.change(number)
    top = datasets.tops[number]
    files = files_below(top)

    match rng.choices(
        ["whole", "part", "list", "file", "rm", "end", "kill"], [8, 3, 2, 2, 1, 1, 1]
    )[0]:
        case "whole":
            for each in rng.sample(NODES, rng.randint(1, 2)):
                cluster.get(each, files, top)
        case "part":
            part = rng.choice(files).parent
            cluster.get(name, files_below(part), part)
        case "list":
            cluster.get(name, rng.sample(files, 2 * LISTED_MIN))
        case "file":
            cluster.get(name, [rng.choice(files)])
        case "rm":
            cluster.nodes[name].run("rm", rng.choice([top, rng.choice(files)]))
        case action:
            cluster.restart(name, is_killed=action == "kill")


def leftovers(node):
    """The files of a cache, apart from the daemon's own and from snapshots, which expire."""
    own = node.cache_dir / ".swarmcache"
    users = [path for path in node.cache_dir.iterdir() if path != own]
    tops = [own / "partial", own / "trees", *users]
    names = [name for top in tops for _, _, names in os.walk(top) for name in names]
    manifests = (own / "objects").glob(f"*/*{SUFFIX}")
    return names + [path for path in manifests if SYNTHETIC_PREFIX not in path.read_bytes()]


@pytest.mark.parametrize("seed", range(SEEDS))
def test_an_aged_cache_is_right_and_cheap_and_leaves_nothing(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(route, "SELECTION_FILES_MIN", LISTED_MIN)
    rng = random.Random(seed)
    datasets = Datasets(tmp_path / "sources", rng)
    settings = (
        f'[file_servers.nfs]\npaths = ["{tmp_path}/sources"]\n'
        '[cache]\nmax_usage = "24MiB"\nmin_age = "0s"\n'
    )

    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        cluster = Cluster(daemons, settings)
        for _ in range(STEPS):
            take_step(cluster, datasets, rng)

        for node in cluster.nodes.values():
            assert node.run("verify").returncode == 0
            assert "Traceback" not in node.said()
            node.wait_until_idle()
            assert node.run("rm", "--force", tmp_path / "sources").returncode == 0
        for node in cluster.nodes.values():
            wait_until(lambda node=node: not leftovers(node), PATIENCE_S, "an empty cache")
