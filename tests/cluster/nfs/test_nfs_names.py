"""Requests resolve paths as the server does, although the NFS client caches names."""

import json

import pytest

from tests.support.nfs import MARKS, MOUNT_POINTS, PERIODIC_CALLS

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
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_answers

client = swarmcache.Client()
read = lambda path: open(path).read().strip() if os.path.exists(path) else "missing"
(bundle,) = get_answers(Request(client.connections, [b"bundle/list.bundle"]).replace(bundle=None))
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


def test_another_node_completes_a_copy_that_has_delivered_a_part(nfs):
    nfs.n1.run("""
        mkdir out; echo 1 >out/score; mkfifo out/pipe
        swarmcache cp -r out run1 || test $? = 4; test -e run1/score
    """)

    nfs.n2.run("rm out/pipe; echo 2 >out/late; swarmcache cp -r out run1")

    assert nfs.server.run("ls -A run1 | xargs") == "late score"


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


# Runs on a node. It edits the files on the server's disk, of which its NFS client learns nothing.
EDIT_AND_LOOK = """
import json, os, sys, time, swarmcache

exported, plain, *periodic = sys.argv[1:]
client, fadvise, readv, missed = swarmcache.Client(), os.posix_fadvise, os.readv, {}
names = ["few/a", "some/link", *(f"some/{n}" for n in range(12))]
names += [f"many/{name}" for name in os.listdir(f"{exported}/tree/many")[::-37]]

def calls():
    text = open("/proc/self/mountstats").read().split(f" on /{os.getcwd().split('/')[1]} ")[1]
    lines = text.split("device ")[0].split("per-op statistics")[1].strip().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.split()[0][:-1] not in periodic)

def edit(name):
    with open(f"{exported}/tree/{name}", "r+") as file:
        file.write(os.urandom(4).hex())

def look(case, tree="tree"):
    copy = client.get(tree, strict=True)
    read = lambda top, name: open(f"{top}/{name}").read()
    missed[case] = [name for name in names if read(copy, name) != read(f"{exported}/tree", name)]

def edit_and_look(case, tree="tree"):
    for name in names:
        edit(name)
    look(case, tree)

look("cold")
before = calls()
look("unchanged")
calls_of_a_hit = calls() - before
edit_and_look("warm")
time.sleep(1)
edit_and_look("a second later")
for kept in ([True], [False, True], [True, False]):
    drops = {}
    def drop(fd, *rest):
        count = drops[os.fstat(fd).st_ino] = drops.get(os.fstat(fd).st_ino, -1) + 1
        kept[count % len(kept)] or fadvise(fd, *rest)
    os.posix_fadvise = drop
    edit_and_look(f"pages kept: {kept}")

def list_too(fd, *rest):
    fadvise(fd, *rest)
    os.listdir(f"/proc/self/fd/{fd}")
os.posix_fadvise = list_too
edit_and_look("beside another listing")
os.posix_fadvise = fadvise

look("cold, nordirplus", plain + "/tree")
edit_and_look("nordirplus", plain + "/tree")

for name in ("some/5", "few/a"):
    def read_and_edit(fd, buffers):
        count = readv(fd, buffers)
        if os.readlink(f"/proc/self/fd/{fd}").endswith(name):
            os.readv = readv
            edit(name)
        return count
    if os.getcwd().startswith("/nfs/"):  # NFS 3 checks within the reply to READ
        os.readv = read_and_edit
        edit_and_look(f"{name} while it is open")
print(json.dumps([calls_of_a_hit, missed]))
"""


def test_a_scan_takes_attributes_from_listings_and_misses_no_edit(nfs):
    entries = 320  # with such names, three batches of the scan
    nfs.server.run(f"""
        mkdir -p tree/{{few,some,many}}; ln -s 0 tree/some/link
        touch tree/few/a tree/some/{{0..11}} tree/many/{"x" * 200}{{1..{entries}}}
        chown -R ann: .
        on n1 mount --mkdir -t nfs -o vers={nfs.version},nolock,actimeo=3600,nordirplus \\
            nfs01:$PWD /run/plain{nfs.version}
    """)
    nfs.n1.run(f"cat >/var/tmp/edit.py <<'END'\n{EDIT_AND_LOOK}\nEND")

    arguments = [nfs.server.directory, f"/run/plain{nfs.version}", *PERIODIC_CALLS]
    output = nfs.n1.run(f"python /var/tmp/edit.py {' '.join(arguments)}")

    calls_of_a_hit, missed = json.loads(output)
    assert missed == {case: [] for case in missed}
    assert calls_of_a_hit < entries / 8
