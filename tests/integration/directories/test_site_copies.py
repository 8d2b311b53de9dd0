"""Users share the small files of a directory that root has prefetched, if they may read them."""

import json
import math
import os
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.directories.client.root import Root
from swarmcache.directories.client.scan import scan_directory
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import Scan
from testbed.box import wait_until
from tests.support.directories.site_copies import CLIENT, LIES, get
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import contents, put
from tests.support.users import ANN, BEN

pytestmark = [pytest.mark.as_root, pytest.mark.slow]

SIZE = 1000
SECRET = b"not for ann".ljust(SIZE)


@pytest.fixture(scope="module")
def site():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        settings = f'[file_servers.nfs]\npaths = ["{directory}/sources"]\n'
        with LocalDaemons(directory) as daemons:
            daemons.start_tracker()
            a, b = (daemons.start_daemon(name, settings) for name in "ab")
            yield SimpleNamespace(sources=directory / "sources", a=a, b=b)


@pytest.fixture
def tree(site, request):
    top = site.sources / request.node.name
    for part in ("a", "b"):
        for number in range(5):
            put(top / part / str(number), SIZE)
    return top


def prefetch(site, tree):
    done = site.a.run("prefetch", "--all", tree)
    assert done.returncode == 0, done.stderr


def shared_names(node, copy, tree):
    """The files of a user's copy that are root's too."""
    of_root = node.cache_dir / "root" / tree.relative_to("/")
    files = [name for name in contents(copy) if not (copy / name).is_symlink()]
    return {
        name
        for name in files
        if (of_root / name).exists() and (copy / name).samefile(of_root / name)
    }


def scan(tree):
    workers = Workers(1)
    task = Scan(0, 1, False, False, [], shared=False, stable_inodes=True)
    snapshot = scan_directory(Root(bytes(tree)), task, workers, lambda: math.inf)
    workers.close()
    return snapshot


def get_with_roots_snapshot(node, tree, uid, snapshot=None):
    return get(node, tree, uid, LIES + CLIENT, snapshot or scan(tree))[0]


def test_all_users_on_all_nodes_get_a_hit_on_roots_files(site, tree):
    put(tree / "large", 2 << 20)
    put(tree / "empty", b"")
    prefetch(site, tree)

    for node in (site.a, site.b):
        for uid in (ANN, BEN):
            copy, moved_bytes = get(node, tree, uid)

            assert moved_bytes == 0
            assert contents(copy) == contents(tree)
            assert shared_names(node, copy, tree) >= contents(tree).keys() - {"large"}


def test_a_program_that_only_its_owner_can_run_is_shared_with_the_others(site, tree):
    os.chown(tree / "a/0", ANN, ANN)
    (tree / "a/0").chmod(0o744)
    prefetch(site, tree)

    anns, bens = (get(site.a, tree, uid)[0] for uid in (ANN, BEN))

    assert (anns / "a/0").stat().st_uid == ANN
    assert shared_names(site.a, anns, tree) == contents(tree).keys() - {"a/0"}
    assert shared_names(site.a, bens, tree) == contents(tree).keys()


def test_a_subdirectory_and_a_directory_of_links_are_shared_too(site, tree):
    links = tree.with_name(tree.name + "-links")
    links.mkdir()
    (links / "sample").symlink_to(tree / "b" / "3")
    prefetch(site, tree)

    for directory in (tree / "a", links):
        copy, moved_bytes = get(site.b, directory, ANN)

        assert moved_bytes == 0
        assert contents(copy) == contents(directory)


def test_a_file_that_has_changed_since_the_prefetch_is_read_by_the_user(site, tree):
    prefetch(site, tree)
    put(tree / "a" / "0", SIZE)

    copy, moved_bytes = get(site.b, tree, ANN)

    assert moved_bytes == SIZE
    assert contents(copy) == contents(tree)
    assert shared_names(site.b, copy, tree) == contents(tree).keys() - {"a/0"}


def test_a_pinned_site_copy_keeps_the_large_files_of_a_later_prefetch(site, tree):
    prefetch(site, tree)
    site.b.run("pin", tree).check_returncode()
    large = put(tree / "large", 2 << 20)
    prefetch(site, tree)
    large.unlink()
    put(tree / "newer", 2 << 20)
    prefetch(site, tree)

    def large_files_after_forget():
        site.b.run("forget", "--unused-for=0", tree)
        rows = json.loads(site.b.run("ls", "--json", tree).stdout)
        return [Path(row["path"]).name for row in rows if row["size_bytes"] > SIZE]

    wait_until(lambda: "large" not in large_files_after_forget(), 60, "the old file to go")
    assert large_files_after_forget() == ["newer"]
    assert get(site.b, tree, ANN)[1] == 0


def test_a_prefetch_removes_from_a_site_copy_what_the_source_has_lost(site, tree):
    put(tree / "large", 2 << 20)
    prefetch(site, tree)
    of_ann, _ = get(site.b, tree, ANN)
    before = contents(tree)
    (tree / "a").rename(tree / "renamed")
    (tree / "b" / "0").unlink()

    prefetch(site, tree)

    of_root = site.b.cache_dir / "root" / tree.relative_to("/")
    assert contents(of_root).keys() == contents(tree).keys() - {"large"}
    assert contents(of_ann) == before


def test_one_node_asks_the_file_server_for_all(site, tree):
    """A second check would find the directory closed, which an old scan does not see."""
    prefetch(site, tree)
    get(site.a, tree, ANN)
    (tree / "a").chmod(0o700)

    done = site.b.run("get", "--strict", "--max-stale=1h", tree, uid=ANN)

    copy = Path(os.fsdecode(done.stdout.strip()))
    assert shared_names(site.b, copy, tree) == contents(tree).keys()


def test_a_user_cannot_change_a_shared_file(site, tree):
    prefetch(site, tree)
    copy, _ = get(site.a, tree, ANN)

    for script in ("echo >>a/0", "chmod u+w a/0", "touch a/0"):
        as_ann = {"user": ANN, "group": ANN, "extra_groups": []}
        done = subprocess.run(["sh", "-c", script], cwd=copy, check=False, **as_ann)

        assert done.returncode != 0, script

    bens, _ = get(site.a, tree, BEN)
    subprocess.run(["sh", "-c", "rm -f a/0 && echo mine >a/0"], cwd=copy, check=True, **as_ann)
    assert contents(bens) == contents(get(site.a, tree, BEN)[0]) == contents(tree)
    assert contents(get(site.a, tree, ANN)[0]) == contents(tree)


def deny_by_acl(path):
    subprocess.run(["setfacl", "-m", f"u:{ANN}:-", path], check=True)


DENIALS = {
    "mode": lambda secret: secret.chmod(0o600),
    "acl": deny_by_acl,
    "closed_parent": lambda secret: secret.parent.chmod(0o700),
    "acl_of_parent": lambda secret: deny_by_acl(secret.parent),
}


@pytest.mark.parametrize("denial", DENIALS)
def test_a_denied_file_reaches_no_user_even_with_a_forged_snapshot(site, tree, denial):
    DENIALS[denial](put(tree / "b" / "secret", SECRET))
    prefetch(site, tree)

    honest, _ = get(site.a, tree, ANN)
    forged = get_with_roots_snapshot(site.b, tree, ANN)

    assert (honest / "b").is_symlink() or (honest / "b" / "secret").is_symlink()
    assert (honest / "a" / "0").stat().st_nlink == 2, "the other files are still shared"
    assert (forged / "b" / "secret").read_bytes() == bytes(SIZE)


def test_access_to_a_new_file_does_not_open_the_private_one_that_it_has_replaced(site, tree):
    secret = put(tree / "b" / "secret", SECRET)
    secret.chmod(0o600)
    prefetch(site, tree)
    snapshot = scan(tree)
    put(tree / "b" / "public", SIZE).replace(secret)

    copy = get_with_roots_snapshot(site.a, tree, ANN, snapshot)

    assert (copy / "b" / "secret").read_bytes() == bytes(SIZE)


def test_access_through_a_symbolic_link_does_not_count(site, tree):
    prefetch(site, tree)
    snapshot = scan(tree)
    (tree / "b").rename(tree / "moved")
    (tree / "b").symlink_to("moved")

    copy = get_with_roots_snapshot(site.a, tree, ANN, snapshot)

    assert (copy / "b" / "0").read_bytes() == bytes(SIZE)


@pytest.mark.box
def test_access_on_another_mount_does_not_count(site, tree):
    prefetch(site, tree)
    snapshot = scan(tree)

    subprocess.run(["mount", "--bind", tree / "b", tree / "b"], check=True)
    try:
        copy = get_with_roots_snapshot(site.a, tree, ANN, snapshot)
    finally:
        subprocess.run(["umount", "--lazy", tree / "b"], check=True)

    assert (copy / "b" / "0").read_bytes() == bytes(SIZE)


def test_the_permit_of_one_user_is_none_for_another(site, tree):
    deny_by_acl(put(tree / "secret", SECRET))
    prefetch(site, tree)

    of_ben = get_with_roots_snapshot(site.a, tree, BEN)
    of_ann = get_with_roots_snapshot(site.a, tree, ANN)

    assert (of_ben / "secret").read_bytes() == SECRET
    assert (of_ann / "secret").read_bytes() == bytes(SIZE)


def test_what_a_users_client_has_made_up_reaches_no_other_user(site, tree):
    made_up = get_with_roots_snapshot(site.a, tree, ANN)
    prefetch(site, tree)

    assert (made_up / "a" / "0").read_bytes() == bytes(SIZE)
    assert contents(get(site.a, tree, BEN)[0]) == contents(tree)


@pytest.mark.parametrize("removed", ["a/0", "a", "."])
def test_files_that_a_user_has_removed_are_shared_again(site, tree, removed):
    prefetch(site, tree)
    copy, _ = get(site.a, tree, ANN)
    subprocess.run(["find", copy / removed, "-type", "f", "-delete"], user=ANN, cwd="/", check=True)

    assert get(site.a, tree, ANN) == (copy, 0)
    assert shared_names(site.a, copy, tree) == contents(tree).keys()
