"""A cache on XFS with blocks of 64 KiB, where a tiny file takes 16 times its usual space."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from swarmcache.engine.client.cache_client import space_at
from swarmcache.engine.client.daemon_client import BaseClient
from tests.support.inputs.unpacked_trees import unpack
from tests.support.loop_disks import loop_disk
from tests.support.run.mounts import originals_under, put
from tests.support.store.real_disks import MIB, setting
from tests.support.trees import age

BLOCK_BYTES = 64 << 10


def kernel_mounts_large_blocks():
    """A block that is larger than a page needs Linux 6.12 with transparent huge pages."""
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return version >= (6, 12) and Path("/sys/kernel/mm/transparent_hugepage").exists()


pytestmark = [
    pytest.mark.box,
    pytest.mark.slow,
    pytest.mark.skipif(not kernel_mounts_large_blocks(), reason="the kernel cannot mount it"),
]


def test_a_portion_of_tiny_files_uses_most_of_the_room(tmp_path):
    names = [f"{kind}/{number}" for kind in range(30) for number in range(20)]
    put(tmp_path / "nfs", *names)
    age(tmp_path / "nfs")
    with setting(tmp_path, ["xfs-64k"]) as site:
        node = site.node("a", site.roots, "SWARMCACHE_CACHE__MAX_USAGE=32MiB")
        with BaseClient(bytes(node.socket)) as client:
            space = space_at(client.connections, [])

        originals, said = originals_under(tmp_path, "--mount=nfs", socket=node.socket)

    cached_bytes = (len(names) - len(originals)) * BLOCK_BYTES
    assert 0.6 * space.free_bytes < cached_bytes <= 0.9 * space.free_bytes, said
    assert space.block_bytes == BLOCK_BYTES


@pytest.mark.parametrize("packer", ["tar -cSf", "zip -qry"])
def test_an_archive_reserves_what_it_takes_and_keeps_its_usual_limit(tmp_path, packer):
    source, archive = tmp_path / "source", tmp_path / "packed.archive"
    for number in range(50):
        put(source, f"{number}/a", f"{number}/b")
        (source / f"{number}/empty").touch()
        (source / f"{number}/link").symlink_to("a")
    with (source / "sparse").open("wb") as sparse:
        for number in range(20):
            os.pwrite(sparse.fileno(), b"1", number * BLOCK_BYTES)
    subprocess.run([*packer.split(), archive, "."], cwd=source, check=True)

    reserved = []
    with loop_disk(tmp_path, "xfs-64k", 384) as disk:
        top = disk.path / "top"
        unpack(archive, top, limit_bytes=3 * MIB, reserve=lambda size, _: reserved.append(size))
        taken_bytes = sum(512 * path.lstat().st_blocks for path in top.rglob("*"))

    assert taken_bytes <= max(reserved) < 1.1 * taken_bytes
    if packer.startswith("zip"):
        assert reserved[0] == max(reserved), "its index gives the total in advance"
