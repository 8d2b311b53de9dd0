"""Requests that would empty a copy while a job has it mounted over its original."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmcache import Client
from swarmcache.engine.client.cache_client import remove_denied
from swarmcache.tools.cache.stored import POSTPONED
from testbed.box import wait_until
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

SIZES = {"large": 2 << 20, "small": 1, "sub/large": 2 << 20, "sub/small": 1}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("mounted")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture
def client(node):
    with Client(node.socket) as client:
        yield client


@contextmanager
def mounted(client, source):
    """Fill a directory, and yield its copy while a process has that mounted."""
    (source / "sub").mkdir(parents=True)
    for name, size_bytes in SIZES.items():
        (source / name).write_bytes(b"x" * size_bytes)
    copy = client.get(source, strict=True)

    command = ["unshare", "-rm", "sh", "-c", 'mount --bind "$0" "$1" && echo && exec cat']
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*command, copy, source], **pipes) as job:
        assert job.stdout.readline() == b"\n"
        yield Path(copy)


def files_in(copy):
    return {name for name in SIZES if (copy / name).is_file()}


def test_removals_wait_for_the_job_unless_a_get_cancels_them(node, client, tmp_path):
    with (
        mounted(client, tmp_path / "wanted") as wanted,
        mounted(client, tmp_path / "whole") as whole,
        mounted(client, tmp_path / "part") as part,
        mounted(client, tmp_path / "denied") as denied,
    ):
        paths = [tmp_path / name for name in ("wanted", "whole", "part/sub")]
        in_this_job = [*COMMAND, "rm", f"--socket={node.socket}", *paths]
        done = subprocess.run(in_this_job, capture_output=True, check=False)
        remove_denied(client.connections, [bytes(tmp_path / "denied")], None)

        assert (done.returncode, os.fsdecode(done.stderr).count(POSTPONED)) == (0, 3)
        assert [files_in(copy) for copy in (wanted, whole, part, denied)] == [set(SIZES)] * 4
        client.get(tmp_path / "wanted", strict=True)

    wait_until(lambda: not files_in(whole), 60, "the removal of the directory")
    wait_until(lambda: files_in(part) == {"large", "small"}, 60, "the removal of the part")
    wait_until(lambda: "small" not in files_in(denied), 60, "the removal after the denial")
    assert files_in(wanted) == set(SIZES)


def test_force_removes_a_mounted_copy_at_once(node, client, tmp_path):
    with mounted(client, tmp_path) as copy:
        assert node.run("rm", "--force", tmp_path).returncode == 0

        assert not files_in(copy)


def test_a_mounted_file_does_not_become_a_link_to_itself(client, tmp_path):
    with mounted(client, tmp_path) as copy:
        (tmp_path / "small").unlink()
        os.mkfifo(tmp_path / "small")  # like an unreadable file, even for root

        assert client.get(tmp_path) == str(tmp_path)
        assert files_in(copy) == set(SIZES)

    assert client.get(tmp_path) == str(copy)
