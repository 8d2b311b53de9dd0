"""A file is taken from the copy of another name only if the export's inode numbers are unique."""

import pytest

from tests.support.nfs import MARKS

pytestmark = MARKS

# Files that are written within one tick of the clock get the same times.
WRITE_TWINS = """
import os, sys
def marks(path):
    status = os.stat(path)
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns

for name, size in ("small", 100), ("large", 2 << 20):
    paths = [f"{subvolume}/{name}" for subvolume in "ab"]
    for path in paths:
        with open(path, "w") as file:
            file.write(path[0] * size)
    while len({marks(path) for path in paths}) > 1:
        for path in paths:
            os.utime(path)
"""


@pytest.fixture(scope="module", autouse=True)
def _btrfs(nfs_cluster):
    nfs_cluster.run(f"""
        modprobe -a loop btrfs; truncate -s 256M /local/btrfs.img; mkfs.btrfs -q /local/btrfs.img
        mkdir /export/btrfs; mount -o loop /local/btrfs.img /export/btrfs; cd /export/btrfs
        btrfs -q subvolume create a; btrfs -q subvolume create b
        timeout 60 python - <<'END'\n{WRITE_TWINS}\nEND
        mount --bind /export/btrfs /run/v4root/export/btrfs
        exportfs -o ro,fsid=7,no_subtree_check 10.9.0.0/24:{{,/run/v4root}}/export/btrfs
    """)


def test_a_renamed_directory_is_not_fetched_again(nfs):
    nfs.server.run("mkdir a; head -c 100K /dev/urandom >a/small; head -c 2M /dev/urandom >a/large")
    nfs.n1.run("swarmcache get --strict a; mv a b")
    nfs.server.run("sync; echo 3 >/proc/sys/vm/drop_caches")
    before = nfs.served_bytes()

    copy = nfs.n1.run("swarmcache get --strict b")

    assert nfs.served_bytes() == before
    nfs.n1.run(f"diff -r b {copy}")


@pytest.mark.parametrize(("node", "version"), [("n1", "3"), ("n2", "4.2")])
def test_twins_in_two_btrfs_subvolumes_are_not_taken_for_one_file(nfs_cluster, node, version):
    letters = nfs_cluster.run(f"""
        on {node} mount -o vers={version},nolock nfs01:/export/btrfs /mnt
        as ann {node} bash -ec '
            [[ $(stat -c "%d %i %s %y %z" /mnt/[ab]/* | sort -u | wc -l) == 2 ]]
            for copy in $(swarmcache get --strict /mnt/a) $(swarmcache get --strict /mnt/b); do
                head -q -c 1 $copy/small $copy/large
            done'
    """)

    assert letters == "aabb"
