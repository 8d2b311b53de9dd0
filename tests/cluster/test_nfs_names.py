"""Requests resolve paths as the server does, although the NFS client caches names."""

import json

import pytest

from tests.support.nfs import MARKS, MOUNT_POINTS

pytestmark = MARKS

# Each kind of request has a directory of its own, so that none revalidates it for another.
PREPARE = """
    for kind in file directory link parent outward aio hold list bundle env extract cp; do
        for version in old new; do
            mkdir -p $kind/$version/sub; echo $version >$kind/$version/sub/f
        done
    done
    for version in old new; do
        tar cf extract/$version/sub/a.tar -C extract/$version/sub f
        mkdir env/$version/sub/conda-meta
        (cd list/$version/sub; touch {1..999})
    done
    for kind in file directory parent outward aio hold list bundle env extract cp; do
        mv $kind/old $kind/x
    done
    ln -s old link/x; echo x/sub/f >bundle/list.bundle
    mkdir created tree; ln -s ../outward/x/sub/f tree/f
"""
PUBLISH = """
    for kind in file directory parent outward aio hold list bundle env extract cp; do
        mv $kind/x $kind/old; mv $kind/new $kind/x
    done
    ln -sfn new link/x; echo new >created/f; mkdir created/results
"""
LOOK = """
import asyncio, json, os, sys, swarmcache
from swarmcache.commands.bundle_get import get_with_bundles

client = swarmcache.Client()
read = lambda path: open(path).read().strip() if os.path.exists(path) else "missing"
(bundle,) = get_with_bundles(client, [b"bundle/list.bundle"])
copies = {
    "file": client.get(os.path.abspath("file/x/sub/f")),
    "directory": client.get("directory/x") + "/sub/f",
    "parent": client.get("parent/x/sub", max_stale_s=3600) + "/f",
    "link": client.get("link/x/sub/f"),
    "created": client.get("created/f"),
    "outward": client.get("tree") + "/f",
    "aio": asyncio.run(swarmcache.aio.Client().get("aio/x/sub/f")),
    "hold": client.hold("hold/x/sub/f").answer,
    "list": client.get_many([f"list/x/sub/{name}" for name in ["f", *range(1, 1000)]])[0],
    "bundle": read(bundle),
    "env": client.env("env/x/sub") + "/f",
    "extract": client.extract("extract/x/sub/a.tar") + "/f",
}
client.cp(copies["file"], "cp/x/sub/result")
if sys.argv[1] == "new":
    client.cp(copies["file"], "created/results")
else:
    os.path.exists("created/results")
print(json.dumps({
    kind: read(path) if path.startswith("/var/cache/") else "no copy"
    for kind, path in copies.items()
}))
"""


@pytest.fixture(scope="module", autouse=True)
def _lasting_caches(nfs_cluster):
    """By default a name expires after 30 to 60 s, which a slow machine would outlast."""
    for version, point in MOUNT_POINTS.items():
        options = f"vers={version},nolock,actimeo=3600"
        nfs_cluster.run(f"on n1 umount {point}; on n1 mount -o {options} nfs01:/export {point}")


def test_every_kind_of_request_sees_names_that_another_client_has_changed(nfs):
    nfs.server.run(f"{PREPARE}\nchown -R ann: .")
    nfs.n1.run(f"cat >/var/tmp/look.py <<'END'\n{LOOK}\nEND")
    before = json.loads(nfs.n1.run("python /var/tmp/look.py old"))
    assert before == {**dict.fromkeys(before, "old"), "created": "no copy"}

    nfs.server.run(f"{PUBLISH}\nchown -R ann: created")

    after = json.loads(nfs.n1.run("python /var/tmp/look.py new"))
    assert after == dict.fromkeys(before, "new")
    assert nfs.server.run("cat cp/x/sub/result created/results/f | xargs") == "new new"


def test_a_hit_costs_one_call_per_directory_however_many_files_it_has(nfs):
    nfs.n1.run("mkdir -p a/b; for name in a/b/{1..20}; do echo data >$name; done")
    nfs.n1.run("swarmcache get --strict a/b/*")

    def calls_of(paths: str) -> int:
        before = sum(nfs.calls("n1").values())
        nfs.n1.run(f"swarmcache get --strict {paths}")
        return sum(nfs.calls("n1").values()) - before

    directories = 4  # the mount point, the test's own, a and b
    per_file = 3  # at most: OPEN, GETATTR and CLOSE
    assert directories <= calls_of("a/b/1") <= directories + per_file
    assert calls_of("a/b/{1..20}") <= directories + 20 * per_file


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_a_deleted_file_that_is_still_open_is_not_copied(nfs):
    names = nfs.n1.run("""
        mkdir d; touch d/{kept,deleted,.nfsrc}; exec 3<d/deleted; rm d/deleted
        ls -A d | grep -q '^.nfs0'
        swarmcache cp -r d copy
        echo $(ls -A "$(swarmcache get --strict d)"; ls -A copy)
    """)

    assert names == ".nfsrc kept .nfsrc kept"


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_a_relative_path_names_the_same_file_after_its_directory_was_renamed(nfs):
    nfs.server.run("mkdir -p a/b; echo old >a/b/f; chown -R ann: a")
    job = nfs.n1.start("""
        cd a/b; touch /var/tmp/entered; until [ -e /var/tmp/renamed ]; do sleep 0.2; done
        { read -r file; read -r directory; } < <(swarmcache get f .)
        cat "$file" "$directory/f"
        echo result >/var/tmp/result; swarmcache cp /var/tmp/result .
    """)

    nfs.server.run("""
        wait_for 60 test -e /local/n1/tmp/entered
        mv a a.old; mkdir -p a/b; echo new >a/b/f; touch /local/n1/tmp/renamed
    """)

    assert job.output().split() == ["old", "old"]
    assert nfs.server.run("echo a*/b/result") == "a.old/b/result"
