"""A job is told once that a mount of rclone or s3fs multiplies the traffic."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fuse_server import FuseServer
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.box

BIN = Path(sys.executable).parent
WARNING = "multiplies the traffic from its server. For an S3 bucket, use s3://"


@pytest.fixture
def mount(tmp_path, request):
    fs_type = getattr(request, "param", "fuse.rclone")
    with FuseServer(tmp_path / "bucket", "remote:data", fs_type=fs_type) as server:
        for name in "abc":
            server.put(name, name.encode() * 1000)
        yield server


@pytest.fixture
def node(mount, tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon()


def warnings_of(directory, socket, *words):
    environ = {"PATH": f"{BIN}:{os.defpath}", "SWARMCACHE_SOCKET": str(socket)}
    done = subprocess.run(
        ["swarmcache", *words],
        env=environ,
        cwd=directory,
        capture_output=True,
        text=True,
        check=True,
    )
    return [line for line in done.stderr.splitlines() if WARNING in line]


@pytest.mark.parametrize("mount", ["fuse.rclone", "fuse.s3fs"], indirect=True)
def test_get_warns_once_if_it_reads_from_the_mount(mount, node, tmp_path):
    (tmp_path / "link").symlink_to("bucket")

    (warning,) = warnings_of(tmp_path, node.socket, "get", "link/a", "link/b")

    assert f"{mount.point} is mounted by {mount.fs_type.removeprefix('fuse.')}," in warning
    assert node.said().count(WARNING) == 1
    assert warnings_of(tmp_path, node.socket, "get", "link/a") == []
    assert len(warnings_of(tmp_path, node.socket, "get", "bucket")) == 1


@pytest.mark.parametrize("mount", ["fuse.sshfs"], indirect=True)
def test_another_type_gets_no_warning(mount, node, tmp_path):
    assert warnings_of(tmp_path, node.socket, "get", "bucket/a") == []
    assert WARNING not in node.said()


def test_a_path_that_only_resembles_the_mount_point_gets_no_warning(mount, node, tmp_path):
    file = tmp_path / f"backup{mount.point}/a"
    file.parent.mkdir(parents=True)
    file.write_text("local")

    assert warnings_of(tmp_path, node.socket, "get", file) == []


def test_run_with_a_permanent_daemon_warns_once(mount, node, tmp_path):
    inputs = ["--data=A=bucket/a", "--prefetch=bucket/b"]

    assert len(warnings_of(tmp_path, node.socket, "run", *inputs, "true")) == 1


def test_run_warns_once_for_all_commands_of_the_job(mount, tmp_path):
    options = [f"--cache-dir={tmp_path}/cache", "--data=A=bucket/a"]
    job = ["sh", "-ec", "swarmcache get --strict bucket/b; swarmcache get --strict bucket/c"]

    assert len(warnings_of(tmp_path, tmp_path / "no-daemon", "run", *options, *job)) == 1
