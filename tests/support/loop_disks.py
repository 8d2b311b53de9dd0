"""Real file systems of a few hundred MiB, each in a file, mounted through the loop device.

    with loop_disk(tmp_path, "xfs", size_mib=320) as disk:
        cache = open_cache(disk.path / "cache")

The image is sparse, so a disk takes no more than what is written to it. Needs root.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmcache.system.files.disk_calls import sync_file_system
from testbed.box import wait_until

# mkfs refuses to make an XFS smaller than 300 MiB since xfsprogs 5.19.
XFS_MIN_MIB = 300
# -m 0: no blocks are reserved for root, so the daemon can fill all the free space.
FS_IOC_SHUTDOWN = 0x8004587D  # _IOR('X', 125, __u32): ext4 and XFS
NO_LOG_FLUSH = struct.pack("I", 2)
MKFS = {
    "ext3": ("mkfs.ext3", "-q", "-F", "-m", "0"),
    "ext4": ("mkfs.ext4", "-q", "-F", "-m", "0"),
    "xfs": ("mkfs.xfs", "-q", "-f"),
    "xfs-64k": ("mkfs.xfs", "-q", "-f", "-b", "size=65536"),
}


@dataclass(frozen=True)
class LoopDisk:
    """A mounted disk. ``path``, its top directory, is open to all users."""

    path: Path
    image: Path
    mount_options: tuple[str, ...] = ()

    def mount(self) -> None:
        """Mount it, or remount it after a loss once no process uses it.

        A mount namespace of a concurrent test can keep the former mount and its loop device alive.
        ``mount`` would reuse that device, and with it the file system that was shut down.
        """
        attached = ["losetup", "--associated", self.image]
        wait_until(lambda: not subprocess.check_output(attached), 100, "a free loop device")
        options = ",".join(["loop", *self.mount_options])
        _run("mount", "-o", options, str(self.image), str(self.path))
        self.path.chmod(0o755)

    @property
    def capacity_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_blocks * status.f_frsize

    @property
    def free_bytes(self) -> int:
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize

    def remount(self, *options: str) -> None:
        """Change mount options, as in ``remount("ro")``."""
        _run("mount", "-o", ",".join(["remount", *options]), str(self.path))

    def unmount(self) -> None:
        """Unmount the disk as if it were unplugged, even while it is in use."""
        _run("umount", "--lazy", str(self.path))

    def shut_down(self) -> None:
        """Shut the file system down, as after a device failure: every call now gives EIO.

        It is synced first, as on an idle system, so a write to a mapped file gives SIGBUS.
        """
        fd = os.open(self.path, os.O_RDONLY)
        try:
            sync_file_system(fd)
            fcntl.ioctl(fd, FS_IOC_SHUTDOWN, NO_LOG_FLUSH)
        finally:
            os.close(fd)

    def make_read_only(self) -> None:
        """Turn read-only, as ext4 with errors=remount-ro does on corruption.

        Unlike a remount, this works while files are open for writing.
        """
        device = _device_at(self.path)
        Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("damaged by a test")


@contextmanager
def loop_disk(above: Path, kind: str, size_mib: int, *mount_options: str) -> Iterator[LoopDisk]:
    """Make and mount a disk below ``above``, which every user must be able to reach."""
    assert kind != "xfs" or size_mib >= XFS_MIN_MIB, "mkfs.xfs would refuse"
    reasons = missing()
    if reasons and os.environ.get("CI") != "true":
        pytest.skip(f"no loop disk: {'; '.join(reasons)}")
    name = f"{kind}-{secrets.token_hex(4)}"
    image, path = above / f"{name}.image", above / name
    path.mkdir()
    with image.open("wb") as file:
        file.truncate(size_mib << 20)
    disk = LoopDisk(path, image, mount_options)
    try:
        with mounted(disk, kind):
            yield disk
    finally:
        image.unlink()
        path.rmdir()


@contextmanager
def mounted(disk: LoopDisk, kind: str) -> Iterator[None]:
    """Make a file system in the image, and mount it."""
    try:
        _run(*MKFS[kind], str(disk.image))
        disk.mount()
        yield
    finally:
        # Lazily, since a failed test may have left files open; twice if mounted twice.
        while _device_at(disk.path) is not None:
            _run("umount", "--lazy", str(disk.path))


def _device_at(path: Path) -> str | None:
    """The name of the device that is mounted there. Not by stat, which a dead disk refuses."""
    for line in Path("/proc/mounts").read_text().splitlines():
        device, place = line.split()[:2]
        if place == os.fspath(path):
            return os.path.basename(device)
    return None


def missing() -> list[str]:
    """The missing prerequisites for loop disks."""
    if os.geteuid() != 0:
        return ["mounting needs root"]
    tools = ("losetup", "mount", "umount", *(command[0] for command in MKFS.values()))
    reasons = [f"{tool} is not installed" for tool in tools if shutil.which(tool) is None]
    if not Path("/dev/loop-control").exists():
        reasons.append("the kernel has no loop device")
    return reasons


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
