"""A running daemon recovers from cleaners such as tmpwatch, and stores faithful copies."""

import os
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons

CLEANERS = {
    "empty directories": "find . -mindepth 1 -type d -empty -delete",
    "everything": "find . -mindepth 1 -delete",
    "all files": "find . -type f -delete",
    "the daemon's part": "rm -r .swarmcache",
    "the index": "rm .swarmcache/index.sqlite*",
    "the cache directory": 'rm -r "$PWD"',
}


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("cleaners")


@pytest.fixture(scope="module")
def node(directory):
    with LocalDaemons(directory) as daemons:
        daemons.start_tracker()
        yield daemons.start_daemon()


def copy_of(node, source):
    [copy] = node.get(source)
    return Path(os.fsdecode(copy))


@pytest.mark.slow
@pytest.mark.parametrize("cleaner", CLEANERS)
def test_the_next_get_after_a_cleaner_is_cached(node, tmp_path, cleaner):
    old, new = tmp_path / "old", tmp_path / "new"
    old.write_bytes(b"old")
    new.write_bytes(b"new")
    node.get(old)
    node.wait_until_idle()

    subprocess.run(["sh", "-c", CLEANERS[cleaner]], cwd=node.cache_dir, check=True)

    assert [copy_of(node, source).read_bytes() for source in (new, old)] == [b"new", b"old"]
    assert [each["lost"] for each in node.status()["node"]["directories"]] == [""]
    assert "Traceback" not in node.said()


def test_the_daemon_listens_again_when_its_socket_is_removed(node):
    shutil.rmtree(node.socket.parent)
    wait_until(lambda: "listening on it again" in node.said(), 30, "a new socket")
    assert node.status()["node"]["tracker_connected"]


@pytest.mark.slow
def test_a_copy_keeps_holes_and_execute_bits_but_not_setuid(node, tmp_path):
    source = tmp_path / "tool"
    source.write_bytes(b"#!/bin/sh\nexit 7\n")
    os.truncate(source, 8 << 20)
    source.chmod(0o6750)

    copy = copy_of(node, source)

    assert stat.S_IMODE(copy.stat().st_mode) == 0o550
    assert copy.stat().st_blocks <= source.stat().st_blocks + 8
    assert copy.read_bytes() == source.read_bytes()
    assert subprocess.run([copy], check=False).returncode == 7
