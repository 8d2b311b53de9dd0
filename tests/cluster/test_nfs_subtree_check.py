"""With ``subtree_check``, a server refuses squashed root the attributes of private files."""

import pytest

from tests.support.nfs import MARKS

pytestmark = MARKS


@pytest.fixture(scope="module", autouse=True)
def subtree_check(nfs_cluster):
    nfs_cluster.run("export_with subtree_check; mount_export n1; mount_export n2")


def test_private_files_are_cached_and_written(nfs):
    nfs.server.run(
        "mkdir -p a/data; head -c 2000000 /dev/urandom | tee a/file a/other >a/data/large"
    )
    nfs.server.run("echo small >a/data/small; chown -R ann: a")

    nfs.n1.run("""
        swarmcache get --strict a/file a/other a/data >/var/tmp/copies
        { read -r file; read -r other; read -r data; } </var/tmp/copies
        cmp a/file "$file"; cmp a/other "$other"; diff -r a/data "$data"
        head -c 2000000 /dev/urandom >/var/tmp/result; swarmcache cp /var/tmp/result a/result
    """)
    before = nfs.served_bytes()

    nfs.n2.run("swarmcache get --strict a/file a/result")
    assert nfs.served_bytes() == before
