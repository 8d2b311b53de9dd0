"""Links that leave one cached directory but stay within another, on real daemons."""

import os
import shutil
from pathlib import Path

import pytest

from swarmcache import Client
from tests.support.directories import two_nodes
from tests.support.directories.two_nodes import LARGE, USER, cluster, run
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import put

__all__ = ["cluster"]  # fixture


LINKS = {
    "file": "../b/small",
    "same file": "../b/small",
    "large": "../b/large",
    "chain": "../b/alias",
    "directory": "../b/sub",
    "same directory": "../b/sub",
    "out and back": "../a/own",
}


@pytest.fixture
def top(cluster, request):
    top = cluster.sources / request.node.name
    put(top / "a/own", b"own"), put(top / "b/small", b"small"), put(top / "b/large", LARGE)
    put(top / "b/sub/deep/f", b"f"), put(top / "b/sub/g", b"g")
    (top / "b/alias").symlink_to("small")
    (top / "b/sub/inside").symlink_to("deep/f")
    (top / "b/sub/outside").symlink_to("../small")
    for name, text in LINKS.items():
        (top / "a" / name).symlink_to(text)
    return top


def seen(directory):
    """What a job reads there."""
    walked = os.walk(directory, followlinks=True)
    files = (Path(parent, name) for parent, _, names in walked for name in names)
    return {str(file.relative_to(directory)): file.read_bytes() for file in files}


def get(node, path, uid=None):
    if uid is not None:
        return two_nodes.get(node, path, uid)
    with Client(node.socket) as client:
        return Path(client.get(path, strict=True))


def with_links(node, top, uid=None):
    """The inner copy, after the parent has put its links there."""
    copy = get(node, top / "a", uid)
    get(node, top, uid)
    assert (copy / "file").is_symlink()
    return copy


@pytest.mark.slow
def test_each_directory_writes_its_own_form_without_the_file_server(cluster, top):
    copy = with_links(cluster.a, top)

    with Client(cluster.a.socket) as client:
        for source, stale_s in [(top / "a", None), (top, None), (top / "a", 3600), (top, 3600)]:
            answer = client.get(source, strict=True, max_stale_s=stale_s)
            assert answer.from_file_server_bytes == 0 and seen(answer) == seen(source)
            assert (copy / "directory").is_symlink() == (source == top)

    assert {name: os.readlink(copy / name) for name in LINKS} == LINKS


@pytest.mark.slow
def test_an_inner_copy_with_links_is_served_and_rewritten_after_a_restart(root, top):
    settings = f'[file_servers.nfs]\npaths = ["{top}"]\n[cache]\nmin_free = 0\n'
    with LocalDaemons(root.parent) as daemons:
        daemons.start_tracker(settings)
        former = daemons.start_daemon("a", settings)
        with_links(former, top)
        former.end()
        restarted, peer = (daemons.start_daemon(name, settings) for name in "ab")

        run(restarted, "verify", top / "a")
        for node in (peer, restarted):
            with Client(node.socket) as client:
                answer = client.get(top / "a", strict=True)
            assert answer.from_file_server_bytes == 0 and seen(answer) == seen(top / "a")
            assert not Path(answer, "file").is_symlink()


def edit_in_place(path):
    before = path.stat()
    path.chmod(0o644), path.write_bytes(b"!"), path.chmod(0o444)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert path.stat().st_ctime_ns != before.st_ctime_ns


@pytest.mark.parametrize(
    "change", ["edit of the copy", "removal from the copy", "lost single file"]
)
def test_the_inner_copy_is_exact_if_the_parent_shows_something_else(cluster, top, change):
    copy = with_links(cluster.a, top).parent
    if change == "edit of the copy":
        edit_in_place(copy / "b/sub/g")
    elif change == "removal from the copy":
        shutil.rmtree(copy / "b/sub/deep")
    else:
        before = (top / "b/sub").stat()
        get(cluster.a, put(top / "b/sub/single"))
        (top / "b/sub/single").unlink()
        for directory in (top / "b/sub", copy / "b/sub"):
            os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))

    assert seen(get(cluster.a, top / "a")) == seen(top / "a")


@pytest.mark.as_root
def test_max_stale_notices_that_the_target_of_a_link_is_gone(cluster, top):
    for name in LINKS.keys() - {"file"}:
        (top / "a" / name).unlink()
    os.utime(top / "a", (0, 10**9))  # so that the copy's directory has no recent time
    copy = with_links(cluster.a, top, USER)

    (copy / "../b/small").unlink()
    done = cluster.a.run("get", "--strict", "--max-stale", "1h", top / "a", uid=USER)

    assert done.returncode == 0 and seen(copy) == seen(top / "a")


@pytest.mark.slow
def test_a_hold_of_the_inner_directory_keeps_the_parent(cluster, top):
    copy = with_links(cluster.a, top)

    with Client(cluster.a.socket) as client, client.hold(top / "a", strict=True):
        get(cluster.a, top)
        cluster.a.run("forget", "--unused-for", "0", top)

    assert seen(copy) == seen(top / "a")
