"""Disks that hang on command.

    with hanging_disk(tmp_path, size_mib=64) as disk:
        disk.hang()
        ...
        disk.answer()

A real ext4 on a loop device whose image is on a local sshfs mount. While the sshfs server is
stopped, the device completes no request, like a dying or disconnected one: cached pages can still
be read, and processes that wait for anything else cannot even be killed. Needs root.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from testbed.box import SFTP_SERVER, require, wait_until
from tests.support.loop_disks import LoopDisk, mounted

TIMEOUT_S = 60.0


@dataclass(frozen=True, kw_only=True)
class HangingDisk(LoopDisk):
    """A mounted disk and the server process behind it."""

    server: subprocess.Popen[bytes]

    def hang(self) -> None:
        self.server.send_signal(signal.SIGSTOP)

    def answer(self) -> None:
        self.server.send_signal(signal.SIGCONT)


@contextmanager
def served_directory(directory: Path, at: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Mount a directory at another place through sshfs; yields the process that serves it."""
    require()
    to_server, to_client = os.pipe(), os.pipe()
    # Its own session, or a shell that exits while it is stopped would kill it.
    server = subprocess.Popen(
        [SFTP_SERVER], stdin=to_server[0], stdout=to_client[1], start_new_session=True
    )
    client = subprocess.Popen(
        ["sshfs", "-f", "-o", "passive,direct_io,allow_other", f":{directory}", at],
        stdin=to_client[0],
        stdout=to_server[1],
        start_new_session=True,
    )
    for fd in (*to_server, *to_client):
        os.close(fd)
    try:
        wait_until(lambda: os.path.ismount(at), TIMEOUT_S, "sshfs to be mounted")
        yield server
    finally:
        server.send_signal(signal.SIGCONT)  # otherwise nothing here could exit
        subprocess.run(["umount", "--lazy", at], check=True)
        client.kill()  # a box created meanwhile has the mount too, and would keep it
        client.wait(TIMEOUT_S)
        server.wait(TIMEOUT_S)


@contextmanager
def hanging_disk(above: Path, size_mib: int) -> Iterator[HangingDisk]:
    """Make and mount a disk below ``above``."""
    images, served, path = above / "images", above / "served", above / "disk"
    for each in (images, served, path):
        each.mkdir(parents=True)
    with served_directory(images, served) as server, (images / "image").open("wb") as file:
        file.truncate(size_mib << 20)
        disk = HangingDisk(path, served / "image", server=server)
        with mounted(disk, "ext4"):
            try:
                yield disk
            finally:
                disk.answer()
