"""A real file system on a modelled disk, made of ``slowdisk.c`` and a loop device. Needs root.

    with slow_disk(directory, "ext4", HARD_DISK) as disk:
        fill(disk.path)
        disk.drop_pages()
        with disk.modelled() as work:
            read(disk.path)
        print(work.seeks)

The model serves one request at a time, at a fixed rate. A request that begins more than 1 MiB from
the end of the last one costs a seek, and so does a flush. Its busy time follows from the requests
alone, so it does not depend on this machine's speed.

It leaves out a drive's own cache, its reordering of requests, and that short seeks are faster.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from mmap import mmap
from pathlib import Path
from random import Random

from testbed.box import wait_until
from testbed.slow_server import MOUNT_MAX_S, SlowServerUnavailable, compile_fuse_program

IMAGE_BYTES = 16 << 30  # sparse, in memory
SAMPLE_BYTES = 128 << 10
# Neither works in the background after the mount.
MKFS = {"ext4": ("mkfs.ext4", "-q", "-E", "lazy_journal_init=1"), "xfs": ("mkfs.xfs", "-q")}
MOUNT_OPTIONS = {"ext4": "loop,noinit_itable", "xfs": "loop"}


@dataclass(frozen=True, slots=True)
class DiskModel:
    """The speed of a disk."""

    bytes_per_s: float
    seek_s: float
    rotates: bool


HARD_DISK = DiskModel(150e6, 0.008, rotates=True)
SSD = DiskModel(450e6, 0.0001, rotates=False)


@dataclass(slots=True)
class DiskWork:
    """What a disk has done. ``read_seeks``: the seeks that its reads would need without writes."""

    busy_s: float = 0.0
    seeks: int = 0
    read_seeks: int = 0
    read_bytes: int = 0


class SlowDisk:
    """A mounted disk. Outside ``modelled`` it is as fast as this machine."""

    def __init__(self, path: Path, model: DiskModel, control: Path) -> None:
        self.path = path
        self._model = model
        self._control = control

    @contextmanager
    def modelled(self) -> Iterator[DiskWork]:
        """Slow the disk down during the block. The result is filled in at its end."""
        work = DiskWork()
        before = json.loads(self._control.read_text())
        self._control.write_text(f"{self._model.bytes_per_s} {self._model.seek_s}")
        try:
            yield work
        finally:
            self._control.write_text("0 0")

        for name, count in json.loads(self._control.read_text()).items():
            setattr(work, name, count - before[name])

    def drop_pages(self) -> None:
        """Take the content of all files out of the page cache. Their metadata stays cached."""
        subprocess.run(["sync", "--file-system", self.path], check=True)
        for directory, _, names in os.walk(self.path):
            for name in names:
                with suppress(OSError):  # a link, a socket, or a file that is gone
                    _drop_pages(f"{directory}/{name}")

    @contextmanager
    def read_at_random(self, file: Path, readers: int) -> Iterator[None]:
        """Read samples of a file during the block, as the workers of a training do."""
        ended = threading.Event()
        with ThreadPoolExecutor(readers) as threads:
            reads = [threads.submit(_read_samples, file, seed, ended) for seed in range(readers)]
            try:
                yield
            finally:
                ended.set()
        for read in reads:
            read.result()


@contextmanager
def slow_disk(above: Path, file_system: str, model: DiskModel) -> Iterator[SlowDisk]:
    """Make and mount a disk in a new directory below ``above``. Raises SlowServerUnavailable."""
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse"):
        raise SlowServerUnavailable("needs root and /dev/fuse")
    if not shutil.which(MKFS[file_system][0]):
        raise SlowServerUnavailable(f"not installed: {MKFS[file_system][0]}")

    with ExitStack() as stack:
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="disk-", dir=above)))
        top.chmod(0o755)
        served = _serve_image(top, file_system, stack)

        path = top / "mount"
        path.mkdir()
        options = MOUNT_OPTIONS[file_system]
        subprocess.run(["mount", "-o", options, served / "disk", path], check=True)
        stack.callback(subprocess.check_call, ["umount", "--lazy", str(path)])

        _set_up_queue(path, model, stack)
        yield SlowDisk(path, model, served / "model")


def _serve_image(top: Path, file_system: str, stack: ExitStack) -> Path:
    """Start ``slowdisk`` for a new file system, and return its mount point."""
    image = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")), "image")
    image.touch()
    os.truncate(image, IMAGE_BYTES)
    subprocess.run([*MKFS[file_system], image], check=True)

    served = top / "served"
    served.mkdir()
    program = compile_fuse_program(top / "slowdisk")
    # A disk does not wait for a core.
    server = subprocess.Popen(["nice", "--adjustment=-10", program, image, served])
    stack.callback(server.wait)
    stack.callback(server.terminate)  # libfuse then unmounts
    wait_until((served / "model").exists, MOUNT_MAX_S, "slowdisk to be mounted")
    return served


def _set_up_queue(path: Path, model: DiskModel, stack: ExitStack) -> None:
    """Give the loop device the usual settings of a disk, until ``stack`` is closed."""
    device = path.stat().st_dev
    queue = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/queue")
    settings = {"read_ahead_kb": 128, "max_sectors_kb": 512, "rotational": int(model.rotates)}
    for name, value in settings.items():
        stack.callback((queue / name).write_text, (queue / name).read_text())
        (queue / name).write_text(str(value))


def _drop_pages(path: str) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(fd)


def _read_samples(file: Path, seed: int, ended: threading.Event) -> None:
    samples, rng = file.stat().st_size // SAMPLE_BYTES, Random(seed)
    fd = os.open(file, os.O_RDONLY | os.O_DIRECT)
    try:
        with mmap(-1, SAMPLE_BYTES) as buffer:  # aligned, for O_DIRECT
            while not ended.is_set():
                os.preadv(fd, [buffer], rng.randrange(samples) * SAMPLE_BYTES)
    finally:
        os.close(fd)
