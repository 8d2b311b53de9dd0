"""What a user finds after the ``get`` of a directory was interrupted in a large file."""

import os
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.wire.snapshot import DirectorySource
from testbed.box import wait_until
from testbed.fork_server import Forked
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons
from tests.support.tight_disk import TightDisk
from tests.support.trees import contents, put
from tests.support.users import OWN_NAME

pytestmark = pytest.mark.slow


class Site:
    """A daemon, and a directory with a small and a large file."""

    def __init__(self, directory, daemons):
        self.source, self.disk, self._daemons = directory / "model", TightDisk(directory), daemons
        put(self.source / "config", 512 << 10)
        put(self.source / "weights", 2 << 20)

        self.disk.fill(0)
        daemons.start_tracker()
        self.start_daemon()

    def start_daemon(self):
        settings = f'[file_servers.nfs]\npaths = ["{self.source}"]\n'
        disk = self.disk
        self.node = self._daemons.start_daemon(
            "a", settings, disk.cache_dir, disk.command, forked=True
        )

    @contextmanager
    def cancelled_in(self, file):
        """Cancel a ``get`` while the daemon reads a file. That read ends after the block."""
        command = [*COMMAND, "get", f"--socket={self.node.socket}", self.source]
        with self.disk.gate(file) as is_reached:
            with Forked(command, stdout=subprocess.DEVNULL, env={}) as get:
                try:
                    wait_until(is_reached, PATIENCE_S, "a read")
                finally:
                    get.kill()
            yield


@pytest.fixture
def site(root):
    with LocalDaemons(root.parent) as daemons:
        yield Site(root.parent, daemons)


def test_ls_names_an_unfinished_directory_after_a_restart(site):
    with site.cancelled_in(site.source / "weights"):
        site.node.kill()
    site.start_daemon()

    said = site.node.run("ls").stderr.decode()
    assert f"'{site.source}': an unfinished directory takes up to 512.0 KiB" in said

    assert site.node.run("rm", site.source).returncode == 0
    assert not site.node.run("ls").stderr


def test_a_cancelled_directory_is_listed_as_unfinished_and_is_no_error(site):
    with site.cancelled_in(site.source / "weights"):
        wait_until(lambda: not site.node.status()["node"]["downloads"], PATIENCE_S, "the cancel")

        listed = site.node.run("ls", "-d", site.source)
        pinned = site.node.run("pin", site.source)

    assert f"'{site.source}': its copy is unfinished" in listed.stderr.decode()
    assert listed.returncode == 0, listed.stderr
    assert pinned.returncode == 0, pinned.stderr

    site.node.get(site.source)
    assert not site.node.run("ls", "-d", site.source).stderr


@pytest.mark.parametrize("crashes", [False, True])
def test_a_pinned_directory_is_whole_and_pinned_after_a_cancelled_check(site, crashes):
    copy = Path(os.fsdecode(*site.node.get(site.source)))
    assert site.node.run("pin", site.source).returncode == 0
    (copy / "weights").chmod(0o444)

    with site.cancelled_in(copy / "weights"):
        if crashes:
            site.node.kill()
    if crashes:
        site.start_daemon()

    wait_until((copy / "weights").exists, PATIENCE_S, "the end of the check")
    assert contents(copy) == contents(site.source)
    pins = {Path(row["path"]).name: row["pinned_by"] for row in site.node.listed()}
    assert pins["weights"]


@pytest.mark.slow
def test_rm_removes_the_partial_snapshot_that_a_killed_daemon_has_left(tmp_path):
    source = DirectorySource(bytes(tmp_path / "set"), os.geteuid())
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 1 << 30, "min_age_s": 0.0}
    with closing(Cache.open([tmp_path / "cache"], **limits)) as cache:
        cache.begin(source.snapshot_version(b"", 100), 1 << 20, OWN_NAME).close()

    with LocalDaemons(tmp_path) as daemons:
        node = daemons.start_daemon(cache_dir=tmp_path / "cache")
        assert os.listdir(node.cache_dir / ".swarmcache/partial")
        node.run("rm", source.root)

        assert not os.listdir(node.cache_dir / ".swarmcache/partial")
