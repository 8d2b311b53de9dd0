"""A daemon whose disk fills up, whose reads stop, and whose periodic work waits for the test."""

import errno
import os
import sys
from contextlib import suppress

from testbed.box import wait_until
from tests.support.background_rounds import BackgroundRounds
from tests.support.local_daemons import PATIENCE_S
from tests.support.tight_disk import CAPACITY_BYTES, TightDisk
from tests.support.users import OWN_NAME


class ModelledDisk(TightDisk):
    """The daemon sees that it is full, but no write fails."""

    def leave_free(self, size_bytes):
        self.fill(max(0, CAPACITY_BYTES - self.cached_bytes() - size_bytes))


class RealDisk(TightDisk):
    """A file system of its own, mounted at ``mount_point``. Writes fail when it is full."""

    def __init__(self, directory, mount_point):
        super().__init__(directory)
        self.cache_dir, self._filler = mount_point / "cache", mount_point / "filler"

    def leave_free(self, size_bytes):
        self._filler.unlink(missing_ok=True)
        status = os.statvfs(self._filler.parent)
        taken_bytes = status.f_bavail * status.f_frsize - size_bytes
        if taken_bytes <= 0:
            return

        with self._filler.open("wb") as file:
            try:
                os.posix_fallocate(file.fileno(), 0, taken_bytes)
            except OSError as error:  # what it has taken stays
                if error.errno != errno.ENOSPC:
                    raise


def attach(directory, *, is_real, pause_max_s):
    """In the daemon's process."""
    real_fstatvfs = os.fstatvfs
    TightDisk(directory).attach()
    if is_real:
        os.fstatvfs = real_fstatvfs
    BackgroundRounds(directory).attach(pause_max_s)


class Node:
    """``mount_point``: of a real disk for the cache. ``pause_max_s``: see ``BackgroundRounds``."""

    def __init__(self, daemons, directory, settings, mount_point, pause_max_s):
        directory.mkdir()
        self.name = directory.name
        self.disk = RealDisk(directory, mount_point) if mount_point else ModelledDisk(directory)
        self.rounds = BackgroundRounds(directory)
        self._daemons, self._settings = daemons, settings
        self._code = (
            f"from {__name__} import attach\n"
            f"attach({str(directory)!r}, is_real={bool(mount_point)}, pause_max_s={pause_max_s})\n"
            "import sys; from swarmcache.cli import main; sys.exit(main())"
        )

        self.make_room()
        self.start()

    def start(self):
        command, cache_dir = [sys.executable, "-c", self._code], self.disk.cache_dir
        self.daemon = self._daemons.start_daemon(
            self.name, self._settings, cache_dir, command, forked=True
        )

    def make_room(self):
        self.disk.leave_free(CAPACITY_BYTES)

    def copy_of(self, user, path):
        return self.disk.cache_dir / str(user or OWN_NAME) / path.relative_to("/")

    def do_background_work(self):
        """Run one round, and wait for the repairs that it starts."""
        self.rounds.start()
        self.rounds.wait()

        with suppress(TimeoutError):
            wait_until(lambda: not self._work(), PATIENCE_S, "the downloads")
            return
        raise AssertionError(f"the work of {self.name} does not end: {self._work()}")

    def _work(self):
        status = self.daemon.status()["node"]
        keys = ("downloads", "directory_downloads", "syncing")
        return {key: status[key] for key in keys if status[key]}

    def check_log(self):
        said = self.daemon.said()
        assert "Traceback" not in said, said
