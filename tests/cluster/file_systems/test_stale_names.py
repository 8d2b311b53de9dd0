"""Stale names without Lustre: ``lstat`` gives another inode than the listing."""

import os
import subprocess
from contextlib import ExitStack
from itertools import count
from math import inf
from pathlib import Path

import pytest

from swarmcache.directories.client.root import FileSystemTypes, Root
from swarmcache.directories.client.scan import scan_directory, scan_selection
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.snapshot import Kind, Snapshot
from swarmcache.errors import SourceChanged
from swarmcache.system.files import stale_names
from testbed.box import wait_until
from testbed.installation import install
from tests.file_systems.shell import Shell
from tests.support.fuse_server import FuseServer

pytestmark = [pytest.mark.box, pytest.mark.slow]

SCAN = Scan(0, 0, use_slot=False, careful=False, local_types=[], shared=True, stable_inodes=True)
STALE = {"stale", "stale.d", "to-stale", "to-stale.d", "to-via-f"}


def unmount_if_mounted(path):
    if subprocess.run(["mountpoint", "--quiet", path], check=False).returncode == 0:
        subprocess.run(["umount", "--lazy", path], check=True)


@pytest.fixture
def tree(tmp_path):
    """Each entry called "stale" leads to another file of the same disk, through a bind mount."""
    script = """
        mkdir -p old {tree,outside}/{stale.d,current.d}
        touch old/f {tree,outside}/{stale,current,{stale.d,current.d}/f}
        ln -s stale.d outside/via
        for name in stale current stale.d via/f current.d/f; do
            ln -s ../outside/$name tree/to-${name/\\//-}
        done
    """
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True)
    with ExitStack() as stack:
        for path in list(tmp_path.glob("*/stale*")):
            old = tmp_path / ("old" if path.is_dir() else "old/f")
            subprocess.run(["mount", "--bind", old, path], check=True)
            stack.callback(unmount_if_mounted, path)
        yield Root(bytes(tmp_path / "tree"))


@pytest.fixture
def like_lustre(tree, monkeypatch):
    monkeypatch.setattr(stale_names, "STALE_NAME_TYPES", {FileSystemTypes().of(tree.status.st_dev)})


def names_of(kind, snapshot):
    return {entry.name.decode() for entry in Snapshot(snapshot).entries() if entry.kind is kind}


def scan_without(tree, names):
    """Scan the tree with only those of its stale entries that are not named."""
    for name in names:
        path = Path(os.fsdecode(tree.path), name)
        if path.is_symlink():
            path.unlink()
        else:
            subprocess.run(["umount", path], check=True)
    return scan_directory(tree, SCAN, Workers(0), lambda: inf)


@pytest.mark.parametrize("name", sorted(STALE))
def test_a_scan_fails_at_a_stale_name(tree, like_lustre, name):
    with pytest.raises(SourceChanged, match=f"the former '{name}'"):
        scan_without(tree, STALE - {name})


def test_a_scan_copies_current_names(tree, like_lustre):
    snapshot = scan_without(tree, STALE)

    copied = {"current", "current.d/f", "stale", "stale.d/f", "to-current", "to-current.d-f"}
    assert (names_of(Kind.ORIGINAL, snapshot), names_of(Kind.FILE, snapshot)) == (set(), copied)


def test_a_name_that_is_replaced_all_the_time_is_not_stale(tmp_path, monkeypatch):
    (tmp_path / "tree").mkdir()
    root, numbers = Root(bytes(tmp_path / "tree")), count()
    monkeypatch.setattr(stale_names, "STALE_NAME_TYPES", {FileSystemTypes().of(root.status.st_dev)})

    def replace():
        kept = tmp_path / str(next(numbers))  # so that no inode is used again
        kept.touch()
        os.link(kept, tmp_path / "next")
        os.rename(tmp_path / "next", tmp_path / "tree/status")
        return inf

    assert names_of(Kind.FILE, scan_directory(root, SCAN, Workers(0), replace)) == {"status"}


def test_the_numbers_of_a_servers_disk_in_a_listing_say_nothing():
    own = 1 << 63

    assert stale_names.disagree(own + 1, own + 2)
    assert not stale_names.disagree(1, own + 2)


def test_a_selection_leaves_stale_names_out(tree, like_lustre):
    names = [b"current", b"current.d/f", b"stale", b"stale.d/f"]

    snapshot = scan_selection(tree, names, SCAN, Workers(0), lambda: inf)

    assert names_of(Kind.FILE, snapshot) == {"current", "current.d/f"}


def test_other_file_systems_are_not_checked(tree):
    assert not names_of(Kind.ORIGINAL, scan_directory(tree, SCAN, Workers(0), lambda: inf))


def test_a_job_drops_the_mounts_on_stale_names_and_says_so(tmp_path):
    """The mock's client keeps names for an hour, and this installation takes it for Lustre."""
    install(tmp_path / "venv")
    (module,) = tmp_path.glob("venv/lib/*/site-packages/swarmcache/system/files/stale_names.py")
    module.write_text(module.read_text() + "STALE_UNDER_MOUNT_TYPES.add('fuse.mock')\n")
    nfs = tmp_path / "nfs"
    run = [f"{tmp_path}/venv/bin/swarmcache", "run", f"--cache-dir={tmp_path}", f"--mount={nfs}"]
    mounted = f"findmnt -rno TARGET | sed -n 's,^{nfs}/,,p' | sort | xargs"

    with FuseServer(nfs, name_cache_s=3600) as server:
        for name in ("kept", "moved", "replaced"):
            server.put(name, b"old")

        with Shell([*run, "--"]) as job:
            assert job.run(mounted) == "kept moved replaced"

            del server.files["moved"]
            server.put("replaced", b"new")
            server.directory.mtime_ns += 10**9

            wait_until(lambda: job.run(mounted) == "kept", 100, "the mounts to go", pause_max_s=1)
            wait_until(lambda: f"using the original of {nfs}/moved" in job.stderr, 100, "a word")
