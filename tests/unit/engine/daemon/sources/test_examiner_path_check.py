"""Descriptors from other mount namespaces and from private mounts."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from swarmcache.engine.config import load
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources.examiner import SourceExaminer
from swarmcache.errors import SourceFailed, SourceUnreadable
from tests.support.fuse_server import FuseServer

pytestmark = pytest.mark.box

ANN = 6001
GROUPS = tuple(range(7000, 7300))
JOB = f"""
import os, socket, subprocess, sys
address, path, *bind = sys.argv[1:]
if bind:
    subprocess.run(["mount", "--bind", *bind], check=True)
os.setgroups({GROUPS}), os.setgid({ANN}), os.setuid({ANN})
with socket.socket(socket.AF_UNIX) as client:
    client.connect(address)
    socket.send_fds(client, [b"x"], [os.open(path, os.O_RDONLY)])
    client.recv(1)
"""


@pytest.fixture
def examiner() -> Iterator[SourceExaminer]:
    with closing(SourceExaminer(load({}, {}, Path("/dev/null")))) as examiner:
        yield examiner


@contextmanager
def opened_by_job(root: Path, path: Path, *bind: Path) -> Iterator[tuple[int, Credentials]]:
    """``path`` as ANN opens it in a new mount namespace, after an optional bind mount."""
    address = root.with_name("socket")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(bytes(address))
        address.chmod(0o777)
        listener.listen()
        listener.settimeout(30)
        job = subprocess.Popen(["unshare", "-m", sys.executable, "-c", JOB, address, path, *bind])
        with job, listener.accept()[0] as connection:
            _, (fd,), _, _ = socket.recv_fds(connection, 1, 1)
            try:
                yield fd, Credentials.of_peer(connection)
            finally:
                os.close(fd)


def test_under_root_squash_the_path_is_checked_as_the_client(
    examiner: SourceExaminer, root: Path
) -> None:
    with FuseServer(root, root_squash=True) as server:
        path = server.put("file", b"data")
        groups = os.getgroups()
        with opened_by_job(root, path) as (fd, client):
            assert client == Credentials(ANN, ANN, GROUPS)
            assert examiner.examine(fd, client).version.path == bytes(path)

            # This comes last, since a denied lookup can make the kernel drop the file's name.
            with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
                examiner.examine(fd)

        assert os.getgroups() == groups
        with pytest.raises(PermissionError):  # this thread is root again
            path.stat()


def test_under_root_squash_a_file_mounted_over_another_is_refused(
    examiner: SourceExaminer, root: Path
) -> None:
    with FuseServer(root, root_squash=True) as server, FuseServer(root.with_name("own")) as own:
        path = server.put("file", b"real")
        own.put("file", b"fake")  # the same size, times and inode number
        with opened_by_job(root, path, own.point, server.point) as (fd, client):
            assert os.readlink(f"/proc/self/fd/{fd}") == str(path)
            with pytest.raises(SourceUnreadable, match="cannot resolve this path"):
                examiner.examine(fd, client)
            assert examiner.examine_all([fd], client) == [None]


def test_the_error_for_a_private_fuse_mount_names_the_mount_option(
    examiner: SourceExaminer, root: Path
) -> None:
    with (
        FuseServer(root, private_to=ANN) as server,
        opened_by_job(root, server.put("file", b"data")) as (fd, client),
        pytest.raises(SourceFailed, match=r"FUSE.*allow_other"),
    ):
        examiner.examine(fd, client)
