"""A small disk for a real daemon, without root, and gates that stop the daemon's reads.

    disk = TightDisk(directory)
    node = daemons.start_daemon("a", settings, disk.cache_dir, disk.command, forked=True)
    disk.fill(5 << 20)
    with disk.gate(source) as is_reached:
        ...

The cache's files are real. Only ``fstatvfs`` is replaced: the disk has ``CAPACITY_BYTES``, and its
used space is the blocks of the cache's files plus what ``fill`` says. The index is not counted.
"""

import os
import stat
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmcache.engine.daemon.transfers import files
from swarmcache.engine.daemon.upkeep import maintenance
from swarmcache.engine.logic.node import cancellations
from swarmcache.store.files.cache_root import INDEX_NAME
from swarmcache.system import procfs

BLOCK_BYTES = 4096
CAPACITY_BYTES = 100 << 20
# A gate lets the reads before this offset pass, so that a download has some chunks.
GATE_OFFSET_BYTES = 512 << 10


def replace(module, name, value):
    assert hasattr(module, name), f"{module.__name__} has no {name}"
    setattr(module, name, value)


class TightDisk:
    """The test and the daemon each have one, and communicate through the files in ``directory``."""

    def __init__(self, directory):
        self._directory = Path(directory)
        self.cache_dir = self._directory / "cache"
        self._filled = self._directory / "filled"
        self._reads = self._directory / "reads"

    @property
    def command(self):
        """What to run in place of ``swarmcache``."""
        code = (
            f"from {__name__} import TightDisk; TightDisk({str(self._directory)!r}).attach()\n"
            "import sys; from swarmcache.cli import main; sys.exit(main())"
        )
        return [sys.executable, "-c", code]

    def fill(self, size_bytes):
        """Set the space that other programs take."""
        with open(self._filled, "ab") as file:
            file.truncate(size_bytes)

    def cached_bytes(self):
        """The blocks of all files in the cache, each file once."""
        sizes = {}
        for directory, subdirectories, names in os.walk(self.cache_dir):
            subdirectories.sort(reverse=True)  # a download moves from "partial" to "objects"
            for name in (name for name in names if not name.startswith(INDEX_NAME)):
                with suppress(FileNotFoundError):
                    status = os.lstat(f"{directory}/{name}")
                    if stat.S_ISREG(status.st_mode):
                        sizes[status.st_ino] = 512 * status.st_blocks
        return sum(sizes.values())

    @contextmanager
    def gate(self, path):
        """Stop the daemon's reads in the middle of a file. Yields a test for a stopped read."""
        gate = self._gate_of(path.stat().st_ino)
        gate.touch()
        try:
            yield lambda: gate.stat().st_size > 0
        finally:
            gate.unlink()

    def _gate_of(self, inode):
        return self._directory / f"gate-{inode}"

    def show_session(self, session):
        """Let the daemon find the processes of a session. Its searches skip all others."""
        (self._directory / f"session.{session}").touch()

    def first_reads(self):
        """How often the daemon has read the start of each file, by path."""
        return Counter(map(Path, self._reads.read_text().splitlines()))

    # --- in the daemon's process ----------------------------------------------------------------

    def attach(self):
        """Put this process on the disk, and shorten the pauses of its periodic work."""
        self._real_preadv = os.preadv
        self._reads_fd = os.open(self._reads, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.fstatvfs, os.preadv = self._fstatvfs, self._preadv

        replace(maintenance, "KEEP_LIMITS_S", 0.1)
        replace(maintenance, "WATCH_JOBS_S", 0.1)
        replace(maintenance, "WATCH_JOBS_PAUSE_FACTOR", 0)
        replace(files, "SYNC_PAUSE_S", 0.0)
        # Or the end of this time would hide what a cancelled download fails to release.
        replace(cancellations, "CANCELLED_OPEN_S", 3600.0)
        # Each ``ls`` would scan all processes of the machine, which takes most of a test's time.
        self._real_process_ids = procfs.process_ids
        replace(procfs, "process_ids", self._process_ids)

    def _process_ids(self):
        sessions = {int(each.suffix[1:]) for each in self._directory.glob("session.*")}
        found = [os.getpid()]
        for pid in self._real_process_ids() if sessions else ():
            with suppress(ProcessLookupError):
                if os.getsid(pid) in sessions:
                    found.append(pid)
        return found

    def _fstatvfs(self, _fd):
        free_bytes = CAPACITY_BYTES - self._filled.stat().st_size - self.cached_bytes()
        blocks, free = CAPACITY_BYTES // BLOCK_BYTES, max(0, free_bytes // BLOCK_BYTES)
        return os.statvfs_result((BLOCK_BYTES, BLOCK_BYTES, blocks, free, free, 0, 0, 0, 0, 255))

    def _preadv(self, fd, buffers, offset, *flags):
        if offset + len(buffers[0]) > GATE_OFFSET_BYTES:
            with suppress(FileNotFoundError):
                while True:  # until the gate is gone
                    os.truncate(self._gate_of(os.fstat(fd).st_ino), 1)
                    time.sleep(0.01)

        if offset == 0:
            os.write(self._reads_fd, os.readlink(b"/proc/self/fd/%d" % fd) + b"\n")
        return self._real_preadv(fd, buffers, offset, *flags)
