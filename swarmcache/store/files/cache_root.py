"""Opens and locks the fixed directories of a cache directory, and checks that they still exist.

    <cache.dir>                        the users' directories, see ``user_tree``
    <cache.dir>/.swarmcache            private to the daemon
    <cache.dir>/.swarmcache/objects    see ``object_files``
    <cache.dir>/.swarmcache/partial    see ``partial_files``

All access is relative to file descriptors that stay open, so nothing is written below the mount
point of an unmounted disk.

Invariant: only one process has a cache directory open, and only its user or root can have created
the content of ``.swarmcache``.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
import shlex
import stat
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.errors import CacheDirUnusable, DiskFailed, LocalError
from swarmcache.system.confined import status_within
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import (
    OPEN_DIRECTORY,
    OPEN_READ,
    Durability,
    Stamp,
    disk_errors,
    local_error,
    prepare_to_read_past_cache,
    read_past_cache,
)
from swarmcache.system.files.own_directory import check_ours, checked_path
from swarmcache.values.locations import LOCK_FILE, OWN_DIRECTORY

log = logging.getLogger(__name__)

INDEX_NAME = "index.sqlite"
_LOCK = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
FORM = 3  # what this release stores
_FORM_MARK = re.compile(r"form-([0-9]+)(?:\.begun)?")
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC


class CacheRoot:
    """One cache directory, open for the lifetime of ``stack``.

    ``path`` has no symbolic links; ``own`` is the path of ``.swarmcache``. ``fd``, ``own_fd``,
    ``objects_fd`` and ``partial_fd`` are directories on one file system. ``removed_files`` counts
    the removals of replicas and of entries of cached directories. It only shows progress, so it has
    no lock.
    """

    def __init__(
        self,
        stack: ExitStack,
        root: str,
        *,
        make: bool,
        durability: Durability = Durability.LASTING,
    ) -> None:
        """Open and lock the directory, creating it if ``make``; see ``open_cache_root``.

        Raises DirectoryUnusable, DiskFailed, LocalError.
        """
        self.durability = durability
        self.removed_files = 0
        self.path, self.fd = open_cache_root(root, make=make, durability=durability)
        stack.callback(os.close, self.fd)
        self.own = f"{os.fsdecode(self.path)}/{OWN_DIRECTORY}"
        with disk_errors(f"open {self.own}"):
            # systemd-tmpfiles(8) deletes files in /var/tmp that were not read for a month, pinned
            # or not. It skips a locked directory and everything below it.
            fcntl.flock(self.fd, fcntl.LOCK_SH)
            status = os.fstat(self.fd)
            self._device, self._inode = status.st_dev, status.st_ino
            self.own_fd = own_fd = self._open_directory(stack, OWN_DIRECTORY, self.fd)
            check_ours(own_fd, self.own, "cache.dir", forbidden=0o077)
            self.form_marks = FormMarks(own_fd, self.own, durability)
            self._lock_fd = self._lock(stack, own_fd)
            # On an overlay without ``xino``, files have another device than directories.
            self.file_device = os.fstat(self._lock_fd).st_dev
            self.objects_fd = self._open_directory(stack, "objects", own_fd)
            self.partial_fd = self._open_directory(stack, "partial", own_fd)
        self._restoring = threading.Lock()

    def _open_directory(self, stack: ExitStack, name: str, above_fd: int) -> int:
        with suppress(FileExistsError):  # from an earlier start
            os.mkdir(name, 0o700, dir_fd=above_fd)
            self.durability.sync(above_fd)  # else a power cut could lose everything below it
        try:
            fd = os.open(name, OPEN_DIRECTORY, dir_fd=above_fd)
        except NotADirectoryError as error:
            raise CacheDirUnusable(
                f"{name} in the cache directory is not a directory", remedy="remove it"
            ) from error
        stack.callback(os.close, fd)
        return fd

    def _lock(self, stack: ExitStack, own_fd: int) -> int:
        """Take the lock that keeps other daemons out; health checks use its descriptor too."""
        try:
            fd = os.open(LOCK_FILE, _LOCK, 0o600, dir_fd=own_fd)
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.EISDIR):
                raise CacheDirUnusable(
                    f"{self.own}/{LOCK_FILE} is not a file", remedy="remove it"
                ) from error
            raise
        stack.callback(os.close, fd)
        prepare_to_read_past_cache(fd)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise CacheDirUnusable(
                f"another daemon uses {self.own}",
                remedy="stop it, or name another directory in cache.dir",
            ) from error
        return fd

    # --- health checks ----------------------------------------------------------------------------

    def check_mounted(self) -> None:
        """Raise DiskFailed when the path no longer leads to what was opened, or the disk fails."""
        shown = os.fsdecode(self.path)
        with disk_errors(f"use {shown}"):
            try:
                there = os.lstat(self.path)
            except (FileNotFoundError, NotADirectoryError) as error:
                raise DiskFailed(f"{shown} is no longer there (is its disk mounted?)") from error
            if not self._is_it(there):
                raise DiskFailed(f"{shown} is another directory now (is its disk mounted?)")
            if os.fstat(self._lock_fd).st_nlink == 0:
                raise DiskFailed(f"{self.own} was removed")

    def check_alive(self) -> None:
        """Raise DiskFailed when the directory is gone, hidden, or cannot be written. Quick.

        Recreates the daemon's directories where a cleaner has removed them while they were empty.
        """
        self.check_mounted()
        with disk_errors(f"use {os.fsdecode(self.path)}"):
            os.utime(self._lock_fd)  # a write that needs no space
            if not self._has(INDEX_NAME):
                raise DiskFailed(f"{self.own}/{INDEX_NAME} was removed")
            for name, fd in (("objects", self.objects_fd), ("partial", self.partial_fd)):
                # Another thread may have made the directory, and not yet renewed its descriptor.
                if not self._has(name) or self._restoring.locked():
                    self._restore(name, fd)

    def _has(self, name: str) -> bool:
        """Whether a name exists in ``.swarmcache``."""
        with suppress(FileNotFoundError):
            os.stat(name, dir_fd=self.own_fd, follow_symlinks=False)
            return True
        return False

    def _restore(self, name: str, fd: int) -> None:
        """Recreate a directory under its old descriptor number, which many objects hold."""
        with self._restoring, ExitStack() as stack:
            if not self._has(name):
                os.dup2(self._open_directory(stack, name, self.own_fd), fd, inheritable=False)
                log.warning("%s/%s was removed; created it again", self.own, name)

    def was_emptied(self) -> bool:
        """Whether the daemon's files were deleted from a disk that is still mounted and works.

        False for a directory that was renamed or hidden by a mount. Slow: it fsyncs.
        """
        try:
            os.fsync(self._lock_fd)
            removed = os.fstat(self._lock_fd).st_nlink == 0 or not self._has(INDEX_NAME)
            in_place = os.fstat(self.fd).st_nlink == 0 or self._is_it(os.lstat(self.path))
        except OSError:
            return False
        return removed and in_place and self.on_same_disk()

    def on_same_disk(self) -> bool:
        """Whether the path, or what is left of it, still leads to the disk that was opened."""
        path = self.path
        while not os.path.lexists(path):
            path = os.path.dirname(path)
        with suppress(OSError):
            return os.lstat(path).st_dev == self._device
        return False

    def ask_device(self) -> None:
        """Read from the device, bypassing the page cache; blocks if it hangs. Raises DiskFailed."""
        self.check_alive()
        with disk_errors(f"read from {os.fsdecode(self.path)}"):
            read_past_cache(self._lock_fd)

    def requests_done(self) -> int:
        """The number of requests that the device has completed for any process. Never blocks.

        Always 0 without a single block device, as on a network or multi-device file system.
        """
        numbers = f"{os.major(self._device)}:{os.minor(self._device)}"
        try:
            with open(f"/sys/dev/block/{numbers}/stat") as file:
                fields = file.read().split()
        except OSError:
            return 0
        return int(fields[0]) + int(fields[4])  # reads and writes

    def probe(self) -> None:
        """``check_alive`` plus an fsync, which reaches the device. Slow. Raises DiskFailed."""
        self.check_alive()
        with disk_errors(f"use {os.fsdecode(self.path)}"):
            os.fsync(self._lock_fd)

    def leads_to(self, path: bytes, stamp: Stamp) -> bool:
        """Whether ``path`` is a file on this disk with this stamp."""
        return self.status_with(path, stamp) is not None

    def status_with(self, path: bytes, stamp: Stamp) -> os.stat_result | None:
        """The status of ``path``, if that is a file on this disk with this stamp.

        A plain ``lstat`` would be faster, but the user may have mounted a file system on the way,
        which could hang forever.
        """
        try:
            if not self._is_it(os.lstat(self.path)):
                return None
            # An ext4 that was shut down still answers ``stat`` from memory, but opens no file.
            os.close(os.open(LOCK_FILE, OPEN_READ, dir_fd=self.own_fd))
            status = status_within(path[len(self.path) + 1 :], self.fd)
        except OSError:
            return None  # the slow path finds the cause
        unchanged = status.st_dev == self.file_device and Stamp.of(status) == stamp
        return status if unchanged else None

    def _is_it(self, there: os.stat_result) -> bool:
        """Whether a status belongs to the directory that was opened."""
        return (there.st_dev, there.st_ino) == (self._device, self._inode)


def open_cache_root(
    root: str,
    *,
    make: bool = True,
    daemon_uid: int | None = None,
    durability: Durability = Durability.LASTING,
) -> tuple[bytes, int]:
    """Open the cache directory; returns its path without symbolic links and a file descriptor.

    A missing directory is created if ``make``, and otherwise treated as an unmounted disk.
    ``daemon_uid``: the required owner, by default this process's user. Raises DirectoryUnusable if
    another user could have created or could change it, DiskFailed if its disk is unusable.
    """
    absolute = os.path.abspath(root)
    if not os.path.basename(absolute):
        raise CacheDirUnusable(
            "/ cannot be the cache directory", remedy="name another one in cache.dir"
        )
    daemon_uid = os.geteuid() if daemon_uid is None else daemon_uid
    try:
        path = checked_path(absolute, "cache.dir", daemon_uid, make=make)
        if make:
            _make_root(path, durability)
        fd = os.open(path, OPEN_DIRECTORY)
    except OSError as error:
        if error.errno == errno.ENOENT and not make:
            raise DiskFailed(
                f"the cache directory {absolute} is not there",
                remedy="is its disk mounted? If it is new,"
                f" run: mkdir -m 711 {shlex.quote(absolute)}",
            ) from error
        if error.errno in (errno.ENOTDIR, errno.ELOOP, errno.EEXIST):
            raise CacheDirUnusable(
                f"{absolute} is a symbolic link or not a directory",
                remedy="remove it, or name a directory in cache.dir",
            ) from error
        failure = local_error(error, f"open the cache {absolute}")
        if isinstance(failure, DiskFailed):
            raise failure from error
        raise CacheDirUnusable(str(failure)) from error
    try:
        with disk_errors(f"stat {path}"):
            check_ours(fd, path, "cache.dir", forbidden=0o022, uid=daemon_uid)
    except LocalError:
        os.close(fd)
        raise
    return os.fsencode(path), fd


def _make_root(path: str, durability: Durability) -> None:
    """Create the cache directory durably with mode 0711, or finish an interrupted creation."""
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        # From an earlier start; otherwise the caller rejects it.
        if stat.S_IMODE(os.lstat(path).st_mode) != 0o700 or os.listdir(path):
            return
        # The process that created it crashed before the chmod.
    os.chmod(path, 0o711)  # noqa: S103 (users pass through to their own directory)
    try:
        fd = os.open(os.path.dirname(path), OPEN_DIRECTORY)
    except PermissionError:
        return  # an unreadable parent cannot be synced
    with closing_fd(fd):
        durability.sync(fd)


def check_places(roots: Sequence[Path]) -> None:
    """Reject directories that share a disk or are mount points. Raises CacheDirUnusable.

    A shared disk's space would count twice, and a mount point looks empty when its disk is not
    mounted.
    """
    devices: dict[int, Path] = {}
    for root in roots:
        try:
            device = os.lstat(root).st_dev
            device_above = os.lstat(os.path.dirname(root)).st_dev
        except OSError as error:
            log.debug("%s: %s", root, error)  # opening it will report the error
            continue
        if device != device_above:
            raise CacheDirUnusable(
                f"{root} is a mount point, so an unmounted disk would look like an empty cache",
                remedy=f"name a directory below it in cache.dir, such as {root}/swarmcache",
            )
        if device in devices:
            raise CacheDirUnusable(
                f"{devices[device]} and {root} are on one disk, whose space would count twice",
                remedy="name only one of them in cache.dir",
            )
        devices[device] = root


def of_later_release(path: str, number: str) -> CacheDirUnusable:
    """The refusal of a path that a later release has stored. ``number`` is the evidence."""
    return CacheDirUnusable(
        f"a later release of swarmcache has written {path} ({number})",
        remedy="use that release, or empty the cache directory, or name another one",
    )


class FormMarks:
    """The marks that say in which *form* a cache directory is stored: how many migrations it has.

        <cache.dir>/.swarmcache/form-N.begun    migration N may have changed something
        <cache.dir>/.swarmcache/form-N          it has ended

    They are empty files, so a crash cannot leave one half written. Methods raise OSError.
    """

    def __init__(self, own_fd: int, own_path: str, durability: Durability) -> None:
        """Read the marks in ``.swarmcache``. Raises CacheDirUnusable for a later form."""
        self._fd = own_fd
        self._durability = durability
        self._names = os.listdir(own_fd)

        marks = filter(None, map(_FORM_MARK.fullmatch, self._names))
        form = max((int(mark[1]) for mark in marks), default=0)
        if form > FORM:
            raise of_later_release(own_path, f"form {form}, and this one knows {FORM}")

    def pending(self) -> list[int]:
        """The numbers of the migrations that have not ended, in order."""
        return [number for number in range(1, FORM + 1) if f"form-{number}" not in self._names]

    def begin(self, number: int) -> None:
        os.close(os.open(f"form-{number}.begun", _CREATE, 0o600, dir_fd=self._fd))
        self._durability.sync(self._fd)

    def end(self, number: int) -> None:
        """Not synced, since a migration can be repeated."""
        name = f"form-{number}"
        os.rename(f"{name}.begun", name, src_dir_fd=self._fd, dst_dir_fd=self._fd)
