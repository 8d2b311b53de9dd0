"""A ``Filler`` on a real copy, whose packs are filled in a fixed order."""

import asyncio
import os
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import pytest

from swarmcache.daemon.directories.filler import Filler
from swarmcache.daemon.transfers.packs import Received
from swarmcache.storage.directories.building.local_files import LocalFiles
from swarmcache.storage.directories.packs import Pack
from tests.unit.storage.directories.test_directories import ME, Tree, content, open_cache

__all__ = ["open_cache"]

ROOT = "/data/set"


class LoneNode:
    """The transfers and the client of a node that gets each lease. ``read``: the server's files."""

    def __init__(self, tree):
        self._tree = tree
        self.read = []

    @asynccontextmanager
    async def get(self, version, file_server, user, reader, is_counted):
        data, read_bytes = await reader(1)
        yield Received(Pack.of(data()), 0, read_bytes, version.size_bytes - read_bytes)

    async def read_pack(self, segment, lease_id):
        names = [entry.name for entry in segment.files_by_offset().values()]
        self.read += names
        return lambda: memoryview(b"".join(self._tree.files[name] for name in names))

    def announce(self, version_ids):
        pass


async def fill_in_order(cache, tree):
    """Update a copy; return the names that the server has sent, and the copy's content."""
    build, node = tree.begin(cache), LoneNode(tree)
    local = LocalFiles(cache.trees.disks(), tree.source, ME)
    segments = tree.snapshot.segments
    versions = dict(enumerate(map(tree.source.pack_version, segments)))
    request = ("nfs", ME.name, node, asyncio.to_thread, set(), False)
    filler = Filler(node, None, build, local, versions, *request)

    for index in build.segments:
        await filler.fill(index, segments[index])
    return node.read, content(Path(os.fsdecode(build.commit().path)))


@pytest.mark.parametrize("first", [b"rewritten", b""])
def test_the_first_pack_of_a_split_segment_leaves_the_second_its_files(open_cache, first):
    cache, old = open_cache(), {"a": b"first", "y": b"stays", "z": b"last"}
    names = (f"m{number}" for number in count())
    boundary = next(n for n in names if len(Tree(ROOT, {n: b"", "z": b""}).snapshot.segments) == 2)
    new = {**old, "a": first, boundary: b"", "z": b"changed"}
    assert len(Tree(ROOT, old).snapshot.segments) == 1
    Tree(ROOT, old).get(cache)

    read, copy = asyncio.run(fill_in_order(cache, Tree(ROOT, new)))

    assert (read, copy) == ([b"a", b"z"] if first else [b"z"], new)
