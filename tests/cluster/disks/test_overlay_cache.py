"""A cache on an overlay without ``xino``, whose files have another device than its directories."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from swarmcache.engine.layout.user_tree import UserTree
from swarmcache.store.node.extraction import Extractions
from swarmcache.system.files import directory_identity
from testbed.box import require, wait_until
from tests.support.directories.cached_trees import Tree, reopening
from tests.support.disk_helpers import ME
from tests.support.local_daemons import LocalDaemons
from tests.support.run.jobs import run
from tests.support.run.mounts import LARGE, originals_under, put

pytestmark = [pytest.mark.box, pytest.mark.slow]


@pytest.fixture
def overlay(tmp_path):
    """The root of a diskless node: a tmpfs over an image."""
    require()
    image, memory, root = (tmp_path / name for name in ("image", "memory", "root"))
    with ExitStack() as stack:

        def mount(kind, options, point):
            point.mkdir()
            subprocess.run(["mount", "-t", kind, "-o", options, "none", point], check=True)
            stack.callback(subprocess.run, ["umount", "-l", point], check=True)

        mount("tmpfs", "mode=755", memory)
        for directory in (image, memory / "upper", memory / "work"):
            directory.mkdir()
        layers = f"lowerdir={image},upperdir={memory}/upper,workdir={memory}/work"
        mount("overlay", f"{layers},xino=off", root)
        yield root


def test_a_job_gets_a_directory_with_a_large_file(tmp_path, overlay):
    put(tmp_path / "nfs", "small")
    put(tmp_path / "nfs", "large", size=LARGE)
    os.link(tmp_path / "nfs/large", tmp_path / "nfs/second")
    cache = f"--cache-dir={overlay}"

    done = run(tmp_path, cache, "--data=D=nfs", "sh", "-c", "stat -f -c %T $D/large $D/second")
    uncached, said = originals_under(tmp_path, cache, "--mount=nfs")

    assert done.stdout.split() == ["overlayfs"] * 2, done.stderr
    assert not uncached, said


def test_a_daemon_shows_an_open_copy_as_in_use_and_removes_it_later(tmp_path, overlay):
    put(tmp_path, "large", size=LARGE)
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon(cache_dir=overlay / "cache")
        [copy] = node.get(tmp_path / "large")

        with open(copy, "rb"):
            wait_until(lambda: node.status(measure=True)["node"]["usage"]["in_use"], 60, "its use")
        assert node.run("rm", tmp_path / "large").returncode == 0

    assert not os.path.lexists(copy)


@pytest.mark.parametrize("is_of_0_16", [False, True])
def test_directories_are_recognised_when_they_get_other_inodes(overlay, monkeypatch, is_of_0_16):
    with reopening(overlay / "cache") as reopen:
        with monkeypatch.context() as patch:
            if is_of_0_16:
                patch.setattr(directory_identity, "is_overlay", lambda _: False)
            cache = reopen()
            Tree("/nfs/set", {"cat/1": b"c", "dog/1": b"d"}).get(cache)
            build = Extractions(cache.trees).begin(ME, b"archive", 4096, 3)
            os.mkdir(build.path + b"/sub")
            build.commit()
        if is_of_0_16:
            (overlay / "cache/.swarmcache/form-3").unlink()
        cache = reopen()
        (cat,) = overlay.glob("cache/*/nfs/set/cat")
        inode = cat.stat().st_ino

        subprocess.run(["mount", "-o", "remount", overlay], check=True)  # drops unused entries

        assert cat.stat().st_ino != inode
        Tree("/nfs/set", {"dog/1": b"d"}).get(cache)
        assert os.listdir(cat.parent) == ["dog"]
        assert Extractions(cache.trees).lookup(ME, b"archive") == build.path


def test_the_links_to_a_lost_object_are_found(overlay):
    put(overlay, "object")
    status = (overlay / "object").stat()
    fd = os.open(overlay, os.O_RDONLY)
    tree = UserTree(bytes(overlay), fd, status.st_dev)
    tree.link(ME, b"/nfs/d/a", ("object", fd), ("scratch", fd), set())

    list(tree.unlink_everywhere({status.st_ino}))

    os.close(fd)
    assert not os.path.lexists(tree.path(ME, b"/nfs/d/a"))
